package direct

import (
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/xds"
)

const (
	// maxPassed limits the destinations in passedDestinations.
	maxPassed = 4096
	// passedLifetime is how long a destination counts after its last log entry. Envoy logs each open connection again
	// at xds.OpenCallInterval, so a restarted agent needs no saved list.
	passedLifetime = 2 * xds.OpenCallInterval
)

// passedCalls describes the connections that Envoy has passed through to one address and port.
type passedCalls struct {
	hosts    []string // the names that the connections have sent
	protocol string
	last     time.Time
}

// passedDestinations holds the destinations to which passed connections may be open.
type passedDestinations struct {
	mu  sync.Mutex
	all map[netip.AddrPort]passedCalls
}

// NotePassed receives the entries of Envoy's xds.EgressLog. It ignores passed requests, because Envoy checks each
// further request on their connections.
func (t *Tracker) NotePassed(o xds.Outgoing) {
	if o.Verdict != xds.VerdictPassed || o.Method != "" || !o.Address.IsValid() {
		return
	}
	p := &t.passed
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.all == nil {
		p.all = map[netip.AddrPort]passedCalls{}
	}
	at := netip.AddrPortFrom(o.Address, o.Port)
	calls, known := p.all[at]
	if !known && len(p.all) >= maxPassed && (!o.StillOpen || len(p.all) >= 2*maxPassed) { // short connections cannot crowd out long ones
		return
	}
	if o.Host != "" && len(calls.hosts) < maxHosts && !slices.Contains(calls.hosts, o.Host) {
		calls.hosts = append(slices.Clip(calls.hosts), o.Host)
	}
	calls.protocol, calls.last = o.Protocol, t.Now()
	p.all[at] = calls
}

// list returns a copy of the destinations.
func (p *passedDestinations) list(now time.Time) map[netip.AddrPort]passedCalls {
	p.mu.Lock()
	defer p.mu.Unlock()
	maps.DeleteFunc(p.all, func(_ netip.AddrPort, c passedCalls) bool { return now.Sub(c.last) > passedLifetime })
	return maps.Clone(p.all)
}

func (p *passedDestinations) forget(at netip.AddrPort) {
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(p.all, at)
}
