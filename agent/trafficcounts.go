package agent

import (
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"time"

	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
	"github.com/ztmesh/ztmesh/agent/internal/reporting"
	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
)

// These constants limit how long a stopping agent waits for Envoy to send its last counts, for those counts to arrive,
// and for a server to accept them. Each step normally takes milliseconds, and up to a second if Envoy is retrying counts.
const (
	lastFlushTimeout  = 5 * time.Second
	lastCountsTimeout = 2 * time.Second
	lastReportTimeout = 3 * time.Second
)

// prepareReports creates the parts that pass Envoy's traffic counts to the servers.
func (a *Agent) prepareReports() {
	if a.cfg.Envoy.Adopt {
		a.savedCounts = datadir.NewCheckpoint(a.dir.CountsFile(), a.countsState)
	}
	a.reporter = reporting.New(reporting.Config{Servers: a.reportServers, Connect: a.connect, Checkpoint: a.savedCounts.Save, Logger: a.log, Now: a.now})
	a.receiver, a.longConnections = reporting.NewReceiver(a.count), trafficstats.NewLongConnections(a.now())
}

// savedCounts is what the agent that adopts Envoy needs in order to report each count once.
type savedCounts struct {
	Unreported json.RawMessage          `json:"unreported,omitempty"`
	Flushes    []uint64                 `json:"flushes"`
	Totals     trafficstats.SavedTotals `json:"totals"`
}

// countsState returns the current savedCounts. It reads the totals last, so that bytes that are logged meanwhile
// cannot be counted twice.
func (a *Agent) countsState() any {
	var state savedCounts
	a.receiver.WithSeen(func(seen []uint64) {
		state.Flushes = seen
		state.Unreported, _ = a.reporter.Snapshot() // the messages can always be encoded
	})
	state.Totals = a.longConnections.Save()
	return state
}

// count adds Envoy's counts to the next report and to the instance's metrics.
func (a *Agent) count(f trafficstats.Flush) {
	a.unanswered.Correct(&f, a.now())
	a.reporter.Add(f)
	a.traffic.Add(f.Samples)
	a.health.Record(f)
	a.secrets.credentials.Count(f.Samples)
	a.savedCounts.Changed()
}

// bytesCounter returns a function that counts the bytes in an entry of xds.BytesLog, and reports whether the entry
// belongs to that log.
func (a *Agent) bytesCounter() func(*accesslogdatav3.TCPAccessLogEntry) bool {
	return func(entry *accesslogdatav3.TCPAccessLogEntry) bool {
		f, ok := a.longConnections.Read(entry, a.now())
		if len(f.Samples) > 0 {
			a.count(f)
		}
		return ok
	}
}

// flushLastCounts makes an Envoy that the agent is about to stop send its remaining counts.
func (a *Agent) flushLastCounts(ctx context.Context) {
	if a.supervisor == nil {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, lastFlushTimeout)
	defer cancel()
	if err := a.eachEnvoy(func(envoy *envoyproc.Admin) error { return envoy.Flush(ctx) }); err != nil {
		a.log.Debug("Envoy did not send its last traffic counts", "error", err)
	}
}

// sendLastReports sends the remaining counts of a stopping agent. An Envoy that the agent runs must have exited.
func (a *Agent) sendLastReports(ctx context.Context) {
	if a.supervisor != nil {
		draining, cancel := context.WithTimeout(ctx, lastCountsTimeout)
		defer cancel()
		a.receiver.Drain(draining)
	}
	timeout := lastReportTimeout
	if a.cfg.DeregisterOnExit { // the counts cannot be saved, and the agent must wait for a server anyway
		timeout = deregisterTimeout
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	a.reporter.Flush(ctx)
}

// saveReports stores the counts that no server has acknowledged, for the agent's next run.
func (a *Agent) saveReports() {
	a.receiver.Close()
	a.savedCounts.Save()
	saved, err := a.reporter.Save()
	if err == nil && saved != nil {
		err = privatefile.Write(a.dir.UnreportedFile(), saved)
	}
	if err != nil {
		a.log.Warn("traffic counts are lost, because they could be neither reported nor saved", "error", err)
	}
}

// restoreReports queues the counts that the agent's previous run has saved. It removes the file first, because the next
// run must not send the counts again.
func (a *Agent) restoreReports() {
	defer a.savedCounts.Save()
	var state savedCounts
	if a.adopted && a.savedCounts.Load(&state) {
		a.receiver.Restore(state.Flushes)
		a.longConnections.Restore(state.Totals, a.now())
	}
	saved, err := privatefile.Read(a.dir.UnreportedFile())
	if errors.Is(err, fs.ErrNotExist) { // the previous agent has reported everything, or has crashed
		saved, err = state.Unreported, nil
	} else {
		err = errors.Join(err, os.Remove(a.dir.UnreportedFile()))
	}
	if err == nil && saved != nil {
		err = a.reporter.Restore(saved)
	}
	if err != nil {
		a.log.Warn("the saved traffic counts of the previous run are not reported", "error", err)
	}
}
