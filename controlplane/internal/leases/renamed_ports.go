package leases

import (
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/wire/listenerdrain"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// A lease refers to its port by the name that the port had when the stream started. Any server can look up that name in the
// revision history, even if the lease arrives after the rename.

// requestOf returns the request of a lease, with the current name of its port.
func (t *table) requestOf(l *lease) policy.Request {
	r, callees := l.request, []spec.Ref{t.own}
	if t.index.IsGateway(t.own) {
		callees = t.calleesOf(l)
	}
	for _, callee := range callees {
		switch name := t.currentName(portKey{callee, l.request.Port}); name {
		case l.request.Port:
			return l.request
		case "":
		default:
			r.Port = name
		}
	}
	return r
}

// currentName returns the name that a port has now, or "" if the port is gone.
func (t *table) currentName(port portKey) string {
	w, ok := t.index.Workload(port.workload)
	if !ok {
		return ""
	}
	if slices.ContainsFunc(w.Ports, func(p policy.Port) bool { return p.Name == port.port }) {
		return port.port
	}
	number, known := t.formerPorts[port]
	if !known {
		if number = t.formerNumber(port); len(t.formerPorts) < len(t.leases) { // bounds the cache, because the agent supplies the names
			t.formerPorts[port] = number
		}
	}
	if i := slices.IndexFunc(w.Ports, func(p policy.Port) bool { return p.Number == number }); i >= 0 {
		return w.Ports[i].Name
	}
	return ""
}

// formerNumber looks up an old port name in the revision history, and returns the port's number. It returns 0 if the name was
// not in use within the last listenerdrain.Time.
func (t *table) formerNumber(port portKey) uint32 {
	key, oldest := spec.Key{Kind: spec.KindWorkload, Namespace: port.workload.Namespace, Name: port.workload.Name}, t.cfg.Now().Add(-listenerdrain.Time)
	for r := range t.state.Revisions(0) {
		if r.When.AsTime().Before(oldest) {
			break
		}
		i := slices.IndexFunc(r.Changes, func(c *logv1.Change) bool { return view.KeyOf(c.Key) == key })
		if i < 0 {
			continue
		}
		d, err := spec.Decode(r.Changes[i].Before)
		if err != nil { // Before is empty if this revision created the Workload
			break
		}
		for _, p := range d.GetWorkload().GetServes() {
			if p.Name == port.port {
				return p.Port
			}
		}
	}
	return 0
}
