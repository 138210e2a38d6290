package proxies

import (
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/cluster"
	"github.com/ztmesh/ztmesh/controlplane/decisions"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Limits on how many reports of terminated connections are held in memory. A proxy that fabricates reports
// can exhaust only its own quota.
const (
	maxCutsOf   = 256 // per instance
	maxEpisodes = 4   // per caller and port
	// When a limit is reached, reports older than cutLifetime are dropped. This cleanup runs at most once per
	// sweepInterval.
	cutLifetime   = time.Hour
	sweepInterval = time.Minute
)

// AddCut records a connection that a proxy has terminated.
func (t *Tracker) AddCut(instance string, c decisions.Cut) {
	if t.addCut(cluster.CutKey{Instance: instance, Caller: c.Caller, Port: c.Port}, c, t.cfg.Now()) {
		t.cfg.Cluster.Changed.Send()
	}
}

// addCut adds a terminated connection to the latest episode for the connection's caller and port. An episode
// groups the terminations caused by a single loss of access. addCut starts a new episode if the connection
// was opened after the latest episode ended, because the caller must have regained access in between.
func (t *Tracker) addCut(k cluster.CutKey, c decisions.Cut, now time.Time) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	old := t.cuts[k]
	if old == nil && !t.hasRoomForCut(k.Instance, now) {
		return false
	}
	next := &ztv1.HeldCuts{Instance: k.Instance, Caller: k.Caller, Port: k.Port}
	if old != nil {
		next = proto.CloneOf(old) // copy, because other goroutines may be reading the old value
	}
	n := len(next.Episodes)
	if n == 0 || c.Opened.After(next.Episodes[n-1].Last.AsTime()) {
		if n == maxEpisodes {
			next.Episodes = next.Episodes[1:]
		}
		next.Episodes = append(next.Episodes, &ztv1.CutEpisode{Last: timestamppb.New(c.Closed)})
	}
	e := next.Episodes[len(next.Episodes)-1]
	e.Connections++
	e.Heard = timestamppb.New(now)
	if c.Closed.After(e.Last.AsTime()) {
		e.Last = timestamppb.New(c.Closed)
	}
	t.cuts[k] = next
	if old == nil {
		t.cutsOf[k.Instance]++
	}
	for w := range t.watchers {
		w.cuts[k] = struct{}{}
	}
	return true
}

// hasRoomForCut reports whether the Tracker can start counting an instance's terminated connections for one
// more combination of caller and port. If a limit on these counters has been reached, it first tries to free
// space by dropping expired counters. t.mu must be held.
func (t *Tracker) hasRoomForCut(instance string, now time.Time) bool {
	full := func() bool { return len(t.cuts) >= cluster.MaxCuts || t.cutsOf[instance] >= maxCutsOf }
	if full() && now.Sub(t.swept) >= sweepInterval {
		t.swept = now
		for k, c := range t.cuts {
			if now.Sub(c.Episodes[len(c.Episodes)-1].Heard.AsTime()) > cutLifetime {
				delete(t.cuts, k)
				if t.cutsOf[k.Instance]--; t.cutsOf[k.Instance] == 0 {
					delete(t.cutsOf, k.Instance)
				}
			}
		}
	}
	return !full()
}

// Cuts implements api.Proxies. It counts the connections that were terminated because a caller lost access at
// the given time. Each server groups terminated connections into episodes, one for each loss of access. From
// each server, Cuts counts only the first episode that was reported at or after the given time, because any
// later episode belongs to a later loss of access.
func (t *Tracker) Cuts(instance, caller, port string, since time.Time) (connections uint32, last time.Time) {
	k := cluster.CutKey{Instance: instance, Caller: caller, Port: port}
	t.mu.Lock()
	local := t.cuts[k]
	t.mu.Unlock()
	for _, c := range append(t.cfg.Cluster.Cuts(k), local) {
		for _, e := range c.GetEpisodes() {
			if e.Heard.AsTime().Before(since) {
				continue
			}
			connections += e.Connections
			if at := e.Last.AsTime(); at.After(last) {
				last = at
			}
			break
		}
	}
	return connections, last
}
