package hostnet

import (
	"cmp"
	"context"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"golang.org/x/time/rate"

	"github.com/ztmesh/ztmesh/agent/intercept"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/xds"
)

const (
	// nextInstanceDelay is how long the check of a service waits for one instance before it also checks the next.
	nextInstanceDelay = 100 * time.Millisecond
	// maxCheckedInstances limits the check of a service. A service with more dead instances counts as reachable.
	maxCheckedInstances = 16
	// staleCheck is the age of a running check from which a SYN starts another one, because the destination may be back.
	staleCheck = 500 * time.Millisecond
	// maxHeld limits the connections that wait for one destination. Further clients retransmit their SYN.
	maxHeld = 1024
	// firstRetransmission is a little less than the time after which a client retransmits its first SYN.
	firstRetransmission = 900 * time.Millisecond
	// resumedTime is how long a resumed connection is remembered at least, unless maxResumed others follow it.
	resumedTime = 30 * time.Second
	maxResumed  = 16384
)

// connectRules is the part of intercept.ConnectChecks that acts on the result of a check.
type connectRules interface {
	Reachable(netip.AddrPort) error
	Resume(intercept.Connect) error
	Refuse(intercept.Connect) error
}

// A connectChecker makes an application's connect fail if its destination is dead. It checks a destination only when the
// application connects to it, so its cost does not depend on the number of peers.
// Pods have no checker, because holding a connection needs CAP_NET_ADMIN, which a sidecar lacks.
type connectChecker struct {
	accepted Accepted
	// alive reports whether the instance at an address may accept a connection.
	alive   func(context.Context, netip.AddrPort, xds.PeerCheck) bool
	log     *slog.Logger
	logging rate.Sometimes
	refused atomic.Uint64

	mu      sync.Mutex
	sources [2]*discoveryv3.Resource // the resources from which ports was read
	ports   map[netip.AddrPort]xds.DialedPort
	dialed  []netip.AddrPort                       // the keys of ports, sorted
	held    map[netip.AddrPort]*checkedDestination // has a key for each destination that is being checked
	last    map[string]netip.AddrPort              // the instance of each cluster that passed the last check
	// The resumed field holds the first arrival of each resumed connection, in a newer and an older generation.
	resumed [2]map[intercept.Connect]time.Time
	renewed time.Time // when the newer generation began
}

// A checkedDestination has running checks, and the connections that wait for them.
type checkedDestination struct {
	connects         []heldConnect // in the order of their arrival
	started, running int           // numbers of checks
	newest           time.Time     // when the last check began
}

type heldConnect struct {
	intercept.Connect
	arrived time.Time
	missed  int // the number of checks that began before it arrived, and therefore cannot refuse it
}

func newConnectChecker(accepted Accepted, alive func(context.Context, netip.AddrPort, xds.PeerCheck) bool, log *slog.Logger) *connectChecker {
	return &connectChecker{
		accepted: accepted, alive: alive, log: log, logging: rate.Sometimes{Interval: 10 * time.Second},
		held: map[netip.AddrPort]*checkedDestination{}, last: map[string]netip.AddrPort{},
	}
}

// destinations returns the addresses whose connections the rules must hold.
func (c *connectChecker) destinations() []netip.AddrPort {
	sources := [2]*discoveryv3.Resource{c.accepted.Resource(xds.ExtensionType, xds.PeersName), c.accepted.Resource(xds.ExtensionType, xds.DialedTargetsName)}
	c.mu.Lock()
	defer c.mu.Unlock()
	if sources != c.sources {
		c.sources, c.ports = sources, xds.ReadDialedPorts(sources[0].GetResource(), sources[1].GetResource())
		c.dialed = slices.SortedFunc(maps.Keys(c.ports), netip.AddrPort.Compare)
		clear(c.last)
	}
	return c.dialed
}

// handle starts a check of a connection's destination, unless one has just begun.
func (c *connectChecker) handle(ctx context.Context, rules connectRules, connect intercept.Connect) {
	c.mu.Lock()
	defer c.mu.Unlock()
	d := c.held[connect.Dialed]
	if d == nil {
		d = &checkedDestination{}
		c.held[connect.Dialed] = d
	}
	if connect.Held && len(d.connects) < maxHeld && !slices.ContainsFunc(d.connects, func(h heldConnect) bool { return h.Connect == connect }) {
		d.connects = append(d.connects, heldConnect{connect, time.Now(), d.started})
	}
	if time.Since(d.newest) >= staleCheck {
		c.start(ctx, rules, connect.Dialed)
	}
}

// start begins a check. The caller must hold c.mu.
func (c *connectChecker) start(ctx context.Context, rules connectRules, dialed netip.AddrPort) {
	d := c.held[dialed]
	d.started, d.running, d.newest = d.started+1, d.running+1, time.Now()
	go c.settle(ctx, rules, dialed, d.started)
}

// settle runs a destination's check with the given number. It then resumes all waiting connections, or refuses those
// that arrived before the check began.
func (c *connectChecker) settle(ctx context.Context, rules connectRules, dialed netip.AddrPort, number int) {
	reachable := c.check(ctx, dialed)
	if ctx.Err() != nil {
		return
	}
	finish := rules.Refuse
	if reachable {
		finish = rules.Resume
		c.warn(dialed, rules.Reachable(dialed))
	}
	c.mu.Lock()
	d := c.held[dialed]
	held := d.connects
	if n := slices.IndexFunc(held, func(h heldConnect) bool { return h.missed >= number }); !reachable && n >= 0 {
		held = held[:n]
	}
	d.connects, d.running = d.connects[len(held):], d.running-1
	if number == d.started {
		d.newest = time.Time{} // the next SYN needs a check of its own
	}
	if number == d.started && len(d.connects) > 0 {
		c.start(ctx, rules, dialed)
	} else if d.running == 0 {
		delete(c.held, dialed)
	}
	var pause time.Duration
	if reachable {
		pause = c.nextSYN(held)
	}
	c.mu.Unlock()
	if !reachable && len(held) > 0 {
		c.refused.Add(uint64(len(held)))
		c.logging.Do(func() {
			c.log.Info("refused a connection, because the destination is unreachable or its application is not listening", "destination", dialed)
		})
	}
	for _, connect := range held {
		c.warn(dialed, finish(connect.Connect))
	}
	// The rules' result must last until the clients' next SYN, or that SYN would be held again.
	for end := time.Now().Add(pause); time.Now().Before(end) && wait.Sleep(ctx, firstRetransmission/2) == nil; {
		c.warn(dialed, rules.Reachable(dialed))
	}
}

// nextSYN records that connections are resumed, and returns how long their
// clients may take to send their next SYN. A client can be hurried only before its first retransmission. After that, it
// doubles the pause before each SYN. The caller must hold c.mu.
func (c *connectChecker) nextSYN(held []heldConnect) (pause time.Duration) {
	if time.Since(c.renewed) > resumedTime || len(c.resumed[0]) > maxResumed {
		c.resumed, c.renewed = [2]map[intercept.Connect]time.Time{{}, c.resumed[0]}, time.Now()
	}
	for _, h := range held {
		connect, start := h.Connect, h.arrived
		first := cmp.Or(c.resumed[0][connect], c.resumed[1][connect], start)
		if c.resumed[0][connect] = first; first.Before(start) || time.Since(first) > firstRetransmission {
			pause = max(pause, time.Since(first)+3*time.Second) // the first SYN may have waited for the agent
		}
	}
	return pause
}

func (c *connectChecker) warn(dialed netip.AddrPort, err error) {
	if err != nil {
		c.logging.Do(func() {
			c.log.Warn("cannot pass the result of a check to a waiting connection", "destination", dialed, "error", err)
		})
	}
}

// check reports whether a connection to an address may succeed. It returns true whenever it cannot tell.
func (c *connectChecker) check(ctx context.Context, dialed netip.AddrPort) bool {
	c.mu.Lock()
	port := c.ports[dialed]
	last := c.last[port.Cluster]
	c.mu.Unlock()
	how, ok := readPeerCheck(c.accepted, port)
	resource := c.accepted.Resource(xds.EndpointType, port.Cluster)
	instances, complete := xds.ReadEndpoints(resource.GetResource())
	switch {
	case !ok:
		return true
	case port.Instance.IsValid(): // older servers mark proxyless instances, whose applications a check would reach, only as endpoints
		return !complete && resource != nil && !slices.Contains(instances, port.Instance) || c.alive(ctx, port.Instance, how)
	case !complete:
		return true
	}
	rand.Shuffle(len(instances), func(i, j int) { instances[i], instances[j] = instances[j], instances[i] })
	if rest := xds.WithoutStandby(resource.GetResource()); rest != nil { // standby instances are often dead, so check them last
		preferred, _ := xds.ReadEndpoints(rest)
		rand.Shuffle(len(preferred), func(i, j int) { preferred[i], preferred[j] = preferred[j], preferred[i] })
		instances = slices.Concat(preferred, slices.DeleteFunc(instances, func(at netip.AddrPort) bool { return slices.Contains(preferred, at) }))
	}
	if n := slices.Index(instances, last); n > 0 {
		instances = slices.Insert(slices.Delete(instances, n, n+1), 0, last)
	}
	found, ok := c.firstAlive(ctx, instances[:min(len(instances), maxCheckedInstances)], how)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.last[port.Cluster] = found
	return ok || len(instances) > maxCheckedInstances
}

// firstAlive returns the first of the instances that passes its check. It starts the next check when one has failed or
// is slow.
func (c *connectChecker) firstAlive(ctx context.Context, instances []netip.AddrPort, how xds.PeerCheck) (netip.AddrPort, bool) {
	results := make(chan netip.AddrPort, len(instances)) // the zero value for a dead instance
	for running := 0; running+len(instances) > 0; {
		var slow <-chan time.Time
		if len(instances) > 0 {
			go func(at netip.AddrPort) {
				if !c.alive(ctx, at, how) {
					at = netip.AddrPort{}
				}
				results <- at
			}(instances[0])
			instances, running, slow = instances[1:], running+1, time.After(nextInstanceDelay)
		}
		select {
		case at := <-results:
			if running--; at.IsValid() {
				return at, true
			}
		case <-slow:
		}
	}
	return netip.AddrPort{}, false
}

// checkConnects runs the checks until ctx is canceled.
func (i *Interceptor) checkConnects(ctx context.Context, rules *intercept.ConnectChecks) error {
	return rules.Run(ctx, func(connect intercept.Connect) { i.checker.handle(ctx, rules, connect) })
}

// RefusedConnects returns the number of the application's connections that have been refused because their destination
// was dead.
func (i *Interceptor) RefusedConnects() uint64 { return i.checker.refused.Load() }
