// Package credentials holds the values that an instance's proxy adds to requests for external services. It receives
// the values from the servers, exchanges OAuth client secrets for access tokens, and serves the results to Envoy.
//
// Invariants:
//   - Values exist only in memory, and appear in no log entry or status.
//   - Envoy gets a value only under the binding for which a server sent it.
//   - Each stream to a server starts with the versions that the agent has received. A server that lags behind those
//     versions rejects the stream, so a value goes back to an older version only if the cluster was restored.
//   - Every request from Envoy gets a prompt response. A missing value is served as an empty one. However, Envoy
//     keeps a value from an earlier agent until a server responds or the value expires.
//
// Only an agent expires values, so Envoy keeps its last ones for as long as no agent runs.
package credentials

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"net/http"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/util/broadcast"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// Config configures a Holder. All fields are required.
type Config struct {
	// Servers returns the addresses of the servers, in the order in which to try them.
	Servers func() []string
	// Preferred returns the server that sends Envoy's configuration, or "" if no server is reachable.
	Preferred func() string
	// Connect opens a connection to a server for the duration of the use function.
	Connect func(ctx context.Context, server string, use func(context.Context, grpc.ClientConnInterface) error) error
	// Lifetime returns how long values stay usable without a server.
	Lifetime func() time.Duration
	// LastContact returns when an earlier agent last reached a server.
	LastContact func() time.Time
	// TokenClient returns the HTTP client for a token endpoint.
	TokenClient func(*ztv1.OAuthClient) (*http.Client, error)
	// FlushCounts returns when Holder.Count has received Envoy's latest traffic counts.
	FlushCounts func(context.Context) error
	// Prepare is called before a stream from Envoy gets its first value. After an error, the stream gets no value.
	Prepare func(context.Context) error
	Logger  *slog.Logger
}

// Holder holds the credentials of one instance. Its methods are safe for concurrent use.
type Holder struct {
	cfg     Config
	changed *broadcast.Signal
	// The run field distinguishes this Holder's revisions from those of earlier agents, which Envoy may have outlived.
	run   string
	tasks sync.WaitGroup

	mu            sync.Mutex         // guards the following fields, and everything that they point to
	entries       map[string]*entry  // by the name of the secret
	sources       map[string]*source // by credential
	subscriptions map[*subscription]bool
	revision      uint64
	lost          time.Time // when the connection to the servers was lost; zero while connected
	answered      bool      // a server has sent a list or rejected the instance
	problem       string    // why the agent has no values from the servers
}

// An entry is the state of a credential for one binding.
type entry struct {
	credential string
	latest     *ztv1.CredentialValue // the newest version from the servers
	listed     bool                  // the servers still send this binding
	value      value                 // for OAuth, it may be from an earlier version than latest
}

// A value is a credential in the form that Envoy uses. The zero value is a missing credential.
type value struct {
	version  uint64
	revision string
	header   []byte
	key      *xds.AWSKey
	keyPair  []byte    // a client certificate and its key
	expires  time.Time // zero if the value does not expire
}

// New returns a Holder without values. It contacts the servers only after Envoy has asked for a credential.
func New(cfg Config) *Holder {
	return &Holder{
		cfg: cfg, changed: broadcast.New(), run: fmt.Sprint(time.Now().UnixNano()),
		entries: map[string]*entry{}, sources: map[string]*source{}, subscriptions: map[*subscription]bool{},
	}
}

// Run follows the servers and refreshes tokens until ctx is canceled. It must not be called more than once.
func (h *Holder) Run(ctx context.Context) error {
	defer h.tasks.Wait()
	if !h.await(ctx, func() bool { return len(h.subscriptions) > 0 }) {
		return nil
	}
	h.tasks.Go(func() { h.watch(ctx) })
	for ctx.Err() == nil {
		changed := h.changed.Next()
		_ = wait.SleepUnless(ctx, h.expire(), changed)
	}
	return nil
}

// await waits until a condition holds, and reports whether it did so before ctx was canceled. It locks h.mu while it
// evaluates the condition.
func (h *Holder) await(ctx context.Context, condition func() bool) bool {
	for {
		changed := h.changed.Next()
		h.mu.Lock()
		ok := condition()
		h.mu.Unlock()
		if ok {
			return true
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return false
		}
	}
}

// update calls change with h.mu locked, and then wakes everything that waits for a change.
func (h *Holder) update(change func()) {
	h.mu.Lock()
	change()
	h.mu.Unlock()
	h.changed.Send()
}

// receive replaces the credentials with a server's list. The caller must hold h.mu.
func (h *Holder) receive(ctx context.Context, list []*ztv1.CredentialValue) {
	h.lost, h.problem, h.answered = time.Time{}, "", true
	for _, e := range h.entries {
		e.listed = false
	}
	for s := range h.subscriptions {
		s.wasSent = s.wasSent || h.entries[s.secret] != nil
	}
	sent := map[string]uint64{}
	for _, v := range list {
		name := xds.CredentialSecretName(v.GetCredential(), v.GetBinding())
		e := cmp.Or(h.entries[name], &entry{credential: v.GetCredential()})
		h.entries[name], e.listed, sent[e.credential] = e, true, v.GetVersion()
		if !proto.Equal(e.latest, v) {
			h.accept(e, v)
		}
	}
	// If a service is edited, its binding can change before Envoy has the new cluster. The previous binding therefore
	// stays valid for as long as Envoy uses it, unless the value changes.
	for name, e := range h.entries {
		if version := sent[e.credential]; !e.listed && (version == 0 || version != e.latest.GetVersion() || !h.subscribed(name)) {
			delete(h.entries, name)
		}
	}
	h.syncSources(ctx)
}

// accept makes v the newest version of an entry. The caller must hold h.mu.
func (h *Holder) accept(e *entry, v *ztv1.CredentialValue) {
	if v.GetVersion() != e.latest.GetVersion() {
		h.cfg.Logger.Info("a credential has changed", "credential", e.credential, "version", v.GetVersion())
	}
	e.latest = v
	switch key := v.GetAws(); {
	case v.GetOauth() != nil: // the previous token stays in use until the new secret yields one
	case key != nil:
		e.value = h.newValue(value{version: v.GetVersion(), key: &xds.AWSKey{
			ID: key.GetAccessKeyId(), Secret: string(key.GetSecretAccessKey()), SessionToken: string(key.GetSessionToken()),
		}})
	case len(v.GetClientCertificate()) > 0:
		e.value = h.newValue(value{version: v.GetVersion(), keyPair: v.GetClientCertificate()})
	case len(v.GetHeader()) > 0:
		e.value = h.newValue(value{version: v.GetVersion(), header: v.GetHeader()})
	default:
		e.value = value{}
	}
}

// newValue returns v with a new revision. The caller must hold h.mu.
func (h *Holder) newValue(v value) value {
	h.revision++
	v.revision = fmt.Sprint(h.run, "/", h.revision)
	return v
}

// discard removes all values, and records why. The caller must hold h.mu.
func (h *Holder) discard(why string) {
	if len(h.entries) > 0 {
		h.cfg.Logger.Error("the values of all credentials are discarded", "reason", why)
	}
	for _, s := range h.sources {
		s.stop()
	}
	clear(h.sources)
	clear(h.entries)
	h.problem, h.answered = why, true
}

// expire removes the values that have expired, and returns how long to wait before the next call. The wait is short,
// because timers do not advance while the host is suspended.
func (h *Holder) expire() time.Duration {
	lifetime := h.cfg.Lifetime()
	h.mu.Lock()
	defer h.mu.Unlock()
	if !h.lost.IsZero() && len(h.entries) > 0 && remaining(h.lost.Add(lifetime)) <= 0 {
		h.discard(fmt.Sprintf("no server has been reachable for %s, which is the lifetime of the workload certificate", lifetime))
		h.changed.Send()
	}
	for s := range h.subscriptions {
		if s.inherited.version > 0 && !h.keepsInherited(s) {
			s.inherited = value{}
			h.changed.Send()
		}
	}
	next := time.Second
	for _, e := range h.entries {
		switch left := remaining(e.value.expires); {
		case e.value.expires.IsZero():
		case left > 0:
			next = min(next, left)
		default:
			e.value = value{}
			h.changed.Send()
		}
	}
	return next
}

// remaining returns the time until a deadline, by the wall clock or the monotonic clock, whichever is further ahead.
func remaining(deadline time.Time) time.Duration {
	return min(time.Until(deadline), time.Until(deadline.Round(0)))
}

// Erased reports whether the servers have stopped sending a value for a credential. A value that has expired during an outage
// does not count.
func (h *Holder) Erased(credential string) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, e := range h.entries {
		if e.credential == credential && e.value.version > 0 {
			return false
		}
	}
	return h.answered && h.problem == ""
}

// Status describes a credential without revealing its value.
type Status struct {
	Credential string
	Version    uint64    // the version that Envoy uses, or 0 if it has no value
	Expires    time.Time // when the agent stops using the current access token; zero for other types
	Problem    string    // why Envoy does not use the newest version, or why its tokens fail

	TokensRevoked bool // the access tokens repeatedly work at first and are then rejected
}

// Status returns the state of the credentials that Envoy has asked for, sorted by name.
func (h *Holder) Status() []Status {
	h.mu.Lock()
	defer h.mu.Unlock()
	var all []Status
	valued := map[string]bool{}
	for s := range h.subscriptions {
		if e := h.entries[s.secret]; e != nil && e.listed && e.latest.GetVersion() > 0 {
			valued[e.credential] = true
		}
	}
	for s := range h.subscriptions {
		// The servers report it themselves if they withhold the value from one host. A binding that they have stopped
		// sending belongs to a draining listener, which can last for hours.
		e := h.entries[s.secret]
		withheld, obsolete := e != nil && e.latest.GetVersion() == 0, e == nil && s.wasSent
		if (withheld || obsolete) && s.accepted == 0 && valued[xds.CredentialOf(s.secret)] {
			continue
		}
		out := Status{Credential: xds.CredentialOf(s.secret), Version: s.accepted, Problem: cmp.Or(s.problem, h.problemOf(s.secret))}
		if e != nil {
			out.Expires = e.value.expires
		}
		if source := h.sources[out.Credential]; source != nil {
			out.TokensRevoked = source.rejections.isRevoking()
		}
		if h.keepsInherited(s) {
			out.Expires, out.Problem = s.inherited.expires, "Envoy keeps the value from the previous agent: "+out.Problem
		}
		all = append(all, out)
	}
	// A credential with several bindings is described by the binding that is furthest behind.
	slices.SortFunc(all, func(a, b Status) int {
		return cmp.Or(cmp.Compare(a.Credential, b.Credential), cmp.Compare(a.Version, b.Version), cmp.Compare(b.Problem, a.Problem))
	})
	return slices.CompactFunc(all, func(a, b Status) bool { return a.Credential == b.Credential })
}

// problemOf returns why a secret is missing or may be outdated, or an empty string. The caller must hold h.mu.
func (h *Holder) problemOf(secret string) string {
	e := h.entries[secret]
	switch {
	case e == nil:
		return cmp.Or(h.problem, "no server has sent the value")
	case e.latest.GetVersion() == 0:
		return "the Credential has no value"
	}
	if s := h.sources[e.credential]; s != nil {
		return cmp.Or(s.problem, s.rejections.problem())
	}
	return ""
}
