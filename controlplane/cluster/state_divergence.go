package cluster

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/ztmesh/ztmesh/controlplane/datadir"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// serverHashes holds the hashes of past states that one server has reported.
type serverHashes struct {
	id      string
	voter   bool
	byIndex map[uint64]state.Hash
}

// comparison is the result of comparing all servers' states at one log index.
type comparison struct {
	index uint64
	right state.Hash // the hash that a majority of the voters reported; zero if there is no majority
	wrong []string   // sorted IDs of the servers whose hash differs from the majority's
	split []string   // sorted IDs of the servers that disagree, if there is no majority
}

// compareAt compares the servers' state hashes at one log index. It is a pure function. A hash is considered
// correct if a majority of all voters has reported it. Voters that did not respond still count toward the
// total.
//
// If no hash has a majority, compareAt blames no server. Disagreeing with the leader is not enough, because
// the leader itself may have corrupt state. If every server that disagreed were stopped, a single flipped bit
// could stop the whole cluster.
func compareAt(servers []serverHashes, voters int, index uint64) comparison {
	c := comparison{index: index}
	votes := map[state.Hash]int{}
	hashes := map[state.Hash]bool{}
	var reporting []string
	for _, s := range servers {
		h, ok := s.byIndex[index]
		if !ok {
			continue
		}
		reporting, hashes[h] = append(reporting, s.id), true
		if s.voter {
			votes[h]++
		}
	}
	for h, n := range votes {
		if 2*n > voters {
			c.right = h
		}
	}
	switch {
	case c.right == (state.Hash{}) && len(hashes) > 1:
		c.split = reporting
	case c.right != (state.Hash{}):
		for _, s := range servers {
			if h, ok := s.byIndex[index]; ok && h != c.right {
				c.wrong = append(c.wrong, s.id)
			}
		}
	}
	slices.Sort(c.wrong)
	slices.Sort(c.split)
	return c
}

// compareAll compares the servers' state hashes at each log index that another server has reported, oldest
// index first.
func compareAll(self string, servers []serverHashes, voters int) (all []comparison) {
	indexes := map[uint64]bool{}
	for _, s := range servers {
		if s.id != self {
			for index := range s.byIndex {
				indexes[index] = true
			}
		}
	}
	for _, index := range slices.Sorted(maps.Keys(indexes)) {
		all = append(all, compareAt(servers, voters, index))
	}
	return all
}

// The hashes method returns the state hashes of all responding servers, and the total number of voters. The
// local server is last in the list.
func (c *Cluster) hashes() (servers []serverHashes, voters int) {
	votes := map[string]bool{}
	for _, m := range c.cfg.Store.Members() {
		if m.Voter {
			votes[m.ID] = true
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	own := serverHashes{id: c.cfg.Self, voter: votes[c.cfg.Self], byIndex: map[uint64]state.Hash{}}
	for _, h := range c.cfg.Store.StateHashes() {
		own.byIndex[h.Index] = h.Hash
	}
	for id, p := range c.peers {
		s := serverHashes{id: id, voter: votes[id], byIndex: map[uint64]state.Hash{}}
		for _, h := range c.recentHashes(p) {
			if len(h.GetHash()) != len(state.Hash{}) {
				continue
			}
			s.byIndex[h.Index] = state.Hash(h.Hash)
			if here, ok := c.cfg.Store.HashAt(h.Index); ok {
				own.byIndex[h.Index] = here
			}
		}
		if len(s.byIndex) > 0 {
			servers = append(servers, s)
		}
	}
	return append(servers, own), len(votes)
}

// recentHashes returns the state hashes from a peer's latest report and from its latest proxy status message.
// The caller must hold c.mu.
func (c *Cluster) recentHashes(p *peer) (out []*ztv1.StateHash) {
	if r := c.recentReport(p); r != nil && r.HashKind == state.HashKind {
		out = append(out, r.Hashes...)
	}
	if p.reachable && p.newestHash != nil {
		out = append(out, p.newestHash)
	}
	return out
}

// NewestHash returns the hash of this server's latest state. The server includes the hash in its proxy status
// messages.
func (c *Cluster) NewestHash() *ztv1.StateHash {
	st := c.cfg.Store.State()
	h := st.Hash()
	return &ztv1.StateHash{Index: st.Index(), Hash: h[:]}
}

// comparePause is the minimum interval between two comparisons.
const comparePause = 50 * time.Millisecond

// WatchHashes compares the state hashes of all servers until ctx is canceled. It compares them periodically
// and whenever a server reports a change.
//
// If the local state differs from the majority's, WatchHashes marks the data directory so that the state is
// never served again, and returns store.ErrDiverged.
//
// If the servers disagree and no hash has a majority, WatchHashes logs an error and all servers keep running.
func (c *Cluster) WatchHashes(ctx context.Context, dir datadir.Dir, registry prometheus.Registerer) error {
	w := &hashWatch{
		Cluster: c, dir: dir, reported: map[string]bool{},
		agreedIndex: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "zt_controlplane_state_agreed_index",
			Help: "Newest log index at which this server verified that it has the same state as a majority of the voters.",
		}),
		differingServers: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "zt_controlplane_state_differs",
			Help: "Number of servers whose state differs from the state that a majority of voters have at the same log " +
				"index. If no majority exists, the value is the number of servers that disagree with each other.",
		}),
	}
	registry.MustRegister(w.agreedIndex, w.differingServers)
	tick := time.NewTicker(c.cfg.Check)
	defer tick.Stop()
	for ticked := true; ; {
		changed := c.Changed.Next()
		if err := w.compare(ticked); err != nil {
			return err
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-tick.C:
			ticked = true
		case <-changed:
			ticked = false
			if err := wait.Sleep(ctx, comparePause); err != nil {
				return err
			}
		}
	}
}

// hashWatch holds the state that WatchHashes keeps between comparisons.
type hashWatch struct {
	*Cluster
	dir      datadir.Dir
	reported map[string]bool // servers whose divergence was logged
	split    []string        // servers that disagreed at the previous tick
	alarmed  bool            // whether the disagreement has been logged
	agreed   uint64          // the newest log index at which this server agreed with a majority

	agreedIndex, differingServers prometheus.Gauge
}

// compare compares the servers' state hashes once. The "ticked" parameter is true for a periodic comparison.
//
// If the servers disagree and no hash has a majority, the hashes that would form a majority may simply not
// have arrived yet. compare therefore logs such a disagreement only if it lasts for two consecutive periodic
// comparisons.
func (w *hashWatch) compare(ticked bool) error {
	servers, voters := w.hashes()
	own := servers[len(servers)-1].byIndex
	differing := map[string]bool{}
	var split comparison
	for _, c := range compareAll(w.cfg.Self, servers, voters) {
		if slices.Contains(c.wrong, w.cfg.Self) {
			return w.markDiverged(c, own[c.index], servers)
		}
		if _, ok := own[c.index]; ok && c.right != (state.Hash{}) {
			w.agreed = max(w.agreed, c.index) // under load, reports may arrive out of order
			w.agreedIndex.Set(float64(w.agreed))
		}
		if len(c.split) > 0 {
			split = c
		}
		for _, id := range slices.Concat(c.wrong, c.split) {
			differing[id] = true
		}
		for _, id := range c.wrong {
			if !w.reported[id] {
				w.reported[id] = true
				w.cfg.Logger.Error("another server has diverged: it must stop, and be reseeded", "server", id, "index", c.index, "right", fmt.Sprintf("%x", c.right))
			}
		}
	}
	w.differingServers.Set(float64(len(differing)))
	w.mu.Lock()
	w.differing = differing
	w.mu.Unlock()
	if !ticked {
		return nil
	}
	lasts := len(split.split) > 0 && len(w.split) > 0
	if lasts && !w.alarmed {
		w.cfg.Logger.Error("the states of servers differ, and no majority of all voters says which is right: no server stops, and one of them serves a wrong state; "+
			"start the voters that are down, and the wrong one stops by itself, or find out which it is, stop it, and run ztd reseed there",
			"servers", split.split, "index", split.index, "voters", voters)
	}
	w.alarmed, w.split = lasts, split.split
	return nil
}

// markDiverged marks the data directory so that this server never serves its state again.
func (w *hashWatch) markDiverged(c comparison, own state.Hash, servers []serverHashes) error {
	d := datadir.Divergence{Index: c.index, Here: fmt.Sprintf("%x", own), There: fmt.Sprintf("%x", c.right), When: w.cfg.Now()}
	for _, s := range servers {
		if h, ok := s.byIndex[c.index]; ok && h == c.right {
			d.By = append(d.By, s.id)
		}
	}
	return w.dir.MarkDiverged(d)
}
