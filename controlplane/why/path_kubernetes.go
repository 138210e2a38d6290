package why

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/xds"
)

const checkEndpoints = `check the Service's selector and the readiness of its pods with "kubectl get endpointslices"`

// kubernetesService returns the Kubernetes Service that a host name resolves to, or nil. For the name of one pod of a
// headless Service, it also returns the pod's label. Outside a cluster, only names that contain ".svc" count.
func (w *trace) kubernetesService(from *Instance, host string) (found *logv1.KubernetesService, label string) {
	namespace, inCluster := w.Namespace, from != nil && from.Pod != ""
	if inCluster {
		namespace = cmp.Or(from.Record.GetPod().GetNamespace(), namespace)
	}
	if w.isFederated() || from != nil && !inCluster && !strings.Contains(host, ".svc") {
		return nil, ""
	}
	// This is the order of a pod's search domains.
	for _, name := range []string{host + "." + namespace + ".svc", host + ".svc", host} {
		for _, s := range w.Network.Services {
			if inCluster && s.Cluster != w.Network.Cluster {
				continue
			}
			own := s.Name + "." + s.Namespace + ".svc"
			short := strings.TrimSuffix(name, "."+s.Domain)
			switch pod, rest, _ := strings.Cut(short, "."); {
			case short == own:
				return s, ""
			case rest != own || s.Address != "":
			case w.hasPod(s, pod):
				return s, pod
			case found == nil: // a later search domain may match, as for redis.redis in the namespace redis
				found, label = s, pod
			}
		}
	}
	return found, label
}

func nameOf(s *logv1.KubernetesService) string {
	return "Kubernetes Service " + s.Namespace + "/" + s.Name
}

// podsOf returns the enrolled pods to which Kubernetes may route a Service's calls.
func (w *trace) podsOf(s *logv1.KubernetesService) (out []*Instance) {
	for _, b := range s.Backends {
		workload, _ := spec.ParseRef(b.Workload, "") // valid, because it comes from an enrolled instance
		for _, i := range w.instancesOf(workload) {
			if p := i.Record.GetPod(); p.GetCluster() == s.Cluster && p.Namespace == s.Namespace && slices.Contains(p.Services, s.Name) {
				out = append(out, i)
			}
		}
	}
	return out
}

// pathsToKubernetes returns the paths of a call to a Kubernetes Service, or to one pod of a headless Service.
func (w *trace) pathsToKubernetes(from *Instance, s *logv1.KubernetesService, pod string) []path {
	if s.Address == "" {
		return w.pathsToHeadless(from, s, pod)
	}
	port, problem := w.kubernetesPort(from, s)
	if port == nil {
		return []path{problem}
	}
	if !w.routesServices(from, s) {
		return w.pathsAroundProxy(from, s, port)
	}
	if call := w.kubernetesCall(s.Address, port.Port); call != nil {
		node := ""
		if s.NodeLocal {
			node = from.Record.GetPod().GetNode()
		}
		return w.routeKubernetesCall(w.pathsOfCall(from, s, port, call, node), from, s, call)
	}
	clusterIP, _ := netip.ParseAddr(s.Address) // the servers have validated the address
	stopped := slices.Concat(w.config.Kubernetes.HTTP, w.config.Kubernetes.TCP)
	if !slices.Contains(stopped, s.Address) && !slices.Contains(stopped, netip.AddrPortFrom(clusterIP, uint16(port.Port)).String()) {
		return []path{w.leavesMesh(from, nameOf(s)+" selects only pods without a sidecar", "")}
	}
	if w.target.hostHeader != "" && !port.Tcp && !w.routesByAddress(from) {
		return []path{w.pathByHost(intercepted)}
	}
	return []path{w.firstBackend(intercepted, s, port).says(wrong, "", "the proxy of %s has no route to port %d of %s", w.caller, port.Port, nameOf(s))}
}

// routesServices reports whether an instance's proxy receives the call to a Kubernetes Service.
func (w *trace) routesServices(from *Instance, s *logv1.KubernetesService) bool {
	dialed, _ := w.target.address()
	ipv6 := dialed.Addr().Is6() || strings.Contains(s.Address, ":")
	return w.intercepts(from) && from.Pod != "" && (!ipv6 || w.config.ByAddress || w.refuses(from))
}

// kubernetesPort returns the dialed port of a ClusterIP Service. If there is none, it returns the path of the call.
func (w *trace) kubernetesPort(from *Instance, s *logv1.KubernetesService) (*logv1.KubernetesPort, path) {
	number, candidates := uint32(w.target.port), s.Ports
	if number == 0 && len(candidates) > 1 {
		candidates = slices.DeleteFunc(slices.Clone(candidates), func(p *logv1.KubernetesPort) bool { return p.Tcp == w.target.isHTTP() })
	}
	if number == 0 && len(candidates) == 1 {
		return candidates[0], path{}
	} else if number == 0 && w.target.isHTTP() {
		number = uint32(defaultPorts["http"])
	}
	var ports []string
	for _, p := range s.Ports {
		if p.Port == number {
			return p, path{}
		}
		ports = append(ports, fmt.Sprintf("%d (target port %d)", p.Port, p.Target))
	}
	hint := fmt.Sprintf(`call a port of the Service whose target port is in the Workload's "serves" field, and check "ztctl status" for the `+
		"namespace's quota; these ports qualify: %s", cmp.Or(strings.Join(ports, ", "), "none"))
	switch {
	case number == 0:
		return nil, unknownName(hint, "the call must specify a port of %s", nameOf(s))
	case len(s.Backends) == 0:
		return nil, w.leavesMesh(from, nameOf(s)+" selects only pods without a sidecar", "")
	}
	return nil, unknownName(hint, "%s has no port %d that leads to a port of the mesh", nameOf(s), number)
}

// kubernetesCall returns the route of the caller's pods for an address, or nil.
func (w *trace) kubernetesCall(address string, port uint32) *xds.KubernetesCall {
	for i := range w.config.Kubernetes.Calls {
		if c := &w.config.Kubernetes.Calls[i]; c.Port == port && slices.Contains(c.Addresses, address) {
			return c
		}
	}
	return nil
}

// firstBackend returns the path to the first service behind a port of a Kubernetes Service.
func (w *trace) firstBackend(t transport, s *logv1.KubernetesService, port *logv1.KubernetesPort) path {
	name, target := s.Service, port.Target
	if len(s.Backends) > 0 {
		name = cmp.Or(name, s.Backends[0].Workload)
	}
	if len(port.Endpoints) > 0 {
		name, target = cmp.Or(name, port.Endpoints[0].Workload), cmp.Or(target, port.Endpoints[0].Target)
	}
	service, _ := spec.ParseRef(name, "") // an empty name yields the zero Ref
	return to(t, service, w.portNumbered(service, target))
}

// pathsToPods returns one path for each enrolled pod behind a port of a Kubernetes Service. If node is not empty, only
// the pods on that node count.
func (w *trace) pathsToPods(t transport, s *logv1.KubernetesService, port *logv1.KubernetesPort, node string) (out []path) {
	pods := slices.DeleteFunc(w.podsOf(s), func(i *Instance) bool { return node != "" && i.Record.Pod.Node != node })
	if ready := slices.DeleteFunc(slices.Clone(pods), func(i *Instance) bool { return i.Withdrawn }); len(ready) > 0 {
		pods = ready
	}
	for _, i := range pods {
		target := port.Target
		for _, e := range port.Endpoints {
			if !e.NoSidecar && e.Address == i.Record.GetAddress() {
				target = e.Target
			}
		}
		if target == 0 || t == intercepted && slices.Contains(w.config.Kubernetes.Excluded, compile.EndpointGroup(s, port, i.Workload, target)) {
			continue
		}
		p := to(t, i.workload(), w.portNumbered(i.workload(), target))
		p.selects, p.only, p.authority = true, []*Instance{i}, w.target.authority()
		out = append(out, p)
	}
	return out
}

// pathsOfCall returns the paths of a call to a Service for which the caller's proxy has a route. See pathsToPods for node.
func (w *trace) pathsOfCall(from *Instance, s *logv1.KubernetesService, port *logv1.KubernetesPort, call *xds.KubernetesCall, node string) []path {
	general := w.toDestination(&call.To, from)
	paths, plain, usable := []path{general}, 0, 0
	if s.Service == "" {
		paths = w.pathsToPods(intercepted, s, port, node)
	}
	for _, e := range port.Endpoints {
		if e.NoSidecar && (node == "" || e.Node == node) {
			plain++
			if w.holdsPermit(from, e) && !slices.Contains(w.config.Kubernetes.Excluded, compile.EndpointGroup(s, port, e.Workload, e.Target)) {
				usable++
			}
		}
	}
	if len(paths) == 0 {
		general.selects = true
		switch {
		case usable > 0:
			paths = []path{general}
		case plain > 0:
			return []path{general.says(wrong, "add sidecars to the pods, or add a plaintext Exception whose peers cover "+from.Address,
				"the ready pods of %s have no sidecar, and no Exception lets %s call them", nameOf(s), w.caller)}
		case node != "":
			return []path{general.says(wrong, "run a pod of the Service on that node, or remove the setting",
				`%s sets "internalTrafficPolicy: Local", and has no ready pod on the caller's node %s`, nameOf(s), node)}
		default:
			return []path{general.says(wrong, checkEndpoints+`; pods without a sidecar count only under a plaintext Exception`,
				"%s has no ready pod with a sidecar that %s may call", nameOf(s), w.caller)}
		}
	}
	for i, p := range paths {
		if p.authority, p.plainPods = general.authority, usable; call.Via != xds.ViaDestination {
			p.cluster = call.Name
		}
		paths[i] = p.says(ok, "", "the call is intercepted, and port %d of %s leads to port %s of %s", port.Port, nameOf(s), p.portName, p.service)
	}
	return paths
}

// routeKubernetesCall applies the ServiceRoute of a call to a Kubernetes Service, if there is one.
func (w *trace) routeKubernetesCall(paths []path, from *Instance, s *logv1.KubernetesService, call *xds.KubernetesCall) []path {
	if len(call.To.Routes) > 0 {
		route := &call.To.Routes[0]
		paths = w.pathsToBackends(paths, from, route, s.Name)
		for i := 0; i < len(paths) && call.Host == route.Host; i++ {
			paths[i].authority = "" // the proxy replaces the Host
		}
	}
	for i := range paths {
		paths[i].inKubernetes = true
	}
	return paths
}

// holdsPermit reports whether an instance may call a pod without a sidecar.
func (w *trace) holdsPermit(from *Instance, e *logv1.KubernetesEndpoint) bool {
	address, _ := netip.ParseAddr(from.Address) // no Exception covers an invalid address
	filter := w.config.EndpointFilter(xds.Features{InternalListeners: true}, []netip.Addr{address})
	return slices.Contains(filter.Permits, xds.PermitName(e.Workload, e.Target))
}

// plainPodsOfService returns the number of pods without a sidecar that receive an instance's calls to a mesh service.
// Such calls reach the pods that any Kubernetes Service selects.
func (w *trace) plainPodsOfService(p path, from *Instance) int {
	if from == nil || len(w.config.Permits) == 0 || p.transport != explicit && p.transport != intercepted {
		return 0
	}
	addresses := map[string]bool{}
	for _, member := range w.members(p) {
		workload, number := member.String(), w.portOf(member, p.portName).Number
		if !w.holdsPermit(from, &logv1.KubernetesEndpoint{Workload: workload, Target: number}) {
			continue
		}
		for _, s := range w.Network.Services {
			for _, port := range s.Ports {
				for _, e := range port.Endpoints {
					if e.NoSidecar && e.Workload == workload && e.Target == number {
						addresses[e.Address] = true
					}
				}
			}
		}
	}
	return len(addresses)
}

// pathsAroundProxy returns the paths of a call to a Service that Kubernetes routes instead of the caller's proxy.
func (w *trace) pathsAroundProxy(from *Instance, s *logv1.KubernetesService, port *logv1.KubernetesPort) []path {
	var reason, hint string
	switch {
	case from == nil:
	case from.Pod == "":
		reason, hint = "only the proxies of pods route calls to Kubernetes Services", "call the workload by its .mesh name"
	case w.intercepts(from):
		reason, hint = "the IPv6 calls of a pod bypass its proxy while the mesh routes by name", `call an IPv4 address, or set "routing: address" in the Mesh`
	default:
		reason, hint = fmt.Sprintf(`Workload %s sets "intercept: off"`, w.caller), "remove the setting"
	}
	if w.refuses(from) {
		return []path{w.leavesMesh(from, reason, hint)}
	}
	paths := w.pathsToPods(plaintext, s, port, "")
	for i := range paths {
		paths[i] = withoutTLS(paths[i], reason, hint)
	}
	if slices.ContainsFunc(port.Endpoints, func(e *logv1.KubernetesEndpoint) bool { return e.NoSidecar }) {
		return append(paths, w.leavesMesh(from, nameOf(s)+" selects pods without a sidecar", ""))
	}
	if len(paths) == 0 {
		return []path{w.leavesMesh(from, nameOf(s)+" has no ready pod with a sidecar", checkEndpoints)}
	}
	return paths
}

// pathsToHeadless returns the paths of a call to the pods of a headless Service. If the pod parameter is not empty,
// the call goes only to the pod with that label.
func (w *trace) pathsToHeadless(from *Instance, s *logv1.KubernetesService, pod string) (paths []path) {
	var addresses []string
	for _, i := range w.podsOf(s) {
		if pod == "" || pod == i.Record.GetPod().GetName() || pod == strings.ReplaceAll(i.Address, ".", "-") {
			addresses = append(addresses, i.Address)
		}
	}
	for _, p := range s.Ports {
		for _, e := range p.Endpoints {
			if e.NoSidecar && pod == "" && len(addresses) <= maxAsked && !slices.Contains(addresses, e.Address) {
				addresses = append(addresses, e.Address)
			}
		}
	}
	for n, text := range addresses {
		if n == maxAsked {
			return append(paths, path{}.says(unknown, "describe the call with the name of one pod", "checked only %d of the pods of %s", n, nameOf(s)))
		}
		address, _ := netip.ParseAddr(text) // the servers have validated the address
		port := w.headlessPort(s)
		if port == 0 {
			return []path{unknownName("add the port that the pods listen on", "the call must specify a port, because %s is headless", nameOf(s))}
		}
		p := w.pathToInstance(from, netip.AddrPortFrom(address, port))
		if pod == "" && p.transport == intercepted && p.route.state == ok {
			p = p.says(ok, "", "the call is intercepted, and %s resolves to pods that serve port %s of %s", w.target.host, p.portName, p.service)
		}
		paths = append(paths, p)
	}
	switch {
	case len(paths) > 0:
		return paths
	case pod != "" && !w.hasPod(s, pod): // the label may be the hostname of a pod, which the servers do not record
		return []path{path{}.says(unknown, checkEndpoints+", or describe the call with the pod's address", "%s has no pod with a sidecar named %s", nameOf(s), pod)}
	}
	return []path{path{}.says(wrong, checkEndpoints, "%s does not resolve to a pod of the mesh, because %s has no such pod that is ready", w.target.host, nameOf(s))}
}

// hasPod reports whether one of the workloads behind a Service has a pod with the given name.
func (w *trace) hasPod(s *logv1.KubernetesService, name string) bool {
	return slices.ContainsFunc(s.Backends, func(b *logv1.KubernetesBackend) bool {
		workload, _ := spec.ParseRef(b.Workload, "") // valid, because it comes from an enrolled instance
		return slices.ContainsFunc(w.instancesOf(workload), func(i *Instance) bool { return i.Record.GetPod().GetName() == name })
	})
}

// headlessPort returns the dialed port. If the call has none, it returns the only suitable port of the pods, or 0.
func (w *trace) headlessPort(s *logv1.KubernetesService) uint16 {
	if w.target.port != 0 || len(s.Backends) == 0 {
		return w.target.port
	}
	workload, _ := spec.ParseRef(s.Backends[0].Workload, "") // valid, because it comes from an enrolled instance
	if ports := w.Index.Backends(workload); len(ports) == 1 {
		return uint16(ports[0].Number)
	} else if w.target.isHTTP() {
		return 0
	}
	return uint16(w.onlyTCPPort(workload).Number)
}

// isHeadlessPod reports whether a pod's proxy has a route to an address because a headless Service lists it.
func (w *trace) isHeadlessPod(from *Instance, dialed netip.AddrPort) bool {
	return from.Pod != "" && w.kubernetesCall(dialed.Addr().String(), uint32(dialed.Port())) != nil
}

// pathToPlainPod returns the path of a call to a pod without a sidecar, if the caller's proxy has a route to the pod.
func (w *trace) pathToPlainPod(from *Instance, dialed netip.AddrPort) (path, bool) {
	call := w.kubernetesCall(dialed.Addr().String(), uint32(dialed.Port()))
	if call == nil || call.Via != xds.ViaEndpoints || !w.intercepts(from) || from.Pod == "" {
		return path{}, false
	}
	p := w.toDestination(&call.To, from)
	p.selects, p.plainPods = true, 1
	if !w.holdsPermit(from, &logv1.KubernetesEndpoint{Workload: call.To.Service, Target: call.To.PortNumber}) {
		return p.says(wrong, "add a sidecar to the pod, or add "+from.Address+" to the peers of the port's plaintext Exception",
			"the pod has no sidecar, and no Exception lets %s call it", w.caller), true
	}
	return p.says(ok, "", "the call is intercepted, and goes to a pod of %s that has no sidecar", p.service), true
}
