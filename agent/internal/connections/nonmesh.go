package connections

import (
	"context"
	"log/slog"
	"math"
	"net/netip"
	"sync"
	"time"

	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/xds"
)

// nonMeshGrace is how long a new non-mesh connection is exempt from checks. Envoy may use an Exception
// shortly before the agent learns that Envoy has accepted it.
const nonMeshGrace = time.Second

// lostException reports whether a connection comes from a non-mesh caller and is no longer allowed.
func (t *inboundTracker) lostException(at ends, c connection) bool {
	now := t.now()
	return c.caller == "" && now.Sub(c.started) > nonMeshGrace && t.revoked(c.port, at.peer.Addr(), now)
}

// exceptionReader decides whether the TCP connections of non-mesh callers may stay open. It reads the Exceptions from
// the configuration that Envoy has accepted, so it also works without a server. It is not safe for concurrent use.
type exceptionReader struct {
	workload string
	resource func(typeURL, name string) *discoveryv3.Resource
	log      *slog.Logger

	byPort map[string]decodedMarks
}

// decodedMarks is one version of a port's xds.MarksName resource.
type decodedMarks struct {
	version string
	marks   *xds.Marks
}

// revoked reports whether an address has lost its access to a port. If the agent does not have the port's resource,
// the last version that it read applies. A resource that cannot be decoded allows no address.
func (r *exceptionReader) revoked(port string, address netip.Addr, now time.Time) bool {
	known := r.byPort[port]
	if res := r.resource(xds.ExtensionType, xds.MarksName(r.workload, port)); res != nil && res.Version != known.version {
		marks, err := xds.ReadMarks(res.Resource)
		if err != nil {
			r.log.Warn("cannot read the Exceptions of a port, so its connections from outside the mesh are terminated", "port", port, "error", err)
			marks = &xds.Marks{}
		}
		known = decodedMarks{res.Version, marks}
		r.byPort[port] = known
	}
	return known.marks != nil && !known.marks.Keeps(address, now)
}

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
