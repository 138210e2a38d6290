package connections

import (
	"context"
	"iter"
	"maps"
	"net/netip"
	"sync"
	"time"

	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"

	"github.com/ztmesh/ztmesh/agent/intercept"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/xds"
)

// routineInterval is how long the agent collects the forwarded calls to destinations that it has already reported.
// Each report needs a connection to a server, and many workloads call other destinations all the time.
const routineInterval = 30 * time.Second

// unproxiedInterval is how often the agent lists the traffic that Envoy does not see.
const unproxiedInterval = 2 * time.Second

// egressCounts counts the calls that leave the mesh or try to, and reports the counts to the servers. Denied calls and
// new destinations are reported within about one reportInterval.
type egressCounts struct {
	nameOf func(netip.Addr) string // returns the name that an application resolved to the address, or ""
	urgent chan struct{}           // signaled when a denied call or a new destination is counted

	mu       sync.Mutex // guards the following fields
	counts   xds.OutgoingCounts
	reported map[xds.Outgoing]bool // the calls that have been reported lately
}

// maxReported limits egressCounts.reported.
const maxReported = 4096

func newEgressCounts(nameOf func(netip.Addr) string) *egressCounts {
	return &egressCounts{nameOf: nameOf, urgent: make(chan struct{}, 1), reported: map[xds.Outgoing]bool{}}
}

// record counts an entry of Envoy's access log, and reports whether the entry belongs to xds.EgressLog.
func (c *egressCounts) record(e *accesslogdatav3.TCPAccessLogEntry) bool {
	o, count := xds.ReadOutgoing(e.GetCommonProperties())
	if count > 0 {
		c.add(o, count)
	}
	return count > 0
}

// watchUnproxied counts the traffic that Envoy does not see, until ctx is canceled. The rules list a destination for a
// while and do not count packets, so a destination counts at most once in each intercept.RefusedTime.
func (c *egressCounts) watchUnproxied(ctx context.Context, list func() []xds.Outgoing) error {
	counted := map[xds.Outgoing]time.Time{}
	for wait.Sleep(ctx, unproxiedInterval) == nil {
		var fresh []xds.Outgoing
		for _, o := range list() {
			if at, known := counted[o]; !known || time.Since(at) > intercept.RefusedTime {
				counted[o], fresh = time.Now(), append(fresh, o)
			}
		}
		c.addUnproxied(fresh...)
		maps.DeleteFunc(counted, func(_ xds.Outgoing, at time.Time) bool { return time.Since(at) > 2*intercept.RefusedTime })
	}
	return ctx.Err()
}

// addUnproxied counts UDP packets and failed connects. It omits a connect if Envoy has reported the same port of the server,
// perhaps at another address, because Envoy also knows the protocol.
func (c *egressCounts) addUnproxied(all ...xds.Outgoing) {
	if len(all) == 0 {
		return
	}
	servers := map[xds.Outgoing]bool{}
	c.mu.Lock()
	for _, calls := range []iter.Seq[xds.Outgoing]{maps.Keys(c.reported), maps.Keys(c.counts.All())} {
		for o := range calls {
			if o.Protocol == xds.DialedTLS || o.Protocol == xds.DialedHTTP {
				servers[xds.Outgoing{Host: o.Host, Address: o.Address, Port: o.Port}] = true
			}
		}
	}
	c.mu.Unlock()
	for _, o := range all {
		known := servers[xds.Outgoing{Host: xds.ParseDialed(c.nameOf(o.Address)).Host, Port: o.Port}] || servers[xds.Outgoing{Address: o.Address, Port: o.Port}]
		if o.Protocol == xds.DialedUDP || !known {
			c.add(o, 1)
		}
	}
}

func (c *egressCounts) add(o xds.Outgoing, count uint32) {
	// A client whose TLS handshake or request has no name has dialed the address itself.
	if o.Host == "" && o.Service == "" && o.Protocol != xds.DialedTLS && o.Method == "" {
		o.Host = xds.ParseDialed(c.nameOf(o.Address)).Host
	}
	if o.Host != "" && o.Protocol != xds.DialedUDP && !o.Address.IsLinkLocalUnicast() {
		// The addresses of a name would otherwise have separate entries. The address of a metadata service is kept, so
		// that the service is not suggested under its name.
		o.Address = netip.Addr{}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.counts.Add(o, count) && !(o.Forwarded() && c.reported[o]) {
		wait.Wake(c.urgent)
	}
}

// take returns the entries of the next report and resets the counts.
func (c *egressCounts) take() (entries []*accesslogdatav3.TCPAccessLogEntry) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.reported) >= maxReported {
		clear(c.reported)
	}
	for o, count := range c.counts.All() {
		entries, c.reported[o] = append(entries, o.Entry(count)), true
	}
	c.counts = xds.OutgoingCounts{}
	return entries
}

// report sends reports until ctx is canceled.
func (c *egressCounts) report(ctx context.Context, send Sender) error {
	routine := time.NewTicker(routineInterval)
	defer routine.Stop()
	return reportCounts(ctx, c.urgent, routine.C, c.take, send, countAgain(c.record))
}
