package agent

import (
	"context"
	"math"
	"net/netip"
	"sync"
	"time"

	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/xds"
)

// These constants limit each report of refused callers, so that a scanner cannot flood the servers or hide other
// callers. A caller that does not fit into a report is reported when it tries again.
const (
	maxRefused           = 32 // entries per report
	maxRefusedPerAddress = 4
)

// refusedCallers counts the connections that Envoy has refused because their caller is outside the mesh, and reports
// the counts to the servers about once per reportInterval.
type refusedCallers struct {
	pending chan struct{} // signaled when a connection is counted

	mu         sync.Mutex // guards the following fields
	counts     map[xds.Refused]uint32
	perAddress map[netip.Addr]int // number of entries in counts
}

func newRefusedCallers() *refusedCallers {
	return &refusedCallers{pending: make(chan struct{}, 1), counts: map[xds.Refused]uint32{}, perAddress: map[netip.Addr]int{}}
}

// record counts an entry of Envoy's access log, and reports whether the entry describes a refused connection.
func (c *refusedCallers) record(e *accesslogdatav3.TCPAccessLogEntry) bool {
	r, count := xds.ReadRefused(e)
	if count == 0 {
		return false
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.counts[r] == 0 {
		if len(c.counts) >= maxRefused || c.perAddress[r.Address] >= maxRefusedPerAddress {
			return true
		}
		c.perAddress[r.Address]++
	}
	c.counts[r] += min(count, math.MaxUint32-c.counts[r])
	wait.Wake(c.pending)
	return true
}

// take returns the entries of the next report and resets the counts.
func (c *refusedCallers) take() []*accesslogdatav3.TCPAccessLogEntry {
	c.mu.Lock()
	defer c.mu.Unlock()
	var entries []*accesslogdatav3.TCPAccessLogEntry
	for r, count := range c.counts {
		entries = append(entries, r.Entry(count))
	}
	clear(c.counts)
	clear(c.perAddress)
	return entries
}

// report sends reports until ctx is canceled.
func (c *refusedCallers) report(ctx context.Context, send sender) error {
	return reportCounts(ctx, c.pending, nil, c.take, send, countAgain(c.record))
}

// A sender delivers access log entries to a server.
type sender = func(context.Context, []*accesslogdatav3.TCPAccessLogEntry) error

// A requeuer takes back the entries of a failed report. The pause is the longest delay before the next report.
type requeuer func(entries []*accesslogdatav3.TCPAccessLogEntry, err error, pause time.Duration)

// countAgain returns a requeuer that passes each entry to a counter's record method.
func countAgain(record func(*accesslogdatav3.TCPAccessLogEntry) bool) requeuer {
	return func(entries []*accesslogdatav3.TCPAccessLogEntry, _ error, _ time.Duration) {
		for _, e := range entries {
			record(e)
		}
	}
}

// reportCounts sends the entries that take returns, shortly after each signal or tick, until ctx is canceled. The delay
// grows while reports fail.
func reportCounts(
	ctx context.Context, pending <-chan struct{}, tick <-chan time.Time,
	take func() []*accesslogdatav3.TCPAccessLogEntry, send sender, requeue requeuer,
) error {
	backoff := wait.Backoff{First: reportInterval, Max: maxReportInterval}
	for pause := backoff.Next(); ; {
		select {
		case <-pending:
		case <-tick:
		case <-ctx.Done():
			return ctx.Err()
		}
		if err := wait.Sleep(ctx, wait.Jitter(pause, 0.5)); err != nil {
			return err
		}
		if entries := take(); len(entries) > 0 {
			if err := send(ctx, entries); err != nil {
				pause = backoff.Next()
				requeue(entries, err, pause)
				continue
			}
		}
		backoff.Reset()
		pause = backoff.Next()
	}
}
