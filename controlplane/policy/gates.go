package policy

import (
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
func (ix *Index) Closed(old *Index, changed []spec.Key, was, now time.Time) []Pair {
	return PairsOf(ix.ClosedSets(old, changed, was, now))
}

// ClosedSets is like Closed, but returns at most two sets for each port, sorted by workload and port.
func (ix *Index) ClosedSets(old *Index, changed []spec.Key, was, now time.Time) []PairSet {
	return admittedBefore(old, ix, newDelta(old, ix, changed, changedByTime(old, ix, was, now)), was, now, everyCallee)
}

// Opened returns the port-caller pairs that have gained access, so that proxies can stop refusing their
// connections. It compares the old index at the first given time with ix at the second given time.
func (ix *Index) Opened(old *Index, changed []spec.Key, was, now time.Time) []Pair {
	return ix.OpenedAt(old, changed, was, now, everyCallee)
}

// OpenedAt is like Opened, but considers only the ports of the workloads that the last parameter selects.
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
	granted, blocked := ix.admission(ref, port, callerID, now, activeAt(now))
	return granted && !blocked
}

func activeAt(now time.Time) func(Conditions) bool {
	return func(c Conditions) bool { return c.activeAt(now) }
}

// HasGrant reports whether an identity has an enforced grant for a workload's port, even if the grant is inactive or a
// Block overrides it. The proxy of such a caller keeps sending health checks to the port.
func (ix *Index) HasGrant(ref spec.Ref, port string, callerID string) bool {
	granted, _ := ix.admission(ref, port, callerID, time.Time{}, func(Conditions) bool { return true })
	return granted
}

func (ix *Index) admission(ref spec.Ref, port string, callerID string, now time.Time, active func(Conditions) bool) (granted, blocked bool) {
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
		granted = ix.letsConnect(g, s, p, caller) && active(g.conditions)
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
