package claims

import (
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/nodeheader"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	// reconnectTime is how long a running machine may need to reconnect after it loses its server.
	reconnectTime = 15 * time.Second
	// maxAbsence is the longest time for which an instance is reserved for a disconnected holder. It allows for
	// a reboot.
	maxAbsence = 5 * time.Minute
	// conflictLife is how long a conflict lasts after the last rejected request. A running copy retries more
	// often.
	conflictLife = 2 * time.Minute
)

// rivals reports whether two claimants are known to be different machines.
//
// Sessions decide if both claimants have one, because only one agent at a time can use a data directory. If only
// one has a session, they can still share a machine: an Envoy that an older agent configured, and that was not
// restarted with the agent, connects to the servers directly.
//
// Older agents and agentless proxies have no session and differ only in their source addresses. Two different
// source addresses can also be the addresses of one load balancer or NAT pool. They therefore count only if
// exactly one of them is registered for the instance, or if a claimant asks for a different address.
func rivals(i *logv1.Instance, a, b *ztv1.Claimant) bool {
	switch {
	case a.Session != "" && b.Session != "":
		x, _ := nodeheader.SplitSession(a.Session)
		y, _ := nodeheader.SplitSession(b.Session)
		return x != y
	case a.Session != "" || b.Session != "":
		return a.Source != b.Source || listensElsewhere(i, a) || listensElsewhere(i, b)
	case a.Source == b.Source:
		return false
	}
	return atRegistered(i, a) != atRegistered(i, b) || listensElsewhere(i, a) || listensElsewhere(i, b)
}

// atRegistered reports whether a claimant connects from one of the instance's registered addresses.
func atRegistered(i *logv1.Instance, c *ztv1.Claimant) bool {
	return c.Source != "" && (c.Source == i.Address || c.Source == i.DialAddress)
}

func listensElsewhere(i *logv1.Instance, c *ztv1.Claimant) bool {
	return c.Address != "" && c.Address != i.Address
}

// rank measures how closely a claimant resembles the registered machine, from 0 to 3. The observed source
// address weighs more than the listening address, which hosts behind different NATs can have in common.
func rank(i *logv1.Instance, c *ztv1.Claimant) (n int) {
	if atRegistered(i, c) {
		n += 2
	}
	if c.Address == i.Address || c.Address == "" && c.Session == "" && c.Source == i.Address {
		n++
	}
	return n
}

// InService reports whether a claimant runs at an instance's registered addresses.
func InService(i *logv1.Instance, c *ztv1.Claimant) bool {
	throughBalancer := i.DialAddress == "" && c.Source == i.ProvenAddress
	return c.Address == i.Address && (atRegistered(i, c) || throughBalancer)
}

// senior reports whether claimant a is an agent process that was already running the instance before claimant b
// did. Such a process cannot have moved to b's machine, so b is a copy, even if b has registered its own address
// while a was disconnected.
func senior(a, b *ztv1.Claimant) bool {
	_, x := nodeheader.SplitSession(a.Session)
	_, y := nodeheader.SplitSession(b.Session)
	return !x.IsZero() && (y.IsZero() || x.Before(y))
}

// beats reports whether claimant a has a better claim than claimant b. The senior agent wins, then the
// registered machine, and otherwise the machine that connected first.
func beats(i *logv1.Instance, a, b *ztv1.Claimant) bool {
	if x, y := senior(a, b), senior(b, a); x != y {
		return x
	}
	if x, y := rank(i, a), rank(i, b); x != y {
		return x > y
	}
	return b.Since == nil || a.Since != nil && a.Since.AsTime().Before(b.Since.AsTime())
}

// reserved reports whether an instance is reserved for the winner of a conflict, so that claimant c must wait
// although no better claimant is connected. The released parameter is the time at which a stream of the
// instance last ended.
//
// Without the reservation, a running copy would take over whenever the original restarts. The reservation
// grows with the duration of the conflict, because a short conflict may only mean that the machine has moved
// and its previous connection had not timed out yet.
func reserved(i *logv1.Instance, conflict *ztv1.InstanceConflict, c *ztv1.Claimant, released, now time.Time) bool {
	if conflict == nil || !rivals(i, conflict.Holder, c) || senior(c, conflict.Holder) {
		return false
	}
	if n := rank(i, c); n > rank(i, conflict.Rejected) || n >= max(1, rank(i, conflict.Holder)) {
		return false // the winner has restarted
	}
	last := conflict.Last.AsTime()
	if released.Sub(last) > conflictLife {
		return false // the copy had stopped before the winner disconnected
	}
	absence := min(max(last.Sub(conflict.First.AsTime()), reconnectTime), maxAbsence)
	return now.Sub(last) < absence || now.Sub(released) < absence
}
