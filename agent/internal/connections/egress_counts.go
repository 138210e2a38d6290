package connections

import (
	"cmp"
	"context"
	"iter"
	"maps"
	"net/netip"
	"sync"
	"time"

	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/agent/intercept"
	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/xds"
)

// routineInterval is how long the agent collects the forwarded calls to destinations that it has already reported.
// Each report needs a connection to a server, and many workloads call other destinations all the time.
const routineInterval = 30 * time.Second

// unproxiedInterval is how often the agent lists the traffic that Envoy does not see.
const unproxiedInterval = 2 * time.Second

// Lookups describes the DNS responses that the applications have received.
type Lookups interface {
	// NameAt returns the name that had last resolved to an address at the given time, or "".
	NameAt(netip.Addr, time.Time) string
	// Lacks reports whether lookups are visible, but none has resolved the name to the address.
	Lacks(name string, address netip.Addr) bool
}

// egressCounts counts the calls that leave the mesh or try to, and reports the counts to the servers. Denied calls and
// new destinations are reported within about one reportInterval.
type egressCounts struct {
	nameOf func(netip.Addr) string // returns the name that an application resolved to the address, or ""
	urgent chan struct{}           // signaled when a denied call or a new destination is counted

	lookups     Lookups                               // may be nil
	choseSource func(netip.Addr, netip.AddrPort) bool // see Options.ChoseSource

	mu       sync.Mutex // guards the following fields
	counts   xds.OutgoingCounts
	reported map[xds.Outgoing]bool // the calls that have been reported lately
	// sentFirst holds who has sent first on the latest connection to each destination. Envoy cannot know that yet when it
	// reports a new connection. The keys have neither SentFirst nor StillOpen.
	sentFirst map[xds.Outgoing]string
}

// maxReported limits egressCounts.reported and egressCounts.sentFirst.
const maxReported = 4096

func newEgressCounts(nameOf func(netip.Addr) string) *egressCounts {
	return &egressCounts{nameOf: nameOf, urgent: make(chan struct{}, 1), reported: map[xds.Outgoing]bool{}, sentFirst: map[xds.Outgoing]string{}}
}

// record counts an entry of Envoy's access log, and reports whether the entry belongs to xds.EgressLog.
func (c *egressCounts) record(e *accesslogdatav3.TCPAccessLogEntry) bool {
	o, count := xds.ReadOutgoing(e.GetCommonProperties())
	if o.Verdict == xds.VerdictPassed && c.choseSource != nil {
		source, _ := envoyproc.AddrPort(e.GetCommonProperties().GetDownstreamRemoteAddress()) // missing if a report is counted again
		o.ChosenSource = o.ChosenSource || c.choseSource(source.Addr(), netip.AddrPortFrom(o.Address, o.Port))
	}
	if count > 0 {
		c.add(c.named(o, e.GetCommonProperties().GetStartTime()), count)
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
			c.add(c.named(o, nil), 1)
		}
	}
}

// named compares a call with the application's lookups. The start is nil unless Envoy has logged the call.
func (c *egressCounts) named(o xds.Outgoing, start *timestamppb.Timestamp) xds.Outgoing {
	switch logged := c.lookups != nil && start != nil; {
	case o.Service != "":
	case o.Host != "":
		o.Unresolved = o.Unresolved || logged && o.Verdict == xds.VerdictPassed && c.lookups.Lacks(o.Host, o.Address)
		if logged && o.Unresolved && o.Method != "" { // the application may have dialed another name, such as its forward proxy
			if dialed := xds.ParseDialed(c.lookups.NameAt(o.Address, start.AsTime())).Host; dialed != "" {
				o.Host, o.Unresolved, o.OtherHost = dialed, false, true
			}
		}
	case o.Protocol == xds.DialedTLS, o.Method != "" && !o.OtherHost: // a client that sends no name has dialed the address itself
	case logged:
		o.Host = xds.ParseDialed(c.lookups.NameAt(o.Address, start.AsTime())).Host
	default:
		o.Host = xds.ParseDialed(c.nameOf(o.Address)).Host
	}
	return o
}

// learnSender remembers who has sent first, and reports whether that is news. The caller must hold c.mu.
func (c *egressCounts) learnSender(o xds.Outgoing) bool {
	who := o.SentFirst
	if o.SentFirst, o.StillOpen, o.Ended = "", false, false; who == "" || c.sentFirst[o] == who {
		return false
	}
	if len(c.sentFirst) >= maxReported {
		clear(c.sentFirst)
	}
	c.sentFirst[o] = who
	return true
}

func (c *egressCounts) add(o xds.Outgoing, count uint32) {
	if o.Host != "" && o.Protocol != xds.DialedUDP && !o.Address.IsLinkLocalUnicast() {
		// The addresses of a name would otherwise have separate entries. The address of a metadata service is kept, so
		// that the service is not suggested under its name.
		o.Address = netip.Addr{}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if news := c.learnSender(o); o.Ended {
		if !news {
			return
		}
		o.Ended, o.StillOpen = false, true // the call itself may have been reported already
	}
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
		c.reported[o] = true
		o.SentFirst = cmp.Or(o.SentFirst, c.sentFirst[o])
		entries = append(entries, o.Entry(count))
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
