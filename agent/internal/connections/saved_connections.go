package connections

import (
	"net/netip"
	"time"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/opencalls"
	"github.com/ztmesh/ztmesh/xds"
)

// A SavedConnection describes an open connection to the agent that adopts Envoy, which would otherwise learn of the
// connection only from its next periodic log entry.
type SavedConnection struct {
	Peer  netip.AddrPort `json:"peer"`
	Local netip.AddrPort `json:"local"`

	// These fields describe an inbound connection.
	Port     string         `json:"port,omitempty"`
	Caller   string         `json:"caller,omitempty"`
	Subject  string         `json:"subject,omitempty"`
	Started  time.Time      `json:"started,omitzero"`
	Interval time.Duration  `json:"interval,omitempty"`
	AppPeer  netip.AddrPort `json:"appPeer,omitzero"`
	AppLocal netip.AddrPort `json:"appLocal,omitzero"`
	TCP      bool           `json:"tcp,omitempty"`
	// HadPolicy lets the next agent terminate a connection whose port has lost its policy. The grace period restarts.
	HadPolicy bool `json:"hadPolicy,omitempty"`

	// These fields describe a connection to an external service.
	ID      string         `json:"id,omitempty"`
	Service string         `json:"service,omitempty"`
	Call    opencalls.Call `json:"call,omitzero"` // missing if an earlier release has saved the connection

	// These fields describe a connection that Envoy has passed through to Local. The monitor does not handle it.
	PassedAs string `json:"passedAs,omitempty"`
	Host     string `json:"host,omitempty"`
}

// Save returns the connections that the monitor may have to terminate.
func (m *Monitor) Save() (all []SavedConnection) {
	covered := m.inbound.lastCovered()
	for at, c := range m.inbound.snapshot() {
		all = append(all, SavedConnection{
			Peer: at.peer, Local: at.local, Port: c.port, Caller: c.caller, Started: c.started, Interval: c.interval, AppPeer: c.app.peer, AppLocal: c.app.local,
			Subject: c.subject, TCP: c.tcp, HadPolicy: !covered[c.portUse].IsZero(),
		})
	}
	m.egressOpen.mu.Lock()
	defer m.egressOpen.mu.Unlock()
	for at, c := range m.egressOpen.open {
		all = append(all, SavedConnection{Peer: at.peer, Local: at.local, ID: c.id, Service: c.Service, Call: c.Call})
	}
	return all
}

// Restore adds the connections that an earlier agent has saved. Call it before the monitor receives any entry.
func (m *Monitor) Restore(all []SavedConnection) {
	now, covered := m.options.Now(), map[portUse]time.Time{}
	for _, s := range all {
		if at := (ends{s.Peer, s.Local}); s.Service != "" {
			s.Call.Service, s.Call.Connection = s.Service, true
			m.egressOpen.open[at] = openCall{Call: s.Call, id: s.ID, lastEntry: now}
			wait.Wake(m.egressOpen.opened)
		} else {
			use := portUse{s.Port, s.TCP}
			if s.HadPolicy {
				covered[use] = now
			}
			m.inbound.open[at] = connection{
				portUse: use, caller: s.Caller, subject: s.Subject, gate: xds.GateKey(m.options.Workload, s.Port, s.Caller),
				started: s.Started, lastEntry: now, interval: s.Interval, app: ends{s.AppPeer, s.AppLocal},
			}
			wait.Wake(m.inbound.hasOpen)
		}
	}
	m.inbound.covered = covered
}

// KnowsAll reports whether the monitor knows every connection that is open on a listening address. It returns false if
// the kernel does not list them.
func (m *Monitor) KnowsAll(listener netip.AddrPort) bool {
	peers, err := connectedPeers(listener)
	known := map[netip.AddrPort]bool{}
	for _, c := range m.Save() {
		known[c.Peer] = true
	}
	for _, peer := range peers {
		if !known[peer] {
			return false
		}
	}
	return err == nil
}
