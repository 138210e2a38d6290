package specgen

import (
	"slices"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// patternService is the name of the external service that has wildcards, several ports, port ranges, addresses or passthrough.
const patternService = "wide"

// These entries overlap each other, the hosts of the other external services, and aliases.
var (
	patternHosts  = []string{"*.ext.test", "*.corp.example", "*.api.ext.test", "v1.api.ext.test", "files.ext.test"}
	patternRanges = []string{"192.0.2.0/24", "192.0.2.7", "2001:db8::/32"}
	patternPorts  = [][]uint32{{443}, {8443}, {443, 8443}, {5432}}
)

// addPatternExternal adds an external service that competes with other services for hosts or addresses.
func (m *maker) addPatternExternal(ns string) {
	ref := spec.Ref{Namespace: ns, Name: patternService}
	e := &ztv1.External{Ports: slices.Clone(rapid.SampledFrom(patternPorts).Draw(m.t, "ports"))}
	if m.oneIn(2) {
		e.Tls = &ztv1.ExternalTLS{Passthrough: true}
	}
	if e.Tls != nil && m.oneIn(3) {
		e.Addresses = m.some(patternRanges)
	} else {
		e.Hosts, e.Protocol = m.some(patternHosts), m.pick([]string{"", "", "grpc", "tcp"})
		if !slices.Contains(e.Ports, 8443) && m.oneIn(2) { // share the host of the namespace's other external service
			e.Hosts = append(e.Hosts, hosts[slices.Index(namespaces, ns)])
		}
	}
	protocol := spec.ExternalProtocol(e)
	e.ServerFirst = protocol == "tcp" && m.oneIn(2)
	if e.ServerFirst && e.Tls != nil {
		if e.PortRanges = []string{"5000-5999"}; slices.Contains(e.Ports, 8443) {
			e.PortRanges = []string{"1024-65535"}
		}
	}
	m.serve(ref, externalPorts(spec.DefaultExternalPort(e.Ports), protocol))
	m.external[ref] = true
	m.via(ns, e)
	m.add(spec.KindService, ref, &ztv1.Document{Spec: &ztv1.Document_Service{Service: &ztv1.Service{External: e}}})
}

// terminateTLS gives a workload an instance CA in some cases. The listed services do not have to exist.
func (m *maker) terminateTLS(w *ztv1.Workload) {
	if m.oneIn(4) {
		w.InstanceCa, w.TerminateTls = &ztv1.InstanceCA{}, m.some([]string{"ext", patternService, m.pick(namespaces) + "/ext"})
	}
}

// externalPorts returns the only port of an external service, as a grant sees it.
func externalPorts(number uint32, protocol string) []*ztv1.Port {
	p := &ztv1.Port{Name: spec.ExternalPort, Port: number, Protocol: protocol}
	if protocol == "http" {
		p.Upgrades = []string{"websocket"}
	}
	return []*ztv1.Port{p}
}
