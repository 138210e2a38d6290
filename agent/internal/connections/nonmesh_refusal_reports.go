package connections

import (
	"context"
	"math"
	"net/netip"
	"sync"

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

// refusedCallers counts the connections that Envoy has refused because their caller is not in the mesh, and reports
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
func (c *refusedCallers) report(ctx context.Context, send Sender) error {
	return reportCounts(ctx, c.pending, nil, c.take, send, countAgain(c.record))
}
