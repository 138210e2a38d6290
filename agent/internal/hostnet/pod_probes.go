package hostnet

import (
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/xds"
)

const (
	// maxProbed limits the destinations that a sidecar announces.
	maxProbed = 256
	// probedTime is how long a destination is probed after Envoy has last passed a connection to it.
	probedTime = 24 * time.Hour
	// logDelay exceeds the time for which Envoy buffers its log. An entry that arrives this soon after a change may
	// describe a destination that now belongs to a service.
	logDelay = 3 * time.Second
)

// podProbes lets a pod's passed connections keep their connect errors. A pod's rules cannot tell which destinations
// belong to services, so they probe only those to which Envoy has passed a connection under the current configuration.
type podProbes struct {
	announce func(destinations []netip.AddrPort, enabled bool) error // a failure only hides connect errors, so it is ignored
	now      func() time.Time

	mu      sync.Mutex
	passed  map[netip.AddrPort]time.Time
	changed time.Time
}

// NotePassed receives the entries of Envoy's xds.EgressLog.
func (p *PodEgress) NotePassed(o xds.Outgoing) {
	if o.Verdict != xds.VerdictPassed || !o.Address.IsValid() || o.StillOpen {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	// A service can share an address with a passed call, and the address may be unreachable on purpose, as in hostAliases.
	shared := func(s xds.InterceptedService) bool {
		return s.Granted && (slices.Contains(s.Ports, o.Port) || s.PortRanges.Contains(uint32(o.Port)))
	}
	if p.to != nil && !p.to.Refuse && !slices.ContainsFunc(p.to.External, shared) {
		p.probes.add(netip.AddrPortFrom(o.Address, o.Port))
	}
}

func (p *podProbes) add(to netip.AddrPort) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.passed == nil || p.now().Sub(p.changed) < logDelay {
		return
	}
	if _, known := p.passed[to]; !known {
		if len(p.passed) >= maxProbed { // the rules forget the destination by themselves
			delete(p.passed, slices.MinFunc(p.list(), func(a, b netip.AddrPort) int { return p.passed[a].Compare(p.passed[b]) }))
		}
		_ = p.announce([]netip.AddrPort{to}, true)
	}
	p.passed[to] = p.now()
}

// reset withdraws all destinations. Call it for each new configuration.
func (p *podProbes) reset() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.passed != nil {
		_ = p.announce(p.list(), false)
		p.changed = p.now()
	}
	p.passed = map[netip.AddrPort]time.Time{}
}

// renew announces the destinations again, before the rules forget them.
func (p *podProbes) renew() {
	p.mu.Lock()
	defer p.mu.Unlock()
	maps.DeleteFunc(p.passed, func(_ netip.AddrPort, at time.Time) bool { return p.now().Sub(at) > probedTime })
	_ = p.announce(p.list(), true)
}

// list returns the destinations. The caller must hold p.mu.
func (p *podProbes) list() []netip.AddrPort { return slices.Collect(maps.Keys(p.passed)) }
