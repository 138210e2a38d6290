package logins

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/people"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// This file adds the logins and the logouts to the records of people. The server that signs a token records the login.
// The server that commits an end records a logout for each session that the end covers, wherever the session is kept.

const (
	// maxRecordedClaims limits the bytes of the claim values in the record of a login.
	maxRecordedClaims = 8 << 10
	// maxRecordedMethods limits the values of amr.
	maxRecordedMethods = 16
)

// The values of PersonActivity.Cause that causeLabels lacks.
const (
	causeOverflow = "overflow"
	causeRestore  = "restore"
)

// componentCauses holds the causes of the ends whose EndCause is less precise than their component.
var componentCauses = map[string]string{"maxUnchecked": "max-unchecked", "session limit": "session-limit", "login settings": "settings"}

// keep completes and stores a record about a session.
func (m *Manager) keep(kind string, s *edgev1.Session, at time.Time, r *ztv1.DecisionRecord) {
	if m.cfg.Record == nil {
		return
	}
	r.First = timestamppb.New(at.Truncate(time.Microsecond))
	r.Last, r.Count, r.SamplePercent, r.Provider, r.Subject = r.First, 1, 100, s.GetProvider(), s.GetSubject()
	p := cmp.Or(r.Person, &ztv1.PersonActivity{})
	p.Kind, p.Gateway, p.Email, p.Username, p.Session = kind, s.GetGateway(), s.GetEmail(), s.GetUsername(), idOf(s)
	r.Person = p
	if v, err := m.cfg.Views.At(m.cfg.State()); err == nil {
		ref, _ := spec.ParseRef(p.Gateway, "") // the server wrote the name
		if w, ok := v.Index.Workload(ref); ok {
			r.Caller = w.ID
		}
	}
	m.cfg.Record(r)
}

// session returns the fields of a token that identify its session and its user.
func (t *Token) session() *edgev1.Session {
	return &edgev1.Session{Gateway: t.Gateway, Provider: t.Provider, Subject: t.Subject, Email: t.Email, Username: t.Username, SessionKey: t.SessionKey}
}

// reasonRenewal marks the record of a token that got its claim values from the session instead of the provider.
const reasonRenewal = "renewal"

// recordLogin records a login with the provider's claims. The reason is empty, reasonRenewal or failedBlocked.
func (m *Manager) recordLogin(v *visit, t *Token, claims map[string]any, stepUp bool, reason string) {
	details, allowed := &ztv1.LoginDetails{StepUp: stepUp, Acr: displayName(claims, "acr")}, reason != failedBlocked
	if allowed {
		details.Expires = timestamppb.New(t.Expires)
	}
	methods := policy.Claim{Path: []string{"amr"}, Kind: policy.ListClaim}.ValuesIn(claims)
	for _, method := range methods[:min(len(methods), maxRecordedMethods)] {
		details.Amr = append(details.Amr, phrase.Truncate(method, maxName, "..."))
	}
	if seconds, _ := claims["auth_time"].(float64); seconds > 0 && seconds < 1<<33 {
		details.AuthTime = timestamppb.New(time.Unix(int64(seconds), 0))
	}
	details.Claims, details.ClaimsTruncated = recordedClaims(valuesOf(v.provider, claims), v.namedByGrants)
	noteKnownClaims(details, v.provider, claims)
	m.keep(people.RecordLogin, t.session(), v.now, &ztv1.DecisionRecord{
		Host: t.Host, Source: v.address, Allowed: allowed, Reason: reason, Person: &ztv1.PersonActivity{Login: details},
	})
}

// noteKnownClaims adds to the details of a login which of a user's claims they hold completely.
func noteKnownClaims(details *ztv1.LoginDetails, p *policy.Provider, claims map[string]any) {
	recorded := map[string][]string{}
	for _, c := range details.Claims {
		recorded[c.Name] = c.Values
	}
	for _, name := range slices.Sorted(maps.Keys(p.Claims)) {
		c := p.Claims[name]
		switch values := slices.Compact(slices.Sorted(slices.Values(c.ValuesIn(claims)))); {
		case c.IsOverage(claims):
			details.OverageClaims = append(details.OverageClaims, name)
		case isKnown(c, claims) && len(values) == len(recorded[name]):
			details.KnownClaims = append(details.KnownClaims, name)
		}
	}
}

// namedByGrants returns a function that reports whether any host or tunnel of the gateway needs a value.
func (g *gateway) namedByGrants() func(claimValue) bool {
	named := map[claimValue]bool{}
	for _, host := range append(slices.Collect(maps.Keys(g.origins)), cliHost) {
		for _, c := range g.needsOf(host).Claims {
			for _, value := range c.Values {
				named[claimValue{c.Name, value}] = true
			}
		}
	}
	return func(v claimValue) bool { return named[v] }
}

// recordedClaims returns the values that fit in a record. Only if some do not, it asks which ones to prefer.
func recordedClaims(values map[claimValue]bool, preference func() func(claimValue) bool) (out []*ztv1.LoginClaim, truncated bool) {
	byName := func(a, b claimValue) int { return cmp.Or(cmp.Compare(a.claim, b.claim), cmp.Compare(a.value, b.value)) }
	all, size := slices.SortedFunc(maps.Keys(values), byName), 0
	for _, v := range all {
		size += len(v.value) + 1
	}
	if truncated = size > maxRecordedClaims; truncated {
		preferred := preference()
		others := slices.DeleteFunc(slices.Clone(all), preferred)
		all, size = append(slices.DeleteFunc(all, func(v claimValue) bool { return !preferred(v) }), others...), 0
		all = slices.DeleteFunc(all, func(v claimValue) bool {
			size += len(v.value) + 1
			return size > maxRecordedClaims
		})
		slices.SortFunc(all, byName)
	}
	for _, v := range all {
		if len(out) == 0 || out[len(out)-1].Name != v.claim {
			out = append(out, &ztv1.LoginClaim{Name: v.claim})
		}
		out[len(out)-1].Values = append(out[len(out)-1].Values, v.value)
	}
	return out, truncated
}

// recordRefusal records a connection of ztctl that no proxy will see, because its user is blocked or must first get an approval
// or a stronger login.
func (m *Manager) recordRefusal(v *visit, x *exchange, problem *edgev1.Problem) {
	r := &ztv1.DecisionRecord{Tcp: x.isTunnel, Source: v.address}
	tunnels := x.tunnels
	switch by, blocked := v.view.Index.UserBlocked(x.token.Policy(), v.now); {
	case !x.isTunnel && x.denied != "": // a proxy has recorded that request
		return
	case blocked:
		r.Reason = reason.ByBlock(by.String())
	case problem.GetCode() == logintoken.ProblemApproval:
		r.Reason, r.Detail = policy.ReasonDefault, "needs an approval"
	case problem.GetCode() == logintoken.ProblemStepUp && v.allowedPorts(x) == nil: // an admitted user may have mistyped an instance
		if tunnels = v.needingStepUp(x); len(tunnels) == 0 { // any new login would help
			return
		}
		r.Reason, r.Detail = policy.ReasonDefault, "needs a step-up"
	default:
		return
	}
	if len(tunnels) > 0 {
		r.Service, r.Port = tunnels[0].Service, tunnels[0].Port
		r.Ids = []string{newDecisionID(v.now)}
	} else {
		r.Service, r.Port = v.onlyBackend(x.token.Host)
		r.Host = phrase.Truncate(x.token.Host, maxHost, "...")
	}
	m.keep(people.RecordRequests, x.token.session(), v.now, r)
}

// needingStepUp returns the tunnels of an exchange that a stronger or more recent login could open.
func (v *visit) needingStepUp(x *exchange) []xds.Destination {
	return slices.DeleteFunc(slices.Clone(x.tunnels), func(d xds.Destination) bool {
		return !slices.ContainsFunc(v.tunnelRequests(&x.token, d), func(r policy.Request) bool {
			_, helps := v.view.Index.StepUp(r)
			return helps
		})
	})
}

// newDecisionID returns an ID in the form that proxies use, so that "ztctl explain" accepts it.
func newDecisionID(now time.Time) string {
	var b [16]byte
	_, _ = rand.Read(b[:]) // never fails
	return fmt.Sprintf("%d-%x-%x-%x-%x-%x", now.Unix(), b[:4], b[4:6], b[6:8], b[8:10], b[10:])
}

// logoutRecord returns the record for the end of a session. Servers that commit the same end produce the same ID.
func logoutRecord(s *edgev1.Session, sequence uint64, cause string) *ztv1.DecisionRecord {
	return &ztv1.DecisionRecord{Allowed: true, Person: &ztv1.PersonActivity{Id: fmt.Sprintf("%s-%d", idOf(s), sequence), Ended: true, Cause: cause}}
}

type visitKey struct{}

// withVisit lets recordEnds know the host and the address from which a user logs out.
func withVisit(ctx context.Context, v *visit) context.Context {
	return context.WithValue(ctx, visitKey{}, v)
}

// ReasonLostValue marks the record of a logout whose user has lost a claim value, in contrast to other failed rechecks.
const ReasonLostValue = "lost-value"

// An endNote holds what the record of a logout needs besides the end itself.
type endNote struct {
	reason string
	at     time.Time // if zero, the time of the commit
}

type noteKey struct{}

// withNote passes a note to recordEnds.
func withNote(ctx context.Context, note endNote) context.Context {
	return context.WithValue(ctx, noteKey{}, note)
}

func noteOf(ctx context.Context) endNote {
	note, _ := ctx.Value(noteKey{}).(endNote)
	return note
}

// recordLostKey records the end of a session whose signing key is gone before its expiration.
func (m *Manager) recordLostKey(st *state.State, e entry, now time.Time) {
	if now.Before(e.GetExpires().AsTime()) && !e.hasEnded(st) && m.isResponsible(st) {
		m.keep(people.RecordLogout, e.Session, now, logoutRecord(e.Session, e.GetSequence(), causeRestore))
	}
}

// recordEnds records the logouts for ends that have just been committed. The state is from before the commit. The other
// servers are asked in the background, so that a server that hangs delays no further end.
func (m *Manager) recordEnds(ctx context.Context, before *state.State, component string, cause logv1.EndCause, ends []*logv1.LoginEnd) {
	if m.cfg.Record == nil {
		return
	}
	byGateway := map[string]*logouts{}
	from, _ := ctx.Value(visitKey{}).(*visit)
	note := noteOf(ctx)
	for _, end := range ends {
		gateway := end.GetLogin().GetGateway()
		if byGateway[gateway] == nil {
			byGateway[gateway] = &logouts{
				Manager: m, gateway: gateway, before: before, now: cmp.Or(note.at, m.cfg.Now()), cause: cmp.Or(componentCauses[component], causeLabels[cause]),
				ends: map[string]*logv1.LoginEnd{}, seen: map[string]bool{}, from: from, reason: note.reason,
			}
		}
		byGateway[gateway].ends[end.GetLogin().GetKey()] = end
	}
	for _, l := range byGateway {
		query := l.query()
		l.record(m.Find(query).GetSessions())
		go func() {
			found, covered := m.findAtPeers(context.WithoutCancel(ctx), query)
			if l.record(found); covered.missing() != nil || cause == logv1.EndCause_END_CAUSE_LOGOUT {
				l.recordUnseen()
			}
		}()
	}
}

// logouts finds the sessions that some ends at one gateway cover.
type logouts struct {
	*Manager
	gateway  string
	before   *state.State
	now      time.Time
	cause    string
	reason   string
	from     *visit                     // nil unless the user logs out
	ends     map[string]*logv1.LoginEnd // by key
	overflow bool                       // the ends did not fit in the gateway's list, so all of its logins have ended
	seen     map[string]bool            // the keys of the sessions found so far, and the IDs of the recorded ones
}

func (l *logouts) query() *edgev1.FindSessionsRequest {
	all := l.cfg.State().EndedLogin(l.gateway, state.AllLogins)
	if l.overflow = l.ends[state.AllLogins] == nil && all.GetSequence() > l.before.EndedSequence(l.gateway); l.overflow {
		l.ends[state.AllLogins] = &logv1.LoginEnd{Login: all}
	}
	query := &edgev1.FindSessionsRequest{Gateways: []string{l.gateway}, Extended: true}
	if l.ends[state.AllLogins] == nil {
		query.Keys = slices.Collect(maps.Keys(l.ends))
	}
	return query
}

func (l *logouts) record(sessions []*edgev1.Session) {
	for _, s := range sessions {
		end := cmp.Or(l.ends[s.GetSessionKey()], l.ends[userKeyOf(s)], l.ends[state.AllLogins]).GetLogin()
		if end == nil || l.seen[idOf(s)] || s.GetSequence() > end.GetSequence() {
			continue
		}
		l.seen[s.GetSessionKey()], l.seen[userKeyOf(s)] = true, true
		// If the state already had this very end, an earlier attempt to commit it has succeeded without a confirmation.
		if hasEnded(l.before, s) && l.before.EndedLogin(l.gateway, end.GetKey()).GetSequence() != end.GetSequence() {
			continue // another server may keep a later login of the same session
		}
		l.seen[idOf(s)] = true
		l.add(s, end)
	}
}

func (l *logouts) add(s *edgev1.Session, end *logv1.EndedLogin) {
	r := logoutRecord(s, end.GetSequence(), l.cause)
	if r.Reason = l.reason; l.overflow && end.GetKey() == state.AllLogins {
		r.Person.Cause, r.Reason = causeOverflow, ""
	} else if l.from != nil {
		r.Host, r.Source = l.from.host, l.from.address
	}
	l.keep(people.RecordLogout, s, l.now, r)
}

// recordUnseen records the ends of single sessions that no reachable server keeps.
func (l *logouts) recordUnseen() {
	for key, end := range l.ends {
		s := &edgev1.Session{Gateway: l.gateway, Provider: end.GetUser().GetProvider(), Subject: end.GetUser().GetSubject(), SessionKey: key}
		if s.Subject != "" && !l.seen[key] && key != userKeyOf(s) {
			l.add(s, end.GetLogin())
		}
	}
}
