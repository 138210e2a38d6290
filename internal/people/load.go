package people

import (
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/status"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	// loadTimeout limits how long a lookup can delay an emergency command. A server waits three seconds for its peers.
	loadTimeout = 5 * time.Second
	// maxQueries keeps a lookup within an admin's rate limit. For more readings, one query lists all logins.
	maxQueries = 16
	// maxLogins is the highest limit that ListSessions accepts.
	maxLogins = 10_000
)

// Load reads the logins that match the names, all other logins of the people whom the names identify, the access
// requests and the admins' logins. It does not fail, but reports what is missing in Directory.Gaps.
func Load(ctx context.Context, api ztv1.AdminServiceClient, names ...Name) *Directory {
	ctx, cancel := context.WithTimeout(ctx, loadTimeout)
	defer cancel()
	l := &loader{api: api, seen: map[loginKey]bool{}}
	var queries []ID
	for _, n := range names {
		_, qualified := n.Literal()
		l.anyProvider = l.anyProvider || !qualified
		queries = append(queries, n.Readings...)
	}
	if len(queries) > maxQueries {
		queries, l.anyProvider = []ID{{}}, true
	}
	var running sync.WaitGroup
	running.Go(func() { l.loadRequests(ctx) })
	running.Go(func() { l.loadAdmins(ctx) })
	l.loadLogins(ctx, queries)
	running.Wait()
	if len(l.Gaps) == 0 && !slices.Contains(queries, ID{}) { // a server that hangs must not delay the command twice
		l.loadLogins(ctx, l.subjectsOf(names))
	}
	slices.Sort(l.Gaps)
	l.Gaps = slices.Compact(l.Gaps)
	return &l.Directory
}

type loginKey struct {
	id    string
	ended bool
}

type loader struct {
	api         ztv1.AdminServiceClient
	anyProvider bool // whether the gateways of all providers matter

	mu sync.Mutex // guards the fields below while calls are running
	Directory
	seen map[loginKey]bool
}

// subjectsOf returns the people whom the names identify by something other than a subject. Their other logins may have
// a different email address.
func (l *loader) subjectsOf(names []Name) (out []ID) {
	for _, n := range names {
		if p, ok := l.Find(n).One(); ok && p.Kind != Subject {
			out = append(out, p.ID)
		}
	}
	return out
}

func (l *loader) loadRequests(ctx context.Context) {
	resp, err := l.api.ListAccessRequests(ctx, &ztv1.ListAccessRequestsRequest{Stale: true})
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.Requests = resp.GetRequests(); err != nil {
		l.Gaps = append(l.Gaps, "the access requests could not be listed: "+status.Convert(err).Message())
	}
}

// loadAdmins adds the logins of admins, because a Block revokes those too. They have no gateway.
func (l *loader) loadAdmins(ctx context.Context) {
	resp, err := l.api.ListAdmins(ctx, &ztv1.ListAdminsRequest{Stale: true})
	l.mu.Lock()
	defer l.mu.Unlock()
	if err != nil {
		l.Gaps = append(l.Gaps, "the logins of admins could not be listed: "+status.Convert(err).Message())
	}
	for _, a := range resp.GetAdmins() {
		if id, ok := Split(a.Login); ok {
			l.Logins = append(l.Logins, &ztv1.Session{Provider: id.Provider, Subject: id.Subject, Username: a.Name, Ended: a.Expires.AsTime().Before(time.Now())})
		}
	}
}

func (l *loader) loadLogins(ctx context.Context, queries []ID) {
	var running sync.WaitGroup
	for _, q := range queries {
		running.Go(func() {
			resp, err := l.api.ListSessions(ctx, &ztv1.ListSessionsRequest{Provider: q.Provider, User: q.Subject, Limit: maxLogins, Extended: true})
			l.mu.Lock()
			defer l.mu.Unlock()
			if err != nil {
				l.Gaps = append(l.Gaps, "the logins could not be listed: "+status.Convert(err).Message())
			} else {
				l.add(q, resp)
			}
		})
	}
	running.Wait()
}

func (l *loader) add(query ID, resp *ztv1.ListSessionsResponse) {
	for _, s := range resp.Sessions {
		if key := (loginKey{s.Id, s.Ended}); !l.seen[key] {
			l.seen[key], l.Logins = true, append(l.Logins, s)
		}
	}
	l.Unreachable = slices.Compact(slices.Sorted(slices.Values(append(l.Unreachable, resp.Unreachable...))))
	if len(resp.Unreachable) > 0 && !resp.Replicated {
		l.Unreplicated = true
		l.Gaps = append(l.Gaps, "the logins that these unreachable servers issued were not checked: "+strings.Join(resp.Unreachable, ", "))
	}
	if len(resp.HiddenGateways) > 0 && (query.Provider != "" || l.anyProvider) {
		l.Gaps = append(l.Gaps, "the logins at these gateways were not checked, because your role may not list them: "+strings.Join(resp.HiddenGateways, ", "))
	}
	if resp.Truncated {
		l.Gaps = append(l.Gaps, "there are too many logins, so only the newest were checked")
	}
}
