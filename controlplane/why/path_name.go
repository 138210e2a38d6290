package why

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/xds"
)

// pathsToName returns the paths of a call to a host name.
func (w *trace) pathsToName(from *Instance) []path {
	t := w.target
	if address, ok := w.config.Resolve(t.host); ok && w.intercepts(from) && from.Pod == "" {
		return []path{w.pathToVirtual(from, address)}
	}
	if s, pod := w.kubernetesService(from, t.host); s != nil {
		return w.pathsToKubernetes(from, s, pod)
	}
	service, port, known := w.serviceNamed(t.host)
	_, external := w.Index.External(service)
	if !known || external {
		if p, ok := w.pathToExternal(from); ok {
			return []path{p}
		}
	}
	switch {
	case !known && (t.isMeshName() || from != nil && !from.canIntercept()):
		return []path{w.noSuchHost(t.host)}
	case from == nil && t.isMeshName():
		return []path{path{}.says(wrong, "call the address of an instance, or a Kubernetes Service",
			"%s resolves only for workloads whose calls are intercepted, and %s is outside the mesh", t.host, w.nonMesh)}
	case !known && w.refuses(from) && w.Index.WhyNotDeclarable(w.caller, t.dial()) == "" && strings.Contains(t.host, "."):
		return []path{w.leavesMesh(from, "no service has the host "+t.host,
			fmt.Sprintf(`declare an external Service and a Grant; after a refused call, "ztctl suggest --denied -n %s" generates them`, w.caller.Namespace))}
	case from == nil, !known && from.Pod == "":
		return []path{w.leavesMesh(from, "no service has the host "+t.host,
			"if the name resolves to an instance, describe the call with that address")}
	case from.Pod != "" && !t.isMeshName() && !external:
		return []path{w.leavesMesh(from, "no Kubernetes Service named "+t.host+" selects a pod of the mesh",
			`check the Service's name and selector with "kubectl get endpointslices"`)}
	case external || !from.canIntercept() || from.Record.GetPod().GetUnwatched():
		return []path{w.pathWithoutInterception(from, service, port)}
	}
	p, viaProxy := to(intercepted, service, port), fmt.Sprintf("if the application uses its proxy explicitly, describe the call with the address %s", w.explicitAddress(from, service, port))
	switch {
	case !w.intercepts(from):
		return []path{p.says(wrong, "remove the setting; "+viaProxy, `%s does not resolve, because Workload %s sets "intercept: off"`, t.host, w.caller)}
	case from.Pod != "":
		return []path{p.says(wrong, "call a Kubernetes Service instead; "+viaProxy, "pods cannot resolve %s, because the sidecar does not intercept DNS", t.host)}
	case t.isMeshName() && t.isHTTP() && t.hostHeader != "" && !w.routesByAddress(from):
		return []path{w.pathByHost(intercepted)} // every name under .mesh resolves to some virtual address
	}
	return []path{p.says(wrong, `check "ztctl status" for services without a virtual address, and the spec for services with the same alias`,
		"%s does not resolve to the virtual address of %s", t.host, service)}
}

// explicitAddress returns the address at which an application reaches a service without interception.
func (w *trace) explicitAddress(from *Instance, service spec.Ref, port string) string {
	if c, ok := w.tcpCall(service, port); ok {
		return from.egress(c.LocalPort).String()
	} else if w.target.isHTTP() {
		host := w.target.host
		if p, byNumber := w.pathByNumber(explicit, host); byNumber && p.portName != "" { // the address cannot have both numbers
			host = p.portName + "." + xds.TunnelHost(service.String())
		}
		return fmt.Sprintf("%s:%d", host, spec.EgressPort)
	}
	return "of an entry in tcpCalls"
}

// serviceNamed returns the service and port that a host name stands for, regardless of grants. Unlike
// policy.Index.ServiceOfCall, it also finds TCP ports, and it prefers the port with the dialed number.
func (w *trace) serviceNamed(host string) (service spec.Ref, port string, found bool) {
	if service, port, found = w.Index.ServiceOfCall(w.caller, w.target.withPort(host)); !found {
		service, found = w.Index.ServiceNamed(w.caller, host)
	}
	if _, external := w.Index.External(service); external {
		return service, spec.ExternalPort, true
	}
	if numbered := w.portNumbered(service, uint32(w.target.port)); numbered != "" && (port == "" || w.target.port != defaultPorts["http"]) {
		return service, numbered, found
	}
	if port == "" || !w.target.isHTTP() {
		port = cmp.Or(w.onlyTCPPort(service).Port, port)
	}
	return service, port, found
}

// onlyTCPPort returns a service's TCP port, or the zero value unless the service has exactly one.
func (w *trace) onlyTCPPort(service spec.Ref) policy.Backend {
	ports := slices.DeleteFunc(slices.Clone(w.Index.Backends(service)), func(b policy.Backend) bool {
		return w.portOf(b.Workloads[0], b.Port).Protocol != policy.TCP
	})
	if len(ports) != 1 {
		return policy.Backend{}
	}
	return ports[0]
}

func (w *trace) noSuchHost(host string) path {
	return unknownName(servedHosts(w.Index, w.caller), "no service has the host %s", host)
}

// pathWithoutInterception returns the path of a call by name that works only if the application sends it to its proxy.
func (w *trace) pathWithoutInterception(from *Instance, service spec.Ref, port string) path {
	p := to(explicit, service, port)
	if c, ok := w.tcpCall(service, port); ok {
		if w.target.port != 0 && uint32(w.target.port) != c.LocalPort {
			return p.says(wrong, "connect to "+from.egress(c.LocalPort).String(), "the call to %s is not intercepted, and port %d is not its local port", service, w.target.port)
		}
		return p.says(unknown, "describe the call with the address "+from.egress(c.LocalPort).String(),
			"the call is not intercepted, so it works only if %s resolves to %s", w.target.host, from.egress(c.LocalPort).Addr())
	}
	if _, external := w.Index.External(service); external && w.target.method != "TCP" && !w.target.isHTTP() {
		return w.leavesMesh(from, "the proxy routes only http:// URLs to the external service "+service.String(),
			"call the http:// URL through the proxy, which adds TLS, or set tls.passthrough in the Service")
	}
	if w.isTCP(p) || !w.target.isHTTP() {
		return p // checkRoute reports the missing local port
	}
	if p = w.pathByHost(explicit); p.route != (finding{}) {
		return p
	}
	return p.says(unknown, "if it does, describe the call with the address "+w.explicitAddress(from, service, port),
		"the call is not intercepted, so it reaches the mesh only if the application sets http_proxy=http://%s", from.egress(spec.EgressPort))
}

// pathByHost returns the path of a request whose Host header selects the service.
func (w *trace) pathByHost(t transport) path {
	host := w.target.hostName()
	if p, ok := w.pathByNumber(t, host); ok {
		return p
	}
	for i := range w.config.Destinations {
		if d := &w.config.Destinations[i]; d.Protocol.IsHTTP() && d.HasName(host) {
			service, _ := spec.ParseRef(d.Service, "") // valid, because it comes from the index
			return w.selectedByHost(to(t, service, d.Port))
		}
	}
	service, port, found := w.Index.ServiceOfCall(w.caller, cmp.Or(w.target.hostHeader, w.target.withPort(host)))
	if w.isFederated() {
		service, port, found = w.serviceNamed(host)
	}
	p := to(t, service, port)
	switch _, external := w.Index.External(service); {
	case !found && t == intercepted:
		return path{}.says(wrong, `send the service's name as the Host, or set "routing: address" in the Mesh and upgrade the caller's agent`,
			"the proxy of %s routes this call by its Host header, and no service has the host %s", w.caller, host)
	case !found:
		return w.noSuchHost(host)
	case external && t == intercepted && w.Index.Unaccepted(w.caller, service):
		return p.says(wrong, policy.AcceptHint(w.caller, service), "%s has not accepted the external service %s", w.caller, service)
	case external, w.isFederated():
		return w.selectedByHost(p)
	}
	return p.says(wrong, servedHosts(w.Index, w.caller), "the proxy of %s has no route for the host %s", w.caller, host)
}

// pathByNumber returns the path of a request whose Host header has a port number. It returns false if the host selects
// the same port without the number.
func (w *trace) pathByNumber(t transport, host string) (path, bool) {
	authority := cmp.Or(w.target.hostHeader, w.target.withPort(host))
	service, port, _ := w.Index.ServiceOfCall(w.caller, authority)
	_, byDefault, _ := w.Index.ServiceOfCall(w.caller, host)
	if _, external := w.Index.External(service); external || w.isFederated() || port == byDefault {
		return path{}, false
	}
	if port == "" {
		return unknownName("open a tunnel with CONNECT, or add the port to tcpCalls", "%s is a TCP port, which accepts no HTTP requests", authority), true
	}
	p := w.selectedByHost(to(t, service, port))
	switch at := slices.IndexFunc(w.config.Destinations, func(d xds.Destination) bool { return d.Service == service.String() && d.Port == port }); {
	case at < 0:
		return p.says(wrong, servedHosts(w.Index, w.caller), "the proxy of %s has no route for the host %s", w.caller, authority), true
	case !w.config.ByAddress:
		p.authority = w.config.Destinations[at].Host // the proxy replaces the Host
	}
	return p, true
}

func (w *trace) selectedByHost(p path) path {
	if p.authority = w.target.authority(); p.transport == explicit {
		return p
	}
	return p.says(ok, "", "the call is intercepted, and its Host header selects port %s of %s", p.portName, p.service)
}

// pathToVirtual returns the path of an intercepted call to a virtual address.
func (w *trace) pathToVirtual(from *Instance, address netip.Addr) path {
	t := w.target
	service, port := w.Network.ServiceAt(netip.AddrPortFrom(address, t.port), t.authority())
	if t.port == 0 && t.isHTTP() {
		t.port = defaultPorts["http"]
	} else if t.port == 0 {
		only := w.onlyTCPPort(service)
		if t.port, port = uint16(only.Number), only.Port; t.port == 0 {
			return unknownName(w.portsHint(service), "%s does not have exactly one TCP port, so the call must specify a port", t.host)
		}
	}
	routed := w.config.RouteVirtual(netip.AddrPortFrom(address, t.port), t.hostName(), from.isCurrent())
	_, external := w.Index.External(service)
	switch numbered := w.portNumbered(service, uint32(t.port)); {
	case routed.To != nil && (t.isHTTP() || numbered != ""):
		p := w.toDestination(routed.To, from)
		return p.says(ok, "", "the call is intercepted, and the address of %s selects port %s of %s", t.host, p.portName, p.service)
	case t.isHTTP() && (routed.ByHost || external):
		return w.pathByHost(intercepted)
	case service == (spec.Ref{}):
		return unknownName(servedHosts(w.Index, w.caller), "no service that %s may call has the virtual address %s", w.caller, address)
	case numbered != "" && routed.ByHost:
		return to(intercepted, service, numbered).says(ok, "", "the call is intercepted")
	case numbered == "" && (w.mayCallAny(service) || port == ""):
		return unknownName(w.portsHint(service), "%s has no port %d", service, t.port)
	}
	return to(intercepted, service, port).says(wrong, w.otherNames(service, port), "the proxy of %s has no route to port %d of %s", w.caller, t.port, service)
}

func (w *trace) mayCallAny(service spec.Ref) bool {
	return slices.ContainsFunc(w.config.Destinations, func(d xds.Destination) bool { return d.Service == service.String() })
}

// portsHint returns a hint that lists a service's port numbers.
func (w *trace) portsHint(service spec.Ref) string {
	var ports []string
	for _, b := range w.Index.Backends(service) {
		ports = append(ports, fmt.Sprintf("%d (%s)", b.Number, b.Port))
	}
	return fmt.Sprintf(`call one of the ports of %s, or add the port to the Workload's "serves" field; the ports are: %s`, service, cmp.Or(strings.Join(ports, ", "), "none"))
}
