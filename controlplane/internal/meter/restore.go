package meter

import (
	"cmp"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	meterv1 "github.com/ztmesh/ztmesh/proto/zt/meter/v1"
)

// restore loads the journal into a new Meter. If the journal is damaged, restore keeps the history up to the damage.
func (m *Meter) restore(now time.Time) {
	edges := map[uint64]*edge{} // by their ID in the file
	var last *meterv1.Frame
	err := m.journal.read(func(frame *meterv1.Frame) {
		m.replay(frame, edges, now)
		last = frame
	})
	if err != nil {
		m.cfg.Logger.Error("traffic metrics cannot be read completely; the counters restart at zero", "file", m.journal.path(), "error", err)
		// Prometheus handles a reset to zero, but takes a counter that has fallen only a little for a large increase.
		m.counters = newCounterTable()
	}
	if last == nil {
		return
	}
	m.since = time.UnixMilli(last.Since)
	switch {
	case last.Snapshot: // the snapshot is incomplete, so some edges have lost all of their history
		m.counters = newCounterTable()
		m.gaps.add(gapKey{cause: CauseRestart}, period{m.since, now})
	case err != nil || !last.Stopped:
		m.gaps.add(gapKey{cause: CauseRestart}, period{time.UnixMilli(last.Time), now})
	}
	for _, all := range m.counters.counters {
		for i := range all {
			all[i].revealed = true
		}
	}
	for _, h := range m.counters.histograms {
		h.revealed = true
	}
}

// replay applies one frame.
func (m *Meter) replay(frame *meterv1.Frame, edges map[uint64]*edge, now time.Time) {
	for _, saved := range frame.Edges {
		if n := saved.Names; n != nil {
			edges[saved.Id] = m.edges.edge(Labels{n.Caller, n.Service, n.Port, n.Grant, saved.ByCaller, saved.Tcp})
		}
		e := edges[saved.Id]
		if e == nil {
			continue
		}
		e.history = append(e.history, saved.Records...)
		m.historyBytes += len(saved.Records)
		if !frame.Snapshot {
			results := make([]resultCount, len(saved.Requests))
			for i, r := range saved.Requests {
				results[i] = restoreCount(r)
			}
			m.counters.add(e.Labels, saved.Records, results, time.UnixMilli(frame.Time))
		}
	}
	for _, saved := range frame.Counters {
		g := restoreGroup(saved.Names)
		m.counters.counters[g] = append(m.counters.counters[g], counter{life{changed: time.UnixMilli(saved.Changed)}, saved.Family, restoreCount(saved.Count)})
	}
	for _, saved := range frame.Histograms {
		h := &histogram{life: life{changed: time.UnixMilli(saved.Changed)}}
		copy(h.values[:], saved.Values)
		m.counters.histograms[restoreGroup(saved.Names)] = h
	}
	for _, saved := range frame.Senders {
		s := m.senders.sender(saved.Instance, time.UnixMilli(cmp.Or(saved.Seen, frame.Time)))
		for i := range min(len(saved.Epochs), len(saved.Sequences)) {
			s.set(mark{saved.Epochs[i], saved.Sequences[i]}, now) // a proxy could not retry while the server was down
		}
	}
	for _, saved := range frame.Gaps {
		m.gaps.add(gapKey{saved.Cause, saved.Workload}, period{time.UnixMilli(saved.From), time.UnixMilli(saved.Until)})
	}
}

func restoreGroup(n *meterv1.Names) group {
	return group{n.GetCaller(), n.GetService(), n.GetPort(), n.GetGrant()}
}

func restoreCount(c *meterv1.Count) resultCount {
	return resultCount{result{trafficstats.Outcome(c.GetOutcome()), int16(c.GetCode()), int16(c.GetGrpcStatus())}, c.GetValue()}
}
