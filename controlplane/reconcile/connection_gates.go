package reconcile

import (
	"maps"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

const (
	// blockHold is how long a Block keeps an HTTP port's connection gates closed. Closing the gates
	// terminates the blocked caller's open connections. After blockHold, the port accepts connections again,
	// but denies each request with a response that names the Block. The same applies to a grant that has
	// become inactive.
	blockHold = time.Minute
	// reconnectHold is how long a Block's connection gates stay closed for a newly connected proxy, even
	// though they have reopened for other proxies. The proxy needs this time to terminate the blocked
	// connections, because it may have been disconnected during the entire blockHold period.
	reconnectHold = 10 * time.Second
	// gateHistory is how long the servers remember that a connection gate has closed. If a disconnected proxy
	// reconnects within this time, it receives the closed gate and terminates the connections whose access
	// was revoked. If the proxy is disconnected for longer, it never receives the closed gate. Those
	// connections then stay open, because Envoy sets no maximum age for connections that have a gate.
	gateHistory = 24*time.Hour + 5*time.Minute
)

// gates holds the closed connection gates, keyed by workload. Each gate
// controls one caller's access to one port of the workload. A gate closes when the caller loses access.
// Closing the gate terminates the caller's existing connections, while the policy itself denies new
// connections. The gate reopens when the caller regains access, or after gateHistory.
//
// Only callers that recently lost access have closed gates. The servers do not keep a gate closed for every
// caller that lacks a grant, because the number of runtime keys would then grow quadratically with the fleet.
// Recent losses of access are computed from the revision history in the state, so every server closes the
// same gates, even after a restart.
//
// The lists are immutable, so copies of the map share them. A gate is in at most one closure.
type gates map[string][]closure

// closure holds the gates of one port that closed together. Removing a wide grant closes the gates of the same callers
// at many ports, whose closures then share one list.
type closure struct {
	closedGate
	port    string
	callers []string // sorted; empty only if renamedTo is set
	// If renamedTo is set, the closure closes no gate, but records that port is a former name of that port.
	renamedTo string
}

type closedGate struct {
	since    time.Time
	brief    bool // closed on an HTTP port by a Block or an inactive grant, so it reopens after blockHold
	reopened bool // the gate has reopened after blockHold, but stays closed for proxies that have just reconnected
}

func (g gates) clone() gates { return maps.Clone(g) }

// replay brings the gates up to date with a new state. It applies each new revision in order, and accounts
// for the time that passed between revisions. Intermediate revisions matter because another server may have
// allowed a connection under any of them. If this software version cannot read a revision, replay treats that
// revision and all earlier ones as a single change.
//
// The parameters describe the starting point and the new state:
//
//   - since: the starting revision. At server startup, it is 0, and replay covers the whole gateHistory.
//   - old: the view at the starting revision.
//   - from: the time of the last update to the gates.
//   - next: the view of the new state.
//   - changed: the documents that differ between the old and next views.
//
// replay returns the time to which it has advanced the gates. The result is normally the current time, but
// can be later if a revision was timestamped by a fast clock.
func (g gates) replay(st *state.State, old, next *view.View, since uint64, changed []spec.Key, from, now time.Time) time.Time {
	if since == 0 {
		from = now.Add(-gateHistory)
	}
	revisions, complete := revisionsAfter(st, since, now)
	views := []*view.View{next} // one view per revision, newest first; the last element is the view before the oldest revision
	for i, r := range revisions {
		before := old
		if !complete || i < len(revisions)-1 {
			var err error
			if before, err = views[i].Undo(r); err != nil {
				g.update(old.Index, views[i].Index, changed, from, r.When.AsTime())
				revisions = revisions[:i]
				break
			}
		}
		views = append(views, before)
	}
	for n := len(revisions) - 1; n >= 0; n-- {
		var keys []spec.Key
		for _, c := range revisions[n].Changes {
			keys = append(keys, view.KeyOf(c.Key))
		}
		at := revisions[n].When.AsTime()
		if at.Before(from) {
			at = from // never move backward in time
		}
		g.passTime(views[n+1].Index, from, at)
		g.update(views[n+1].Index, views[n].Index, keys, at, at)
		from = at
	}
	if from.Before(now) {
		g.passTime(next.Index, from, now)
		from = now
	}
	g.expire(from)
	return from
}

// revisionsAfter returns the revisions that follow the given revision, newest first. It omits revisions older
// than gateHistory, because connection gates are not remembered for longer than that. The boolean result is
// true if the list reaches back to the given revision without a gap.
func revisionsAfter(st *state.State, since uint64, now time.Time) (revisions []*logv1.Revision, complete bool) {
	for r := range st.Revisions(0) {
		if r.Revision <= since {
			return revisions, r.Revision == since
		}
		if r.When.AsTime().Before(now.Add(-gateHistory)) {
			break
		}
		revisions = append(revisions, r)
	}
	return revisions, false
}

// passTime updates the connection gates for a time interval in which the spec did not change. It evaluates
// every point in the interval at which a grant or Block takes effect or expires. Comparing only the start and
// end of the interval would miss a caller whose grant expires before another grant restores its access.
func (g gates) passTime(ix *policy.Index, from, to time.Time) {
	for {
		next, ok := ix.NextChange(from)
		if !ok || next.After(to) {
			return
		}
		g.update(ix, ix, nil, from, next)
		from = next
	}
}

// update closes the connection gates of callers that lost access, and opens the gates of callers that
// regained access. It compares the old policy at the start time with the new policy at the end time, and
// ignores anything that happened in between. The "changed" parameter lists the documents that differ between
// the two policies.
func (g gates) update(old, next *policy.Index, changed []spec.Key, from, to time.Time) {
	if len(g) > 0 { // with no closed gates, there is nothing to reopen
		hasClosedGates := func(workload spec.Ref) bool { return len(g[workload.String()]) > 0 }
		for _, s := range next.OpenedSets(old, changed, from, to, hasClosedGates) {
			g.set(s.Service.String(), without(g[s.Service.String()], s))
		}
	}
	for _, s := range next.ClosedSets(old, changed, from, to) {
		if name := renamedTo(old, next, s.Service, s.Port); name != "" && name != s.Port {
			_, s.SourceIDs = byAdmission(next, s, name, to)
			s.Inactive = nil
		}
		brief, lasting := splitByHold(next, s)
		g.close(s, brief, lasting, to)
		g.closeFormer(next, s, to)
	}
	g.followRenames(old, next, changed, to)
}

// The close method closes the gates of a set, whose callers the two lists divide as splitByHold does.
func (g gates) close(s policy.PairSet, brief, lasting []string, now time.Time) {
	list := without(g[s.Service.String()], s)
	if len(brief) > 0 {
		list = append(list, closure{closedGate: closedGate{since: now, brief: true}, port: s.Port, callers: brief})
	}
	if len(lasting) > 0 {
		list = append(list, closure{closedGate: closedGate{since: now}, port: s.Port, callers: lasting})
	}
	g.set(s.Service.String(), list)
}

// splitByHold separates the callers whose gates reopen after blockHold from the others. A caller that keeps its route
// to an HTTP port must reach the port's policy, which denies each request with an explanation. The gates of the other
// callers stay closed, so that their denial does not depend on the callee's clock.
func splitByHold(ix *policy.Index, s policy.PairSet) (brief, lasting []string) {
	switch {
	case !isHTTP(ix, s):
		return nil, s.SourceIDs
	case s.Blocked || len(s.Inactive) == len(s.SourceIDs):
		return s.SourceIDs, nil
	case s.Inactive == nil:
		return nil, s.SourceIDs
	}
	return s.Inactive, slices.DeleteFunc(slices.Clone(s.SourceIDs), func(id string) bool {
		_, found := slices.BinarySearch(s.Inactive, id)
		return found
	})
}

func (g gates) set(workload string, list []closure) {
	if len(list) == 0 {
		delete(g, workload)
	} else {
		g[workload] = list
	}
}

// without returns a copy of the list that omits the gates of s.
func without(list []closure, s policy.PairSet) []closure {
	inSet := func(id string) bool {
		_, found := slices.BinarySearch(s.SourceIDs, id)
		return found
	}
	out := make([]closure, 0, len(list)+1)
	for _, c := range list {
		if c.port == s.Port && slices.ContainsFunc(c.callers, inSet) {
			c.callers = slices.Clone(slices.DeleteFunc(slices.Clone(c.callers), inSet)) // the second copy releases the unused capacity
		}
		if len(c.callers) > 0 || c.renamedTo != "" {
			out = append(out, c)
		}
	}
	return out
}

func isHTTP(ix *policy.Index, p policy.PairSet) bool {
	if _, tunnel, forwarded := policy.ParseGatewayPort(p.Port); forwarded {
		return !tunnel
	}
	w, ok := ix.Workload(p.Service)
	return ok && slices.ContainsFunc(w.Ports, func(o policy.Port) bool { return o.Name == p.Port && o.Protocol != policy.TCP })
}

// expire reopens gates whose hold time has passed, and returns the affected workloads.
func (g gates) expire(now time.Time) (changed []string) {
	due := func(c closure) bool {
		age := now.Sub(c.since)
		return age >= gateHistory || c.brief && !c.reopened && age >= blockHold
	}
	for w, list := range g {
		if !slices.ContainsFunc(list, due) {
			continue
		}
		var kept []closure
		opened := false
		for _, c := range list {
			if due(c) && !c.reopened {
				c.reopened, opened = true, true
			}
			if now.Sub(c.since) < gateHistory {
				kept = append(kept, c)
			}
		}
		if opened {
			changed = append(changed, w)
		}
		g.set(w, kept)
	}
	return changed
}

// The changed method compares two sets of connection gates and returns, in sorted order, the workloads whose
// closed gates differ. This includes differences that affect only proxies that are still catching up.
func (g gates) changed(next gates) []string {
	var out []string
	for w := range g {
		if len(g[w]) == len(next[w]) && &g[w][0] == &next[w][0] {
			continue
		}
		if g.count(w) != next.count(w) || !slices.Equal(g.keys(w, false), next.keys(w, false)) || !slices.Equal(g.keys(w, true), next.keys(w, true)) {
			out = append(out, w)
		}
	}
	for w := range next {
		if _, ok := g[w]; !ok {
			out = append(out, w)
		}
	}
	slices.Sort(out)
	return out
}

// count returns the number of a workload's gates that are closed for its connected proxies.
func (g gates) count(workload string) int {
	n := 0
	for _, c := range g[workload] {
		if !c.reopened {
			n += len(c.callers)
		}
	}
	return n
}

// The keys method returns the Envoy runtime keys of a workload's closed connection gates, in sorted order.
//
// A gate that a Block closes on an HTTP port reopens after blockHold, so a proxy that was disconnected may
// never have seen the gate closed. For a newly connected proxy, set catchingUp to include those reopened
// gates in the result.
func (g gates) keys(workload string, catchingUp bool) []string {
	out := make([]string, 0, g.count(workload))
	for _, c := range g[workload] {
		if catchingUp || !c.reopened {
			out = append(out, xds.GateKeys(workload, c.port, c.callers)...)
		}
	}
	slices.Sort(out)
	return out
}
