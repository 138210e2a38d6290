package api

import (
	"fmt"
	"net/netip"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// dialedServices finds the mesh services behind addresses that were outside the mesh when they were called. A Kubernetes
// Service is outside the mesh until its first pod enrolls, so the service is determined when a call is read.
//
// Use it only after filtering. Otherwise, a namespace could read earlier calls to an address by choosing it as a ClusterIP.
type dialedServices struct {
	state *state.State
	view  *view.View
	known map[dialedAddress]dialedPort
}

type dialedAddress struct {
	caller  string
	address netip.AddrPort
}

type dialedPort struct {
	service spec.Ref
	name    string
}

func newDialedServices(st *state.State, v *view.View) dialedServices {
	return dialedServices{st, v, map[dialedAddress]dialedPort{}}
}

// find returns the port of the mesh that a caller's destination leads to now, if any.
func (s dialedServices) find(caller string, dialed *ztv1.DialedDestination) (dialedPort, bool) {
	if dialed.GetAddress() == "" || dialed.Protocol == policy.UDP {
		return dialedPort{}, false
	}
	k := dialedAddress{caller, netip.AddrPortFrom(policy.DialOf(dialed).Address, uint16(dialed.Port))}
	port, known := s.known[k]
	if !known && !s.view.Index.VirtualRange().Contains(k.address.Addr()) {
		workload, _ := s.view.Index.WorkloadOf(caller)
		port.service, port.name = s.view.ServiceAt(s.state, workload, k.address, "")
		s.known[k] = port
	}
	return port, port.name != ""
}

// name fills in the missing services and ports of records, and returns the records.
func (s dialedServices) name(records []*ztv1.DecisionRecord) []*ztv1.DecisionRecord {
	for _, r := range records {
		if port, inMesh := s.find(r.Caller, r.Dialed); inMesh && r.Service == "" {
			r.Service, r.Port = port.service.String(), port.name
		}
	}
	return records
}

// hints returns the hints for a denied or passed call whose destination has joined the mesh, and nil for other calls.
func (s dialedServices) hints(d *ztv1.Denial, now time.Time) []string {
	port, inMesh := s.find(d.Caller, d.Dialed)
	if !inMesh || d.Service != "" {
		return nil
	}
	r := policy.Request{CallerID: d.Caller, Service: port.service, Port: port.name, Time: now}
	if d.LastPath != "" { // passed requests are recorded without a path
		r.Method, r.Path = d.Method, d.LastPath
	}
	joined := fmt.Sprintf("the address now belongs to %s, so new calls stay in the mesh and need no external Service", port.service)
	return append([]string{joined}, s.view.Index.Remedy(r)...)
}
