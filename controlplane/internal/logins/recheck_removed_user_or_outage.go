package logins

import (
	"cmp"
	"maps"
	"net/url"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/internal/oidcclient"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
)

// This file tells a removed user from an outage, for a provider that responds to both with oidcclient.ErrAmbiguous.
//
// A session gets a strike for each such failure if, since the previous one, the provider has confirmed another login from
// the same source on any server. In an outage, nothing is confirmed. In a partial outage, some sessions fail and then
// succeed, which shows that a failure says nothing about the user, so all strikes of that source are void.
// During its reuseInterval, Dex confirms a user without asking the connector, so a long interval can defeat this method.
// A failure that affects only some users of a source for several minutes looks like their removal, and ends their logins.

const (
	// maxStrikes ends a session.
	maxStrikes = 8
	// steadyAfter is the number of successes that must follow a session's recovery before strikes count again.
	steadyAfter = 6
	// evidenceLifetime is how long a server remembers a source without a success. It must exceed longestRetry.
	evidenceLifetime = 2 * time.Minute
)

// sourceOf identifies the sessions that an outage would affect together.
func sourceOf(s *edgev1.Session) string {
	connector := oidcclient.Connector(cmp.Or(s.GetProviderSubject(), s.GetSubject()))
	return s.GetBinding() + "/" + url.PathEscape(connector)
}

// A suspicion summarizes a session's consecutive ambiguous failures. The zero value means that there is none.
type suspicion struct {
	active    bool
	confirmed time.Time // the source's last success that was known at the last failure
	strikes   int
}

// evidence holds what this server and the others have recently seen of each source.
type evidence struct {
	mu      sync.Mutex // guards the fields below
	own     map[string]trackRecord
	peers   []*edgev1.Evidence
	doubted map[string]bool // the sources with an ambiguous failure since the last call of takeDoubted
}

type trackRecord struct {
	confirmed time.Time
	missing   int // the successes until the source is steady
}

// confirm records a success. If recovered is true, the previous recheck of the same session has failed.
func (x *evidence) confirm(source string, recovered bool, now time.Time) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.own == nil {
		x.own = map[string]trackRecord{}
	}
	missing := max(0, x.own[source].missing-1)
	if recovered {
		missing = steadyAfter
	}
	x.own[source] = trackRecord{later(now, x.own[source].confirmed), missing}
}

// weigh returns the suspicion of a session after another ambiguous failure.
func (x *evidence) weigh(source string, old suspicion) suspicion {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.doubted == nil {
		x.doubted = map[string]bool{}
	}
	x.doubted[source] = true
	confirmed, unsteady := x.own[source].confirmed, x.own[source].missing > 0
	for _, e := range x.peers {
		if e.GetSource() == source {
			confirmed, unsteady = later(confirmed, e.GetConfirmed().AsTime()), unsteady || e.GetUnsteady()
		}
	}
	next := suspicion{active: true, confirmed: later(confirmed, old.confirmed), strikes: old.strikes}
	if unsteady {
		next.strikes = 0
	} else if old.active && confirmed.After(old.confirmed) {
		next.strikes++
	}
	return next
}

func later(a, b time.Time) time.Time {
	if b.After(a) {
		return b
	}
	return a
}

func (x *evidence) takeDoubted() []string {
	x.mu.Lock()
	defer x.mu.Unlock()
	defer clear(x.doubted)
	return slices.Collect(maps.Keys(x.doubted))
}

func (x *evidence) forget(now time.Time) {
	x.mu.Lock()
	defer x.mu.Unlock()
	maps.DeleteFunc(x.own, func(_ string, r trackRecord) bool { return now.Sub(r.confirmed) > evidenceLifetime })
}

func (x *evidence) report() (out []*edgev1.Evidence) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for source, r := range x.own {
		out = append(out, &edgev1.Evidence{Source: source, Confirmed: timestamppb.New(r.confirmed), Unsteady: r.missing > 0})
	}
	return out
}

func (x *evidence) setPeers(reports []*edgev1.GetLoginHealthResponse) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.peers = nil
	for _, r := range reports {
		x.peers = append(x.peers, r.GetEvidence()...)
	}
}

// callWitnesses rechecks one healthy session of each source early. Otherwise, a gateway with few users would need a whole
// recheck interval for each strike.
func (m *Manager) callWitnesses(sources []string) {
	if len(sources) == 0 {
		return
	}
	st, now, witnesses := m.cfg.State(), m.cfg.Now(), map[string]entry{}
	for _, e := range m.sessions.where(func(e entry) bool { return e.GetRefreshToken() != "" && e.failures == 0 }) {
		source := sourceOf(e.Session)
		first, found := witnesses[source]
		if slices.Contains(sources, source) && (!found || e.due.Before(first.due)) && now.Before(e.GetExpires().AsTime()) && !e.hasEnded(st) {
			witnesses[source] = e
		}
	}
	for _, witness := range witnesses {
		m.sessions.update(st, witness.id, func(e *entry) bool {
			if e.due.After(now) {
				e.due = now
			}
			return false
		})
	}
}
