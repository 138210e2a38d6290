package agent

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"time"

	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"

	"github.com/ztmesh/ztmesh/agent/internal/reporting"
	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
)

// These constants limit how long a stopping agent waits for Envoy to send its last counts, for those counts to arrive,
// and for a server to accept them. Each step normally takes milliseconds.
const (
	lastFlushTimeout  = 5 * time.Second
	lastCountsTimeout = 2 * time.Second
	lastReportTimeout = 3 * time.Second
)

// prepareReports creates the parts that pass Envoy's traffic counts to the servers.
func (a *Agent) prepareReports() {
	a.reporter = reporting.New(reporting.Config{Servers: a.reportServers, Connect: a.connect, Logger: a.log, Now: a.now})
	a.receiver = reporting.NewReceiver(a.count)
}

// count adds Envoy's counts to the next report and to the instance's metrics.
func (a *Agent) count(f trafficstats.Flush) {
	a.reporter.Add(f)
	a.traffic.Add(f.Samples)
}

// bytesCounter returns a function that counts the bytes in an entry of xds.BytesLog, and reports whether the entry
// belongs to that log.
func (a *Agent) bytesCounter() func(*accesslogdatav3.TCPAccessLogEntry) bool {
	connections := trafficstats.NewLongConnections(a.now())
	return func(entry *accesslogdatav3.TCPAccessLogEntry) bool {
		f, ok := connections.Read(entry, a.now())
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
	if err := a.envoy.Flush(ctx); err != nil {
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
	saved, err := privatefile.Read(a.dir.UnreportedFile())
	if errors.Is(err, fs.ErrNotExist) {
		return
	}
	if err = errors.Join(err, os.Remove(a.dir.UnreportedFile())); err == nil {
		err = a.reporter.Restore(saved)
	}
	if err != nil {
		a.log.Warn("the saved traffic counts of the previous run are not reported", "error", err)
	}
}
