package why

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/xds"
)

// Network holds the addresses that applications dial. Callbacks that are nil find nothing.
type Network struct {
	// Cluster is the Kubernetes cluster of the caller's pods, or "" if the caller has none.
	Cluster string
	// Services lists the Kubernetes Services that are backed by the mesh and that the user may inspect.
	Services []*logv1.KubernetesService
	// Nodes has the addresses of the nodes in Cluster. It may be nil.
	Nodes *logv1.KubernetesNodes
	// Partial is true if the user may not inspect all of the caller's calls. Services may then lack the destination.
	Partial bool
	// Number returns the number of a service's virtual address, or 0 if it has none.
	Number func(service string) uint32
	// ServiceAt returns the service and port that a call to a virtual address is meant for, regardless of grants.
	ServiceAt func(dialed netip.AddrPort, host string) (spec.Ref, string)
	// PeerAt returns the ID of the instance that an address selects for a calling instance, or the reason why the
	// address selects none.
	PeerAt func(from *Instance, dialed netip.AddrPort) (string, error)
	// At returns the instances that claim an address.
	At func(netip.Addr) []*Instance
	// Sources returns the instances that count as the source of a plaintext call from an address.
	Sources func(netip.Addr) []policy.Instance
	// SourcesAt is like Sources, but considers the networks of the callee. If it is set, Sources is not used.
	SourcesAt func(callee spec.Ref, from netip.Addr) []policy.Instance
}

// transport describes how a call travels to the callee.
type transport uint8

const (
	explicit    transport = iota // the application connects to a port of its proxy
	intercepted                  // the application's connection is redirected to its proxy
	plaintext                    // the call bypasses the caller's proxy, and arrives at the callee's proxy without TLS
	local                        // the call stays on its host, and bypasses both proxies
)

// finding is the result of a check that has not been added to the response yet.
type finding struct{ part, state, message, hint string }

// path describes where the calls of one caller instance go. Instances of one workload can have different paths, and
// one instance has several paths if a Kubernetes Service selects pods of several workloads.
type path struct {
	transport transport
	service   spec.Ref // zero if the call reaches no service
	portName  string
	authority string // the Host header that the callee receives; empty means a name that the callee accepts
	cluster   string // the Envoy cluster in the caller's proxy, if it is not the service's own cluster
	// route is the result of the route check, or the zero value for a call to the proxy's own ports. If the policy
	// denies the call, the result is omitted, because the denial explains it better.
	route finding

	backend      backend
	inKubernetes bool // the application has dialed a Kubernetes Service

	entered *policy.BackendVisit // the callee's decision; set only if the caller is a gateway

	selects   bool // the call reaches only the instances in the "only" field
	only      []*Instance
	byAddress bool       // the dialed address selects the instances, so their readiness is irrelevant
	further   netip.Addr // the dialed address, if it is a further address of the instance
	plainPods int        // the number of pods without a sidecar that also receive the calls
}

// to returns a path to a port of a service.
func to(t transport, service spec.Ref, port string) path {
	return path{transport: t, service: service, portName: port}
}

// toDestination returns the path of an intercepted call to a destination of the caller's proxy.
func (w *trace) toDestination(d *xds.Destination, from *Instance) path {
	service, _ := spec.ParseRef(d.Service, "") // valid, because it comes from the index
	p := to(intercepted, service, d.Port)
	if w.routesByAddress(from) || d.HasName(w.target.hostName()) { // otherwise the proxy replaces the Host
		p.authority = w.target.authority()
	}
	return p
}

// says returns the path with the given result of the route check.
func (p path) says(state, hint, format string, args ...any) path {
	p.route = finding{"route", state, fmt.Sprintf(format, args...), hint}
	return p
}

// at returns the path, limited to the instance that the dialed address selects.
func (p path) at(i *Instance) path {
	p.selects, p.only, p.byAddress = true, []*Instance{i}, true
	return p
}

// unknownName returns the path of a call to a name or port that does not exist.
func unknownName(hint, format string, args ...any) path {
	return path{route: finding{"names", wrong, fmt.Sprintf(format, args...), hint}}
}

// compileCaller compiles the configuration of the caller's proxies, so that the routes in a response are those that
// the proxies have.
func (w *trace) compileCaller() (err error) {
	if w.caller == (spec.Ref{}) {
		w.config = &xds.Config{}
		return nil
	}
	if w.config, err = compile.Workload(w.Index, nil, w.caller); err != nil {
		return err
	}
	for i := range w.config.Destinations {
		if d := &w.config.Destinations[i]; w.Network.Number != nil {
			d.Number = w.Network.Number(d.Service)
		}
	}
	compile.AddPermits(w.config, w.Index, w.Now)
	compile.AddKubernetes(w.config, w.Network.Cluster, slices.Values(w.Network.Services))
	compile.AddExposedPorts(w.config, w.Index, w.Network.Cluster, w.Network.Nodes, slices.Values(w.Network.Services))
	return nil
}

// pathsFrom returns the paths of the calls from one instance. The instance is nil if the caller is not a workload of
// this mesh.
func (w *trace) pathsFrom(from *Instance) []path {
	dialed, isAddress := w.target.address()
	switch {
	case w.target.service != "":
		return w.pathsToService(from)
	case isAddress && dialed.Port() == 0:
		return []path{unknownName("add the port, as in "+netip.AddrPortFrom(dialed.Addr(), 8080).String(), "the address %s has no port", dialed.Addr())}
	case isAddress:
		return w.pathsToAddress(from, dialed)
	case w.isFederated(), from != nil && w.target.port == spec.EgressPort:
		return []path{w.pathByHost(explicit)}
	}
	return w.pathsToName(from)
}

// isFederated reports whether the caller belongs to another trust domain.
func (w *trace) isFederated() bool { return w.caller == (spec.Ref{}) && !w.nonMesh.IsValid() }

// intercepts reports whether an instance's outbound calls are redirected to its proxy and routed by the mesh.
func (w *trace) intercepts(from *Instance) bool {
	return from != nil && from.canIntercept() && w.config.Interception.Mode != xds.InterceptOff
}

// refuses reports whether an instance's calls to destinations outside the mesh are refused.
func (w *trace) refuses(from *Instance) bool {
	return w.intercepts(from) && w.config.Interception.RefuseOthers
}

func (w *trace) routesByAddress(from *Instance) bool { return w.config.ByAddress && from.isCurrent() }

func (i *Instance) canIntercept() bool { return i.Intercepts || i.Pod != "" }

// isCurrent reports whether an instance's agent can route by address. The servers do not know the version of a
// disconnected agent, and another check reports that agent.
func (i *Instance) isCurrent() bool { return i.Transparent || !i.Connected }

// has reports whether an instance claims an address.
func (i *Instance) has(a netip.Addr) bool {
	return i.Address == a.String() || i.Record.GetAddress() == a.String() || i.Record.GetPod().GetSecondAddress() == a.String()
}

func (i *Instance) workload() spec.Ref {
	ref, _ := spec.ParseRef(i.Workload, "") // the API enrolls only valid workload names
	return ref
}

// egress returns the address on which an instance's proxy accepts calls from its application.
func (i *Instance) egress(port uint32) netip.AddrPort {
	a, err := netip.ParseAddr(i.Egress)
	if err != nil {
		a = localhost
	}
	return netip.AddrPortFrom(a, uint16(port))
}

// portNumbered returns the name of a service's port, or "" if the service has no port with that number.
func (w *trace) portNumbered(service spec.Ref, number uint32) string {
	for _, b := range w.Index.Backends(service) {
		if b.Number == number {
			return b.Port
		}
	}
	return ""
}

// leavesMesh returns the path of a call that the mesh does not route. The reason states why.
func (w *trace) leavesMesh(from *Instance, reason, hint string) path {
	switch {
	case w.Network.Partial && (from == nil || from.Pod != ""):
		return path{}.says(unknown, "ask an editor of the caller's namespace",
			"could not check the destination, because you may inspect only calls to or from your own namespaces")
	case w.refuses(from):
		return path{}.says(wrong, cmp.Or(hint, "call a service of the mesh, or declare the destination as an external Service"),
			`%s, and Workload %s sets "otherDestinations: refuse"`, reason, w.caller)
	}
	return path{}.says(unknown, hint, "%s, so the mesh neither routes nor denies the call", reason)
}
