package direct

import (
	"maps"
	"net/netip"
	"sync"

	"github.com/ztmesh/ztmesh/xds"
)

// maxPassed limits the entries in passedConnections. An entry outlasts its connection by two scans.
const maxPassed = 1 << 16

// A PassedConnection is a connection that Envoy has passed through to a destination that belongs to no service.
type PassedConnection struct {
	Application, Dialed netip.AddrPort
	Protocol            string // see xds.Outgoing
	Host                string // the name that the application has sent or resolved, or ""
}

// ends identifies a connection by the application's address and the dialed address.
type ends struct{ application, dialed netip.AddrPort }

type passedEntry struct {
	protocol, host string
	missed         bool // the last scan did not find the connection
}

// passedConnections holds the passed connections that may be open.
type passedConnections struct {
	mu  sync.Mutex
	all map[ends]passedEntry
}

// NotePassed receives the entries of Envoy's xds.EgressLog, each with the application's end of the connection. It ignores
// passed requests, because Envoy checks each further request on their connections.
//
// A connection that opened while no agent was running arrives only with Envoy's next periodic entry, up to a minute later.
// Receipts do not wait for it.
func (t *Tracker) NotePassed(application netip.AddrPort, o xds.Outgoing) {
	if o.Verdict != xds.VerdictPassed || o.Method != "" || !o.Address.IsValid() {
		return
	}
	limit := maxPassed
	if o.StillOpen { // short connections cannot crowd out long ones
		limit *= 2
	}
	t.passed.add(PassedConnection{application, netip.AddrPortFrom(o.Address, o.Port), o.Protocol, o.Host}, limit)
}

// Passed returns the passed connections that may be open.
func (t *Tracker) Passed() (all []PassedConnection) {
	for at, e := range t.passed.list() {
		all = append(all, PassedConnection{at.application, at.dialed, e.protocol, e.host})
	}
	return all
}

// RestorePassed adds a connection that Passed returned in the agent from which this agent has adopted Envoy.
func (t *Tracker) RestorePassed(c PassedConnection) { t.passed.add(c, 2*maxPassed) }

func (p *passedConnections) add(c PassedConnection, limit int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.all == nil {
		p.all = map[ends]passedEntry{}
	}
	at := ends{c.Application, c.Dialed}
	if _, known := p.all[at]; known || len(p.all) < limit {
		p.all[at] = passedEntry{protocol: c.Protocol, host: c.Host}
	}
}

// list returns a copy of the entries.
func (p *passedConnections) list() map[ends]passedEntry {
	p.mu.Lock()
	defer p.mu.Unlock()
	return maps.Clone(p.all)
}

// prune drops the entries that two consecutive scans have not found. The sought parameter is the result of list from
// before the scan.
func (p *passedConnections) prune(sought map[ends]passedEntry, found []connection) {
	open := map[ends]bool{}
	for _, c := range found {
		if c.envoy.IsValid() {
			open[ends{c.Local, c.Peer}] = true
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	for at := range sought {
		if e := p.all[at]; e.missed && !open[at] {
			delete(p.all, at)
		} else {
			e.missed = !open[at]
			p.all[at] = e
		}
	}
}
