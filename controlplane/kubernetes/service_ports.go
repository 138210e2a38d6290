package kubernetes

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// portMapper maps the ports of one ClusterIP Service to the ports of its pods.
type portMapper struct {
	service  *logv1.KubernetesService
	enrolled []endpoint
	plain    []endpoint        // see withoutSidecar
	before   map[uint32]uint32 // the recorded target of each port
	served   map[uint32]string // the protocol of each port that a backend serves
	detailed bool              // whether individual pods may be recorded

	unserved map[uint32]bool // target ports that no backend serves
	problems []string
}

// addPorts adds to a ClusterIP Service the ports that lead to a port that a backend serves, and returns a message
// for each reason that calls cannot reach a pod. Proxies deny calls to every port that is not listed. The "had"
// parameter is the recorded version of the Service, or nil.
func (c *cluster) addPorts(to, had *logv1.KubernetesService, ix *policy.Index, ports []corev1.ServicePort, endpoints []endpoint) (problems []string) {
	m := &portMapper{
		service: to, plain: withoutSidecar(endpoints), before: targetsByPort(had), served: protocolsOf(ix, to),
		detailed: c.cfg.recordsEndpoints(), unserved: map[uint32]bool{},
	}
	if len(to.Backends) > 0 {
		m.enrolled = slices.DeleteFunc(slices.Clone(endpoints), func(e endpoint) bool { return e.facts == nil })
	}
	for _, p := range ports {
		if p.Protocol == corev1.ProtocolTCP && p.Port >= 1 && p.Port <= math.MaxUint16 {
			m.add(p)
		}
	}
	if len(m.unserved) == 0 || len(to.Backends) == 0 {
		return m.problems
	}
	var numbers []string
	for _, port := range slices.Sorted(maps.Keys(m.unserved)) {
		numbers = append(numbers, fmt.Sprint(port))
	}
	return append(m.problems, fmt.Sprintf("the Service %s/%s targets ports that its workload does not serve; add %s to the serves list of Workload %s",
		to.Namespace, to.Name, phrase.List(numbers, maxListed), to.Backends[0].Workload))
}

// unroutedPorts returns a message if some ports of a Service bypass its ServiceRoute.
func unroutedPorts(ix *policy.Index, s *logv1.KubernetesService) []string {
	var numbers []string
	for _, port := range compile.UnroutedPorts(ix, s) {
		numbers = append(numbers, fmt.Sprint(port))
	}
	if numbers == nil {
		return nil
	}
	return []string{fmt.Sprintf("the Service %s/%s has more than %d ports with the same target, so its ServiceRoute does not apply to the calls to %s; "+
		"remove ports, or move them to another Service with a route of its own", s.Namespace, s.Name, spec.MaxRoutedKubernetesPorts, phrase.List(numbers, maxListed))}
}

// add adds one port to the Service, unless none of the port's targets is served.
func (m *portMapper) add(p corev1.ServicePort) {
	var plain []*logv1.KubernetesEndpoint
	for _, e := range m.plain {
		if port := e.exceptedPort(e.target(p.Name)); port != nil {
			m.served[port.Number] = cmp.Or(m.served[port.Number], port.Protocol)
			if m.isTCP(port.Number) == (port.Protocol == policy.TCP) {
				plain = append(plain, e.record(port.Number))
			}
		}
	}
	target, fromPods := m.mainTarget(p, plain)
	if m.served[target] == "" {
		m.unserved[target] = true
		return
	}
	out := &logv1.KubernetesPort{Port: uint32(p.Port), Target: target, Tcp: m.isTCP(target), Endpoints: plain}
	if fromPods && m.detailed {
		out.Endpoints = append(out.Endpoints, m.otherTargets(p.Name, target)...)
	}
	out.Endpoints = sortedEndpoints(out.Endpoints)
	if slices.ContainsFunc(out.Endpoints, func(e *logv1.KubernetesEndpoint) bool {
		return m.served[e.Target] != "" && m.isTCP(e.Target) != out.Tcp
	}) {
		m.problems = append(m.problems, fmt.Sprintf("port %d of the Service %s/%s leads to a TCP port on some pods and to an HTTP port on others, so each "+
			"caller uses only one of these groups; declare the ports with matching protocols in the Workload", p.Port, m.service.Namespace, m.service.Name))
	}
	m.service.Ports = append(m.service.Ports, out)
}

func (m *portMapper) isTCP(target uint32) bool { return m.served[target] == policy.TCP }

// mainTarget chooses the target that is stored in the port itself, and reports whether an enrolled pod has that
// target. It prefers a served port, then the port of a ready pod, and then the recorded port, so that the choice
// is stable while pods are replaced.
func (m *portMapper) mainTarget(p corev1.ServicePort, plain []*logv1.KubernetesEndpoint) (target uint32, fromPods bool) {
	before, best := m.before[uint32(p.Port)], -1
	for _, e := range m.enrolled {
		t, rank := e.target(p.Name), 0
		for _, preferred := range []bool{m.served[t] != "", e.ready, t == before} {
			if rank *= 2; preferred {
				rank++
			}
		}
		if t != 0 && rank > best {
			target, best = t, rank
		}
	}
	switch {
	case target != 0 && (m.served[target] != "" || len(plain) == 0):
		return target, true
	case len(plain) > 0:
		return plain[0].Target, len(m.enrolled) > 0
	case len(m.enrolled) > 0 || m.service.Service != "":
		before = 0 // the recorded target matters only while the Service has no pods
	}
	return cmp.Or(uint32(p.TargetPort.IntVal), before, uint32(p.Port)), false
}

// otherTargets returns the enrolled pods that do not have exactly the given target for the named Service port. A
// pod appears once for each of its targets, or with target 0 if it does not have the port.
func (m *portMapper) otherTargets(name string, main uint32) (out []*logv1.KubernetesEndpoint) {
	usual, other := map[string]bool{}, map[string]bool{} // by address
	for _, e := range m.enrolled {
		t := e.target(name)
		usual[e.address], other[e.address] = usual[e.address] || t == main, other[e.address] || t != main && t != 0
	}
	for _, e := range m.enrolled {
		t := e.target(name)
		if other[e.address] && t != 0 || !other[e.address] && !usual[e.address] {
			out = append(out, e.record(t))
		}
		if t != 0 && m.served[t] == "" {
			m.unserved[t] = true
		}
	}
	return out
}

// sortedEndpoints sorts a port's endpoints and removes duplicates, which dual-stack Services produce.
func sortedEndpoints(list []*logv1.KubernetesEndpoint) []*logv1.KubernetesEndpoint {
	compare := func(a, b *logv1.KubernetesEndpoint) int {
		return cmp.Or(strings.Compare(a.Address, b.Address), cmp.Compare(a.Target, b.Target), strings.Compare(a.Workload, b.Workload))
	}
	slices.SortFunc(list, compare)
	return slices.CompactFunc(list, func(a, b *logv1.KubernetesEndpoint) bool { return compare(a, b) == 0 })
}

// targetsByPort returns the target port of each of a Service's ports. The Service may be nil.
func targetsByPort(s *logv1.KubernetesService) map[uint32]uint32 {
	out := make(map[uint32]uint32, len(s.GetPorts()))
	for _, p := range s.GetPorts() {
		out[p.Port] = p.Target
	}
	return out
}

// protocolsOf returns the protocol of each port that a Service's backend workloads serve, by port number. If
// several backends serve a port, the first backend wins.
func protocolsOf(ix *policy.Index, s *logv1.KubernetesService) map[uint32]string {
	out := map[uint32]string{}
	for _, b := range slices.Backward(s.Backends) {
		ref, _ := spec.ParseRef(b.Workload, "")
		if w, ok := ix.Workload(ref); ok {
			for _, p := range w.Ports {
				out[p.Number] = p.Protocol
			}
		}
	}
	return out
}
