package policy

import (
	"cmp"
	"encoding/binary"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// Pair combines a workload's port with a caller identity that connects, or could connect, to that port.
type Pair struct {
	Service  spec.Ref
	Port     string
	SourceID string
	Blocked  bool // a grant still allows the connection, but a Block denies it
}

// Compare orders pairs by workload, port and identity.
func (p Pair) Compare(o Pair) int {
	if c := p.Service.Compare(o.Service); c != 0 {
		return c
	}
	if c := strings.Compare(p.Port, o.Port); c != 0 {
		return c
	}
	return strings.Compare(p.SourceID, o.SourceID)
}

// PairSet represents the Pairs that combine one port with each of several identities.
type PairSet struct {
	Service   spec.Ref
	Port      string
	SourceIDs []string // sorted and not empty; sets may share the list, so it must not be modified
	Blocked   bool
	// Inactive lists the SourceIDs that keep their route to the port, because their grant is only outside its time
	// windows, or because they belong to a gateway whose grant has expired. The list is sorted and must not be modified.
	Inactive []string
}

// PairsOf returns the pairs of the given sets, sorted.
func PairsOf(sets []PairSet) []Pair {
	n := 0
	for _, s := range sets {
		n += len(s.SourceIDs)
	}
	out := slices.Grow([]Pair(nil), n)
	for _, s := range sets {
		for _, id := range s.SourceIDs {
			out = append(out, Pair{Service: s.Service, Port: s.Port, SourceID: id, Blocked: s.Blocked})
		}
	}
	slices.SortFunc(out, Pair.Compare)
	return out
}

// Closed returns a sorted list of the port-caller pairs that have lost access. Open connections for these
// pairs must be terminated. Closed compares the old index at the first given time with ix at the second given
// time. The list of keys identifies the documents that differ between the indexes.
//
// The result includes pairs that lost access only because time passed, pairs whose calling workload was
// removed, and pairs whose port was removed.
//
// Deprecated: Use [Index.ClosedSets], and [PairsOf] if you need every pair.
func (ix *Index) Closed(old *Index, changed []spec.Key, was, now time.Time) []Pair {
	return PairsOf(ix.ClosedSets(old, changed, was, now))
}

// ClosedSets is like Closed, but returns at most two sets for each port, sorted by workload and port.
func (ix *Index) ClosedSets(old *Index, changed []spec.Key, was, now time.Time) []PairSet {
	return admittedBefore(old, ix, newDelta(old, ix, changed, changedByTime(old, ix, was, now)), was, now, everyCallee)
}

// Opened returns the port-caller pairs that have gained access, so that proxies can stop refusing their
// connections. It compares the old index at the first given time with ix at the second given time.
//
// Deprecated: Use [Index.OpenedSets], and [PairsOf] if you need every pair.
func (ix *Index) Opened(old *Index, changed []spec.Key, was, now time.Time) []Pair {
	return ix.OpenedAt(old, changed, was, now, everyCallee)
}

// OpenedAt is like Opened, but considers only the ports of the workloads that the last parameter selects.
//
// Deprecated: Use [Index.OpenedSets], and [PairsOf] if you need every pair.
func (ix *Index) OpenedAt(old *Index, changed []spec.Key, was, now time.Time, selected func(spec.Ref) bool) []Pair {
	return PairsOf(ix.OpenedSets(old, changed, was, now, selected))
}

// OpenedSets is like OpenedAt, but returns at most two sets for each port, sorted by workload and port.
func (ix *Index) OpenedSets(old *Index, changed []spec.Key, was, now time.Time, selected func(spec.Ref) bool) []PairSet {
	return admittedBefore(ix, old, newDelta(ix, old, changed, changedByTime(old, ix, was, now)), now, was, selected)
}

func everyCallee(spec.Ref) bool { return true }

// changedByTime returns the documents that are active at one of the two given times but not at the other.
func changedByTime(old, now *Index, was, is time.Time) []spec.Key {
	keys := old.ChangedByTime(was, is)
	if old != now {
		keys = append(keys, now.ChangedByTime(was, is)...)
	}
	return keys
}

// Admits reports whether an identity may connect to a workload's port at the given time. The identity needs
// an active, enforced grant. It is not admitted if an active Block denies all of its requests.
func (ix *Index) Admits(ref spec.Ref, port string, callerID string, now time.Time) bool {
	granted, blocked := ix.admission(ref, port, callerID, now, activeAt(now), false)
	return granted && !blocked
}

func activeAt(now time.Time) func(Conditions) bool {
	return func(c Conditions) bool { return c.activeAt(now) }
}

// HasGrant reports whether an identity has an enforced grant for a workload's port, even if the grant is inactive or a
// Block overrides it. The proxy of such a caller keeps sending health checks to the port. A grant does not count if
// WithoutExpired has removed the caller's destination.
func (ix *Index) HasGrant(ref spec.Ref, port string, callerID string) bool {
	granted, _ := ix.admission(ref, port, callerID, time.Time{}, func(Conditions) bool { return true }, true)
	return granted
}

// The admission method reports whether a caller has a grant with active conditions, and whether a Block overrides it.
// If the last parameter is true, the grant must also give the caller a destination.
func (ix *Index) admission(ref spec.Ref, port string, callerID string, now time.Time, active func(Conditions) bool, routed bool) (granted, blocked bool) {
	caller, ok := ix.principal(callerID)
	if !ok || !ix.declared(caller) {
		return false, false
	}
	if ix.IsGateway(ref) {
		return ix.gatewayAdmission(ref, port, caller, now, active)
	}
	s, p := ix.port(ref, port)
	if p == nil {
		return false, false
	}
	ix.grantsTo(s, func(g *grant) bool {
		granted = ix.letsConnect(g, s, p, caller) && active(g.conditions) && (!routed || g.routes(caller))
		return !granted
	})
	return granted, granted && ix.blocksAll(s.target, caller, now)
}

// blocksAll reports whether an active Block denies all of a caller's requests to a target.
func (ix *Index) blocksAll(t target, caller principal, now time.Time) bool {
	return ix.blocks.Len() > 0 && slices.ContainsFunc(ix.blocksAt(t), func(b Block) bool {
		return b.Users == nil && b.activeAt(now) && b.denies(caller)
	})
}

// gateAdmits reports whether a port's gate includes the caller. The gate is the list of identities that may
// connect to the port.
func (ix *Index) gateAdmits(c *callee, p *Port, caller principal) bool {
	if !ix.declared(caller) {
		return false
	}
	held := false
	ix.grantsTo(c, func(g *grant) bool {
		held = ix.letsConnect(g, c, p, caller)
		return !held
	})
	return held
}

// lostAccess finds the callers that one index admits at one time, and that another index does not admit at another time.
// It resolves each caller and the grants of each port only once, because a wide grant pairs every caller with every port.
type lostAccess struct {
	before, after *Index
	was, now      time.Time

	lists      [][]principal              // the distinct lists of callers in the delta
	candidates map[principal][]*candidate // one for each identity of the caller
	merged     map[string][]*candidate    // by the encoded positions in lists
	lost       [2]sharedIDs               // the callers without an active grant, and the blocked callers
	inactive   sharedIDs                  // the callers in lost[0] that keep their route
	out        []PairSet
}

// candidate is an identity that is declared in the first index.
type candidate struct {
	id            string
	before, after principal
	remains       bool // the identity is declared in the second index too
}

// sharedIDs collects a list of IDs at a time. Consecutive lists that are equal share their memory.
type sharedIDs struct{ collected, last []string }

// take returns the collected list and starts a new one.
func (s *sharedIDs) take() []string {
	if len(s.collected) == 0 {
		return nil
	}
	if !slices.Equal(s.collected, s.last) {
		s.last = slices.Clip(slices.Clone(s.collected))
	}
	s.collected = s.collected[:0]
	return s.last
}

// admittedBefore returns the callers that have lost access, sorted by workload and port. It compares the first index
// at the first given time with the second index at the second given time.
func admittedBefore(before, after *Index, d *delta, was, now time.Time, selected func(spec.Ref) bool) []PairSet {
	l := &lostAccess{
		before: before, after: after, was: was, now: now,
		candidates: map[principal][]*candidate{}, merged: map[string][]*candidate{},
	}
	byCallee := l.listsByCallee(d.edges)
	for _, ref := range sortedKeys(byCallee) {
		if s, ok := before.callee(ref); ok && selected(ref) {
			for i := range s.workload.Ports {
				l.compare(ref, s.workload.Ports[i].Name, byCallee[ref])
			}
		}
		if g, ok := before.GatewayOf(ref); ok && selected(g.Ref) {
			l.compare(g.Ref, GatewayPort(ref, false), byCallee[ref])
			l.compare(g.Ref, GatewayPort(ref, true), byCallee[ref])
		}
	}
	slices.SortStableFunc(l.out, func(a, b PairSet) int { return cmp.Or(a.Service.Compare(b.Service), strings.Compare(a.Port, b.Port)) })
	return l.out
}

// listsByCallee fills l.lists, and returns the positions of each callee's lists.
func (l *lostAccess) listsByCallee(edges []edgeSet) map[spec.Ref][]int {
	type identity struct {
		first *principal
		len   int
	}
	positions, out := map[identity]int{}, map[spec.Ref][]int{}
	for _, set := range edges {
		list := identity{&set.callers[0], len(set.callers)}
		at, known := positions[list]
		if !known {
			at = len(l.lists)
			positions[list], l.lists = at, append(l.lists, set.callers)
		}
		for _, callee := range set.callees {
			out[callee] = append(out[callee], at)
		}
	}
	for callee, list := range out {
		slices.Sort(list)
		out[callee] = slices.Compact(list)
	}
	return out
}

// compare records which callers in the given lists have lost access to a port.
func (l *lostAccess) compare(ref spec.Ref, port string, lists []int) {
	before := l.before.admissionAt(ref, port, l.was, activeAt(l.was))
	if before == nil {
		return
	}
	after := l.after.admissionAt(ref, port, l.now, activeAt(l.now))
	paused := l.after.admissionAt(ref, port, l.now, func(c Conditions) bool { return !c.activeAt(l.now) && !c.expired(l.now) })
	expired := l.after.admissionAt(ref, port, l.now, func(c Conditions) bool { return c.expired(l.now) })
	holds := func(admits func(principal) (granted, blocked bool), c *candidate) (granted bool) {
		if admits != nil && c.remains {
			granted, _ = admits(c.after)
		}
		return granted
	}
	for _, c := range l.candidatesIn(lists) {
		if granted, blocked := before(c.before); !granted || blocked {
			continue
		}
		granted, blocked := false, false
		if after != nil && c.remains {
			granted, blocked = after(c.after)
		}
		switch {
		case !granted:
			l.lost[0].collected = append(l.lost[0].collected, c.id)
			if holds(paused, c) || c.after.gateway && holds(expired, c) {
				l.inactive.collected = append(l.inactive.collected, c.id)
			}
		case blocked:
			l.lost[1].collected = append(l.lost[1].collected, c.id)
		}
	}
	for i := range l.lost {
		if ids := l.lost[i].take(); ids != nil {
			l.out = append(l.out, PairSet{Service: ref, Port: port, SourceIDs: ids, Blocked: i == 1, Inactive: l.inactive.take()})
		}
	}
}

// candidatesIn returns the identities of the callers in the given lists, sorted and without duplicates.
func (l *lostAccess) candidatesIn(lists []int) []*candidate {
	var name []byte
	for _, at := range lists {
		name = binary.AppendUvarint(name, uint64(at))
	}
	out, known := l.merged[string(name)]
	if known {
		return out
	}
	if len(lists) == 1 {
		for _, caller := range l.lists[lists[0]] {
			out = append(out, l.candidatesOf(caller)...)
		}
	} else {
		for i := range lists {
			out = append(out, l.candidatesIn(lists[i:i+1])...)
		}
	}
	slices.SortFunc(out, func(a, b *candidate) int { return strings.Compare(a.id, b.id) })
	out = slices.CompactFunc(out, func(a, b *candidate) bool { return a.id == b.id })
	l.merged[string(name)] = out
	return out
}

func (l *lostAccess) candidatesOf(caller principal) []*candidate {
	out, known := l.candidates[caller]
	if known {
		return out
	}
	for _, id := range l.before.ids(caller) {
		if before, ok := l.before.principal(id); ok && l.before.declared(before) {
			after, ok := l.after.principal(id)
			out = append(out, &candidate{id: id, before: before, after: after, remains: ok && l.after.declared(after)})
		}
	}
	l.candidates[caller] = out
	return out
}

// admissionAt returns a function that gives the same results as Index.admission, for many declared callers of one port.
// It may return nil if the port admits no one.
func (ix *Index) admissionAt(ref spec.Ref, port string, now time.Time, active func(Conditions) bool) func(principal) (granted, blocked bool) {
	if ix.IsGateway(ref) {
		return func(caller principal) (granted, blocked bool) {
			return ix.gatewayAdmission(ref, port, caller, now, active)
		}
	}
	s, p := ix.port(ref, port)
	if p == nil {
		return nil
	}
	var grants []*grant
	var callers []Callers // of each grant
	ix.grantsTo(s, func(g *grant) bool {
		if _, ok := ix.matchAt(g, s, p); ok && !g.shadow && active(g.conditions) {
			grants, callers = append(grants, g), append(callers, ix.resolveCallers(g.callers))
		}
		return true
	})
	if grants == nil {
		return nil
	}
	blocks := slices.DeleteFunc(ix.blocksAt(s.target), func(b Block) bool { return b.Users != nil || !b.activeAt(now) })
	return func(caller principal) (granted, blocked bool) {
		for i := 0; i < len(grants) && !granted; i++ {
			if caller.gateway {
				granted = ix.letsConnect(grants[i], s, p, caller)
			} else {
				granted = callers[i].contains(caller)
			}
		}
		granted = granted && (caller.gateway || s.admittedCallers == nil || s.admittedCallers.contains(caller))
		return granted, granted && slices.ContainsFunc(blocks, func(b Block) bool { return b.denies(caller) })
	}
}
