package main

import (
	"fmt"
	"io"
	"math"
	"slices"
	"time"
)

// A goal is the target for one measured figure. Missing a goal is not an error.
type goal struct {
	name       string
	experiment string
	unit       string
	limit      float64
	value      figure
}

// A figure computes a value from the control plane's row of an experiment, and from the other rows of the report. It returns
// false if the report lacks a row that it needs, and NaN if the experiment did not create the situation that the goal is about.
type figure func(mesh *row, r *report) (float64, bool)

func milliseconds(d time.Duration) float64 { return float64(d) / float64(time.Millisecond) }

// ofMesh returns a figure that needs only the control plane's row.
func ofMesh(read func(*row) float64) figure {
	return func(mesh *row, _ *report) (float64, bool) { return read(mesh), true }
}

// versusFloor returns a figure that compares the control plane with the floor baseline.
func versusFloor(read func(mesh, floor *row) float64) figure {
	return func(mesh *row, r *report) (float64, bool) {
		floor := r.find(kindFloor, mesh.Experiment)
		if floor == nil || floor.Last == 0 && floor.Over == 0 {
			return 0, false
		}
		return read(mesh, floor), true
	}
}

// overBefore returns a figure that divides the median of a quantity by that of the version that --before names.
func overBefore(q quantity) figure {
	return func(mesh *row, r *report) (float64, bool) {
		before := r.find(kindBefore, mesh.Experiment)
		if before == nil {
			return 0, false
		}
		return float64(mesh.median(q)) / float64(before.median(q)), true
	}
}

func overFloor(mesh, floor *row) float64 { return float64(mesh.Last) / float64(floor.Last) }

// The goals function returns the performance targets for a benchmark workload. Targets that compare the
// control plane with the "floor" baseline (a bare gRPC server) apply only to plaintext runs, because that
// baseline does not use TLS.
func goals(load workload, plain bool) []goal {
	coldLimit, propagated, floors := 1.5, 20.0, 2.0
	if !plain {
		coldLimit = 4
	}
	if load.services >= 1000 {
		coldLimit, floors = 2, 2.5
	}
	if load.total() >= 5000 {
		propagated = 50
	}
	all := []goal{
		{"grant-p99", grant, "ms", propagated, ofMesh(func(m *row) float64 { return milliseconds(m.P99) })},
		{"grant-cpu", grant, "ms", 10, ofMesh(func(m *row) float64 { return milliseconds(m.CPU) })},
		{"grant-wasted", grant, "pushes", 0, ofMesh(func(m *row) float64 { return float64(m.Wasted) })},
		{"endpoint-p99", endpoint, "ms", 20, ofMesh(func(m *row) float64 { return milliseconds(m.P99) })},
		// The limit of 0.5% of two CPUs is equivalent to about 3 ms of CPU time per certificate renewal.
		{"renew-share", renew, "%", 0.5, ofMesh(func(m *row) float64 { return 100 * renewalShare(m) })},
		{"reconnect", reconnect, "s", 30, ofMesh(func(m *row) float64 { return m.Last.Seconds() })},
		{"reconnect-rss", reconnect, "MiB", 2048, ofMesh(func(m *row) float64 { return float64(m.RSSPerProxy*int64(load.total())) / (1 << 20) })},
	}
	if load.total() <= 1000 {
		all = append(all, goal{"cold", cold, "s", coldLimit, ofMesh(func(m *row) float64 { return m.Last.Seconds() })})
	}
	if load.kind != bare && load.proxies == 1 { // the ratios are goals relative to commit 624cc9fd
		all = append(all,
			goal{"cold-cpu-over-before", cold, "x", 0.25, overBefore(serverCPU)},
			goal{"cold-peak-over-before", cold, "x", 0.667, overBefore(peakMemory)},
			goal{"cold-bytes-per-proxy", cold, "kB", 24, ofMesh(func(m *row) float64 { return float64(m.Bytes) / float64(m.Reached) / 1000 })},
		)
	}
	if plain {
		all = append(all,
			goal{"cold-over-floor", cold, "x", floors, versusFloor(overFloor)},
			goal{"wide-over-floor", wide, "x", floors, versusFloor(overFloor)},
			goal{"rss-beyond-floor", cold, "KiB", 40, versusFloor(func(m, f *row) float64 { return float64(m.RSSPerProxy-f.RSSPerProxy) / 1024 })},
			goal{"idle-beyond-floor", idle, "%", 0.5, versusFloor(func(m, f *row) float64 {
				return 100 * (m.CPU.Seconds()/m.Over.Seconds() - f.CPU.Seconds()/f.Over.Seconds())
			})},
		)
	}
	return all
}

// goals returns the performance targets for a run with churn. The receiver may be nil.
func (c *churnReport) goals() []goal {
	if c == nil {
		return nil
	}
	p99 := ofMesh(func(m *row) float64 { return milliseconds(m.P99) })
	return []goal{
		{"all-configured", cold, "s", 30, ofMesh(func(m *row) float64 { return m.Last.Seconds() })},
		{"churn-shortfall", churn, "%", 5, ofMesh(func(*row) float64 { return max(0, 100-100*c.Achieved/float64(c.Requested)) })},
		{"churn-failed-changes", churn, "changes", 0, ofMesh(func(*row) float64 { return float64(c.FailedChanges) })},
		{"churn-failed-connections", churn, "connections", 0, ofMesh(func(*row) float64 { return float64(c.FailedConnections) })},
		{"churn-rss", churn, "MiB", 2048, ofMesh(func(*row) float64 { return float64(c.RSSPerServer >> 20) })},
		{"churn-grant-p99", churnGrant, "ms", 1000, p99},
		{"churn-endpoint-p99", churnEndpoint, "ms", 1000, p99},
	}
}

// openGoals returns the performance targets for an open mesh. They are meant for up to 2,000 workloads. A Block's time
// counts only if at least half of the proxies were waiting for the other update in every round.
func openGoals(load workload) []goal {
	all := []goal{
		{"instance-bytes", newInstance, "MB", 0.4 * float64(load.total()) / 500, ofMesh(func(m *row) float64 { return float64(m.median(sentBytes)) / 1e6 })},
		{"workload-cpu", newWorkload, "s", 5, ofMesh(func(m *row) float64 { return time.Duration(m.median(serverCPU)).Seconds() })},
	}
	for _, block := range []string{earlyBlock, lateBlock} {
		slowest := func(m *row, r *report) (float64, bool) {
			w := r.find(kindMesh, block) // lacks a round that has failed
			if w == nil || w.Rounds != m.Rounds || slices.ContainsFunc(w.rounds, func(m measure) bool { return 2*m.Pending < load.total() }) {
				return math.NaN(), true
			}
			return slices.Max(m.lasts).Seconds(), true
		}
		all = append(all, goal{block + "-acked", block, "s", 2, slowest},
			goal{block + blockCut, block + blockCut, "s", 2, slowest}, goal{block + blockLogout, block + blockLogout, "s", 2, slowest})
	}
	for _, experiment := range openExperiments {
		all = append(all, goal{experiment + "-ping-delay", experiment, "s", relayPingTimeout.Seconds(), ofMesh(func(m *row) float64 { return m.PingDelay.Seconds() })})
	}
	return all
}

// renewalShare returns the CPU cost of certificate renewals for 10,000 agents, as a fraction of two CPUs. The
// calculation assumes that certificates are valid for 2 hours and that agents renew them after 45% of that
// lifetime, which is the average of identity.RenewAt.
func renewalShare(m *row) float64 {
	const agents, every, processors = 10_000, 0.45 * 2 * 3600, 2
	return m.CPU.Seconds() / float64(m.Reached) * agents / every / processors
}

// figures prints one line for each goal.
func (r *report) figures(load workload, out io.Writer) error {
	with := "mtls"
	if r.Plaintext {
		with = "plain"
	}
	if load.kind != bare {
		with = load.kind.String() + "-" + with
	}
	mesh, all := "fleet", append(goals(load, r.Plaintext), r.Churn.goals()...)
	if load.open {
		mesh, all = "open", openGoals(load)
	}
	for _, g := range all {
		m := r.find(kindMesh, g.experiment)
		if m == nil {
			continue
		}
		v, ok := g.value(m, r)
		if !ok {
			continue
		}
		value, verdict := fmt.Sprintf("%.3g", v), "met"
		if math.IsNaN(v) {
			value, verdict = "-", "not measured"
		} else if v > g.limit {
			verdict = "short"
		}
		name := fmt.Sprintf("%s-%dx%d-%s-%s", mesh, load.services, load.proxies, with, g.name)
		if _, err := fmt.Fprintf(out, "figure %s %s %s goal <= %g %s\n", name, value, g.unit, g.limit, verdict); err != nil {
			return err
		}
	}
	return nil
}
