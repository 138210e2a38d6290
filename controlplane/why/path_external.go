package why

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// dial returns the destination that the application dials. The port is 0 if the description has none.
func (t target) dial() policy.Dial {
	d := policy.Dial{Host: t.host, Port: uint32(t.port), Protocol: policy.TCP}
	if address, ok := t.address(); ok {
		d.Host, d.Address = "", address.Addr()
	}
	if t.scheme == "https" || t.scheme == "wss" {
		d.Protocol = policy.TLS
	} else if t.isHTTP() {
		d.Protocol, d.Port = policy.HTTP, cmp.Or(d.Port, uint32(defaultPorts["http"]))
	}
	return d
}

// whyNotByName returns the reason why an instance's calls do not reach external services by their real names, and the
// fix. The reason is empty if they do.
func (w *trace) whyNotByName(from *Instance) (reason, hint string) {
	switch {
	case from == nil || !from.canIntercept() || from.Record.GetPod().GetUnwatched():
		return "the caller's agent does not intercept calls", "run the agent with --intercept"
	case !w.intercepts(from):
		return fmt.Sprintf(`Workload %s sets "intercept: off"`, w.caller), "remove the setting"
	case !from.isCurrent():
		return "the caller's agent is too old to route external services by their names", "upgrade the agent or recreate the pod"
	case !w.config.ByAddress && !w.refuses(from):
		return "the mesh routes by name", `set "routing: address" in the Mesh`
	}
	return "", ""
}

// pathToExternal returns the path of a call to a name or address of an external service. It returns false if the
// destination belongs to no external service, or if the call can reach the service only through the proxy's own ports.
func (w *trace) pathToExternal(from *Instance) (path, bool) {
	d := w.target.dial()
	service, found := w.Index.ExternalDialed(w.caller, d)
	reason, hint := w.whyNotByName(from)
	if from == nil || !found {
		return w.pathToUnlistedPort(from, d, reason == "")
	}
	e, _ := w.Index.External(service)
	_, hasLocalPort := w.tcpCall(service, spec.ExternalPort)
	switch {
	case reason != "" && w.refuses(from):
		return path{}.says(wrong, hint, "the call to %s is refused, because %s", service, reason), true
	case reason != "" && (e.Passthrough || w.target.terminated) && d.Protocol != policy.HTTP && !hasLocalPort:
		return to(explicit, service, spec.ExternalPort).says(unknown, hint+", or set https_proxy in the application's environment",
			"the call bypasses the grants of %s unless the application sets https_proxy=http://%s, because %s", service, from.egress(spec.EgressPort), reason), true
	case reason != "":
		return path{}, false
	case w.Index.Unaccepted(w.caller, service):
		return w.leavesMesh(from, fmt.Sprintf("%s has not accepted the external service %s", w.caller, service), policy.AcceptHint(w.caller, service)), true
	case w.Index.PassesDial(w.caller, service):
		return w.leavesMesh(from, fmt.Sprintf("%s has no grant for %s, which belongs to another namespace", w.caller, service), ""), true
	}
	how := "the proxy forwards the connection unchanged"
	switch {
	case w.target.terminated:
		how = "the proxy terminates TLS, authorizes each request and adds TLS again"
	case e.Protocol != policy.TCP && d.Protocol == policy.HTTP && e.Plaintext:
		how = "the proxy authorizes each request"
	case e.Protocol != policy.TCP && d.Protocol == policy.HTTP:
		how = "the proxy authorizes each request and adds TLS"
	case !e.Passthrough && !e.Plaintext:
		how = "the proxy adds TLS"
	}
	return to(intercepted, service, spec.ExternalPort).says(ok, "", "the call is intercepted, %s selects the external service %s, and %s", d.Server(), service, how), true
}

// pathToUnlistedPort returns the path of an intercepted call to the host of an external service that lacks the port.
func (w *trace) pathToUnlistedPort(from *Instance, d policy.Dial, byName bool) (path, bool) {
	anyPort := d
	anyPort.Port = 0
	service, found := w.Index.ExternalDialed(w.caller, anyPort)
	if _, hasLocalPort := w.tcpCall(service, spec.ExternalPort); !found || !byName || hasLocalPort {
		return path{}, false
	}
	if e, _ := w.Index.External(service); e.PortRanges != nil {
		return w.leavesMesh(from, fmt.Sprintf("port %d is not among the ports of the external service %s, which are %s", d.Port, service, strings.Join(e.AllPorts().Strings(), ", ")),
			fmt.Sprintf("add the port to portRanges or ports in Service %s", service)), true
	}
	return w.leavesMesh(from, fmt.Sprintf("the external service %s does not list port %d", service, d.Port),
		fmt.Sprintf("add the port to Service %s, or declare another Service for the port", service)), true
}

// pathToExternalService returns the path of a call that names an external service of the spec.
func (w *trace) pathToExternalService(from *Instance, p path) path {
	e, _ := w.Index.External(p.service)
	_, hasLocalPort := w.tcpCall(p.service, p.portName)
	switch reason, _ := w.whyNotByName(from); {
	case from == nil, hasLocalPort, w.Index.Unaccepted(w.caller, p.service):
	case reason == "":
		p.transport = intercepted
		if !w.isTCP(p) {
			return p.says(ok, "", "the call is intercepted, so the application can call http://%s", firstServer(e))
		}
		return p.says(ok, "", "the call is intercepted, so the application can connect to %s on port %d", firstServer(e), e.Port)
	case e.Passthrough && w.isTCP(p) && e.Protocol != policy.TCP:
		return p.says(ok, "", "the application must set https_proxy=http://%s, because %s", from.egress(spec.EgressPort), reason)
	}
	return p
}

func firstServer(e *policy.External) string {
	if len(e.Hosts) == 0 && len(e.Addresses) > 0 {
		return e.Addresses[0].String()
	}
	return slices.Concat(e.Hosts, []string{""})[0]
}

// rangePort returns the dialed port if it is in a port range of the external service, and 0 otherwise.
func (w *trace) rangePort() uint32 {
	if port := uint32(w.target.port); w.external.PortRanges.Contains(port) {
		return port
	}
	return 0
}

// checkPortRanges checks that the callers' agents can intercept a call that may need a port range.
func (w *trace) checkPortRanges() {
	if w.external == nil || w.external.PortRanges == nil || !w.allowed || w.transport != intercepted || slices.Contains(w.external.Ports, uint32(w.target.port)) {
		return
	}
	w.checkEach("caller", w.caller, w.callers, func(i *Instance) fault {
		if !i.Connected || i.PortRanges {
			return fault{}
		}
		return faultf(codeNoPortRanges, "upgrade the agent or recreate the pod",
			"may treat the calls to the port ranges of %s like calls to an undeclared destination, because its agent is too old", w.service)
	}, func(int) {})
}
