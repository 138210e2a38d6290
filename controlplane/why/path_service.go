package why

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/typo"
	"github.com/ztmesh/ztmesh/xds"
)

// pathsToService returns the paths of a call that was described by a service's name in the spec instead of by the
// dialed host. The call is assumed to use an address that is available to the instance.
func (w *trace) pathsToService(from *Instance) []path {
	p := w.findService()
	_, external := w.Index.External(p.service)
	if s, _ := w.kubernetesService(from, w.target.host); s != nil && !external && (from == nil || from.Pod != "") {
		return w.pathsToKubernetes(from, s, "")
	}
	switch {
	case p.service == (spec.Ref{}):
		return []path{p}
	case w.nonMesh.IsValid():
		p.transport, p.authority = plaintext, w.target.hostHeader
		return []path{p.says(ok, "", "the caller must connect to an instance of %s without mutual TLS", p.service)}
	case w.target.hostHeader != "" && !w.isTCP(p) && (!w.intercepts(from) || !w.routesByAddress(from) && from.Pod == ""):
		return []path{w.pathByHost(explicit)}
	case external:
		return []path{w.pathToExternalService(from, p)}
	case !w.intercepts(from):
		return []path{p}
	}
	at := slices.IndexFunc(w.config.Destinations, func(d xds.Destination) bool { return d.Service == p.service.String() && d.Port == p.portName })
	if at < 0 {
		return []path{p}
	}
	d := &w.config.Destinations[at]
	p.authority = w.target.hostHeader
	how := "connect to %s:%d"
	if d.Protocol.IsHTTP() {
		how = "call http://%s:%d"
	}
	if _, resolves := w.config.Resolve(d.Host); resolves && from.Pod == "" {
		p.transport = intercepted
		return []path{p.says(ok, "", "the call is intercepted, so the application can "+how, d.Host, d.PortNumber)}
	}
	if _, hasLocalPort := w.tcpCall(p.service, p.portName); hasLocalPort || from.Pod == "" {
		return []path{p}
	}
	for _, c := range w.config.Kubernetes.Calls {
		if s, _ := w.kubernetesService(from, c.Host); s != nil && c.To.Service == d.Service && c.To.Port == d.Port {
			dialing := *w
			dialing.target.host, dialing.target.port = c.Host, uint16(c.Port)
			return dialing.pathsToKubernetes(from, s, "")
		}
	}
	p.transport = intercepted
	return []path{p.says(unknown, "describe the call by the URL or address that the application uses",
		"no Kubernetes Service that you can inspect leads to port %s of %s, so pods can call it only at an instance's address or through the proxy's own ports", p.portName, p.service)}
}

// findService returns the path to the service and port that the call names, if the spec defines them.
func (w *trace) findService() path {
	service, port, _ := spec.ParseServicePort(w.target.service, w.Namespace) // parse has validated the name
	port = w.Index.PortName(service, port)
	if _, external := w.Index.External(service); external {
		return to(explicit, service, cmp.Or(port, spec.ExternalPort))
	}
	if w.Index.Resolve(service) == nil {
		return unknownName(w.similar(service, true), "there is no workload or service %s", service)
	}
	ports := w.Index.Backends(service)
	switch {
	case port == "" && len(ports) == 1:
		port = ports[0].Port
	case port == "" && w.target.method == "TCP":
		port = w.onlyTCPPort(service).Port
	}
	if !slices.ContainsFunc(ports, func(b policy.Backend) bool { return b.Port == port }) {
		return unknownName(portHint(ports), "%s", portProblem(service, port, ports))
	}
	return to(explicit, service, port)
}

func portProblem(service spec.Ref, port string, ports []policy.Backend) string {
	switch {
	case len(ports) == 0:
		return fmt.Sprintf("%s does not serve any ports", service)
	case port == "":
		return fmt.Sprintf("%s has several ports, so the request must specify one", service)
	}
	return fmt.Sprintf("%s has no port %s", service, port)
}

func portHint(ports []policy.Backend) string {
	if len(ports) == 0 {
		return `declare the workload's ports in the "serves" field of its Workload document`
	}
	var names []string
	for _, p := range ports {
		names = append(names, p.Port)
	}
	return "specify one of these ports in the form SERVICE:PORT: " + strings.Join(names, ", ")
}

// similar returns a hint that suggests an existing name similar to ref.
func (w *trace) similar(ref spec.Ref, services bool) string {
	var here []string
	elsewhere := ""
	look := func(other spec.Ref) {
		switch {
		case other.Namespace == ref.Namespace:
			here = append(here, other.Name)
		case other.Name == ref.Name && elsewhere == "":
			elsewhere = other.String()
		}
	}
	w.Index.WorkloadsAndGateways(func(o *policy.Workload) bool {
		if !services || !w.Index.IsGateway(o.Ref) {
			look(o.Ref)
		}
		return true
	})
	kinds := "workloads"
	if services {
		kinds = "services"
		w.Index.Services(func(o spec.Ref) bool {
			look(o)
			return true
		})
	}
	if near := typo.Nearest(ref.Name, here); near != "" && elsewhere == "" {
		elsewhere = ref.Namespace + "/" + near
	}
	return cmp.Or(prefixed("did you mean ", elsewhere, "?"), "run \"ztctl get "+kinds+"\" to list the existing names")
}

// prefixed returns s surrounded by the given prefix and suffix, or "" if s is empty.
func prefixed(before, s, after string) string {
	if s == "" {
		return ""
	}
	return before + s + after
}
