package decisions

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	"google.golang.org/protobuf/types/known/timestamppb"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// These constants limit the number of plaintext callers held in memory, in total and per port. If a port is
// at its limit, a new caller causes the port's oldest callers to be evicted. If the total limit has been
// reached, a new caller is recorded only if another namespace holds far more callers.
const (
	MaxPlaintextCallers        = 1 << 16
	MaxPlaintextCallersPerPort = 512
)

// isPlaintextCall reports whether an entry comes from the access log for plaintext calls (xds.PlaintextLog).
func isPlaintextCall(common *accesslogv3.AccessLogCommon) bool {
	if !xds.LoggedWithoutTLS(common) || common.GetConnectionTerminationDetails() != "" {
		return false
	}
	switch common.GetAccessLogType() {
	case accesslogv3.AccessLogType_DownstreamEnd, accesslogv3.AccessLogType_DownstreamPeriodic,
		accesslogv3.AccessLogType_TcpUpstreamConnected, accesslogv3.AccessLogType_TcpPeriodic:
		return true
	}
	return false
}

// recordPlaintext counts a call without TLS.
func (r *Receiver) recordPlaintext(who Reporter, common *accesslogv3.AccessLogCommon) {
	service, port, ok := r.cfg.ServiceFor(who.Workload, common.GetDownstreamLocalAddress().GetSocketAddress().GetPortValue(), "")
	address := truncate(common.GetDownstreamDirectRemoteAddress().GetSocketAddress().GetAddress(), MaxText)
	if !ok || service != who.Workload || address == "" {
		return
	}
	var calls uint64 // a report about an open stream only keeps its caller in the list
	if common.GetAccessLogType() != accesslogv3.AccessLogType_DownstreamPeriodic {
		calls = 1
	}
	r.plaintextCalls.WithLabelValues(service, port).Add(float64(calls))
	r.plaintext.add(plaintextPort{service, port}, address, calls, r.cfg.Now())
	r.plaintext.addDialed(plaintextPort{service, port}, address, common.GetDownstreamLocalAddress().GetSocketAddress().GetAddress())
}

// Plaintext returns the callers that have connected without TLS since the given time. It also returns the
// number of call reports that were discarded.
func (r *Receiver) Plaintext(since time.Time) ([]*ztv1.PlaintextCalls, uint64) {
	return r.plaintext.list(since)
}

// Started returns the time before which reports may be missing, because this Receiver was not collecting them yet or
// another server has left with them. It returns the zero time if this server was added and has seen no server leave.
func (r *Receiver) Started() (since time.Time) {
	if r.cfg.LastRemoval != nil {
		since = r.cfg.LastRemoval()
	}
	if !r.cfg.Added && r.started.After(since) {
		return r.started
	}
	return since
}

type plaintextPort struct{ workload, port string }

// maxDialed limits the dialed addresses that are kept for a caller.
const maxDialed = 8

type plaintextCaller struct {
	counter
	dialed []string // most recent first; replaced instead of modified
}

// plaintextCallers holds the plaintext callers that proxies have reported to this server.
type plaintextCallers struct {
	mu      sync.Mutex                                    // guards the fields below
	byPort  map[plaintextPort]map[string]*plaintextCaller // the inner map is keyed by caller address
	total   int
	usage   usage
	dropped uint64
}

func (c *plaintextCallers) add(port plaintextPort, address string, calls uint64, now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	callers := c.byPort[port]
	if callers == nil {
		callers = map[string]*plaintextCaller{}
		c.byPort[port] = callers
	}
	n := callers[address]
	if n == nil {
		if len(callers) >= MaxPlaintextCallersPerPort {
			c.dropOldest(port)
		} else if c.total >= MaxPlaintextCallers && !c.makeRoom(port.workload) {
			c.dropped++
			return
		}
		n = &plaintextCaller{counter: counter{first: now}}
		callers[address] = n
		c.total++
		c.usage.add(port.workload, 1)
	}
	n.count += calls
	n.last = now
}

// addDialed records the address that a known caller has dialed.
func (c *plaintextCallers) addDialed(port plaintextPort, address, dialed string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	a, err := netip.ParseAddr(dialed)
	if n := c.byPort[port][address]; n != nil && err == nil && !a.IsLoopback() && !a.IsUnspecified() {
		n.dialed = joinDialed([]string{a.Unmap().WithZone("").String()}, n.dialed)
	}
}

// joinDialed returns the first maxDialed distinct addresses of two lists.
func joinDialed(newer, older []string) (out []string) {
	for _, a := range slices.Concat(newer, older) {
		if len(out) < maxDialed && !slices.Contains(out, a) {
			out = append(out, a)
		}
	}
	return out
}

// makeRoom drops the older callers of a namespace that crowds out a workload. It returns false if there is no
// such namespace. c.mu must be held.
func (c *plaintextCallers) makeRoom(workload string) bool {
	namespace, ok := c.usage.crowdsOut(workload)
	if !ok {
		return false
	}
	for port := range c.byPort {
		if namespaceOf(port.workload) == namespace {
			c.dropOldest(port)
		}
	}
	return true
}

// dropOldest drops the older half of a port's callers. Because it drops so many at once, it rarely needs to
// run, even during a flood of distinct addresses. c.mu must be held.
func (c *plaintextCallers) dropOldest(port plaintextPort) {
	callers := c.byPort[port]
	for _, a := range olderHalf(slices.Collect(maps.Keys(callers)), func(a string) time.Time { return callers[a].last }) {
		c.dropped += callers[a].count
		c.total--
		c.usage.add(port.workload, -1)
		delete(callers, a)
	}
}

func (c *plaintextCallers) list(since time.Time) (out []*ztv1.PlaintextCalls, dropped uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for at, callers := range c.byPort {
		for address, n := range callers {
			if !n.last.Before(since) {
				out = append(out, &ztv1.PlaintextCalls{Workload: at.workload, Port: at.port, Caller: &ztv1.PlaintextCaller{
					Address: address, Count: max(n.count, 1), First: timestamppb.New(n.first), Last: timestamppb.New(n.last), Dialed: n.dialed,
				}})
			}
		}
	}
	slices.SortFunc(out, comparePlaintext)
	return out, c.dropped
}

func comparePlaintext(a, b *ztv1.PlaintextCalls) int {
	return cmp.Or(cmp.Compare(a.Workload, b.Workload), cmp.Compare(a.Port, b.Port), cmp.Compare(a.GetCaller().GetAddress(), b.GetCaller().GetAddress()))
}

// MergePlaintext merges the lists of plaintext calls from several servers. It sums each caller's calls to
// each port, and sorts the result by port and address. It may modify the input messages.
func MergePlaintext(lists ...[]*ztv1.PlaintextCalls) []*ztv1.PlaintextCalls {
	return merge(lists, comparePlaintext, func(sum, c *ztv1.PlaintextCalls) {
		to, from := sum.Caller, c.GetCaller()
		to.Count += from.GetCount()
		if from.GetFirst().AsTime().Before(to.First.AsTime()) {
			to.First = from.First
		}
		if from.GetLast().AsTime().After(to.Last.AsTime()) {
			to.Last, to.Dialed = from.Last, joinDialed(from.Dialed, to.Dialed)
		} else {
			to.Dialed = joinDialed(to.Dialed, from.GetDialed())
		}
	})
}
