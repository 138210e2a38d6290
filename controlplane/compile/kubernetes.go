package compile

import (
	"cmp"
	"fmt"
	"iter"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/xds"
)

// AddKubernetes adds Kubernetes Services to a workload's configuration. If a Service routes to the workload,
// the workload's ports accept the Service's host names. If a Service is in the given cluster, AddKubernetes
// adds the addresses at which the workload's pods call it. Adding an address does not grant access, because
// calls to it are routed only to destinations that the workload is already allowed to call.
//
// A Service that the workload may not call adds only its ClusterIP and at most maxTCPPorts ports. Call AddPermits
// first, so that the workload can reach pods that have no sidecar.
func AddKubernetes(c *xds.Config, cluster string, services iter.Seq[*logv1.KubernetesService]) {
	all := slices.Collect(services)
	addServedHosts(c, servedBy(all))
	addServiceCalls(c, newClusterServices(cluster, all))
}

// These types are the keys of the Kubernetes Services in a Batch's Memo.
type (
	servicesKey struct{}
	servedKey   struct{}
	exposedKey  struct{}
	clusterKey  string

	// serviceCallsKey holds the inputs of addServiceCalls that can differ between the workloads of a Batch.
	serviceCallsKey struct {
		first                       *xds.Destination // identifies a shared list, together with its length
		length                      int
		namespace, cluster, permits string
		byAddress, refuseOthers     bool
	}
)

// minSharedCalls is the minimum number of destinations for which a Batch caches the result of addServiceCalls.
const minSharedCalls = 32

// AddKubernetes is like the function AddKubernetes, but workloads that share their destinations also share Config.Kubernetes.
// All calls must pass the same Services, in a sequence that supports several passes.
func (b *Batch) AddKubernetes(c *xds.Config, cluster string, services iter.Seq[*logv1.KubernetesService]) {
	all := b.collect(services)
	if len(all) == 0 {
		return
	}
	addServedHosts(c, cached(b.memo, servedKey{}, func() map[string][]*logv1.KubernetesService { return servedBy(all) }))
	index := b.servicesIn(cluster, services)
	if len(c.Destinations) < minSharedCalls {
		addServiceCalls(c, index)
		return
	}
	key := serviceCallsKey{&c.Destinations[0], len(c.Destinations), "", cluster, fmt.Sprint(c.Permits), c.ByAddress, c.Interception.RefuseOthers}
	if index.ownFirst != nil {
		key.namespace, _, _ = strings.Cut(c.Workload, "/")
	}
	if omitsShortNames(c) {
		key.first = cached(b.memo, originKey{key.first}, func() *xds.Destination { return key.first })
	}
	c.Kubernetes = cached(b.memo, key, func() xds.Kubernetes {
		addServiceCalls(c, index)
		c.Kubernetes.Excluded = slices.Clip(c.Kubernetes.Excluded) // AddCollector appends to the list
		return c.Kubernetes
	})
}

// ReordersServices reports whether AddKubernetes processes the Services of a cluster in another order than it did in an
// earlier Batch. The order can affect every workload in the cluster, even if only a headless Service or a pod has changed.
func (b *Batch) ReordersServices(cluster string, services iter.Seq[*logv1.KubernetesService], old *Batch, oldServices iter.Seq[*logv1.KubernetesService]) bool {
	return !b.servicesIn(cluster, services).sameOrder(old.servicesIn(cluster, oldServices))
}

func (b *Batch) collect(services iter.Seq[*logv1.KubernetesService]) []*logv1.KubernetesService {
	return cached(b.memo, servicesKey{}, func() []*logv1.KubernetesService { return slices.Collect(services) })
}

func (b *Batch) servicesIn(cluster string, services iter.Seq[*logv1.KubernetesService]) *clusterServices {
	return cached(b.memo, clusterKey(cluster), func() *clusterServices { return newClusterServices(cluster, b.collect(services)) })
}

// omitsShortNames reports whether the calls of a workload lack the names and settings of their destinations that depend on
// its namespace, so that all namespaces can share them. A mesh that routes by address accepts every host at a Service's address.
func omitsShortNames(c *xds.Config) bool { return c.ByAddress && len(c.Destinations) > maxShortList }

// servedBy returns the Services that route to each workload.
func servedBy(services []*logv1.KubernetesService) map[string][]*logv1.KubernetesService {
	out := map[string][]*logv1.KubernetesService{}
	for _, s := range services {
		for _, b := range s.Backends {
			if list := out[b.Workload]; len(list) == 0 || list[len(list)-1] != s {
				out[b.Workload] = append(list, s)
			}
		}
	}
	return out
}

// addServedHosts lets the workload's ports accept the host names of the Services that route to the workload.
func addServedHosts(c *xds.Config, served map[string][]*logv1.KubernetesService) {
	for _, s := range served[c.Workload] {
		for i := range c.Inbound {
			c.Inbound[i].KubernetesHosts = append(c.Inbound[i].KubernetesHosts, hostsOf(s)...)
		}
	}
}

// addServiceCalls fills in Config.Kubernetes.
func addServiceCalls(c *xds.Config, index *clusterServices) {
	k := &kubernetes{Config: c, dualStack: map[*logv1.KubernetesService]bool{}, services: index.relevantTo(c)}
	if index.denied != nil {
		c.Kubernetes.HTTP, c.Kubernetes.TCP = index.http, index.tcp
	}
	own, others := k.partition(func(s *logv1.KubernetesService) bool { return index.ownFirst[s] && k.isOwn(s) })
	// The first Service to claim an address keeps it. The workload's own namespace goes first, so that no
	// other namespace can take over one of its addresses.
	for _, group := range [][]*logv1.KubernetesService{own, others} {
		for _, s := range group {
			switch {
			case s.Address == "" || !k.claimClusterIPs(s):
			case index.denied[s]:
				k.addClusterIP(s)
			case len(s.Backends) > 0:
				k.denyByDefault(s)
				k.addClusterIP(s)
			case c.ByAddress:
				k.addUnmeshed(s)
			}
		}
		for _, s := range group {
			if s.Address == "" {
				k.addHeadless(s, index.ownFirst[s] && k.isOwn(s))
			}
		}
	}
	// Two Services that select the same pod must keep their order, even if only one of them is in ownFirst.
	if index.ownFirst != nil {
		own, others = k.partition(k.isOwn)
	}
	for _, s := range slices.Concat(own, others) {
		k.addPlainPods(s)
	}
}

// EndpointsName returns the name of the endpoint set for one port of a Kubernetes Service.
func EndpointsName(s *logv1.KubernetesService, p *logv1.KubernetesPort) string {
	return fmt.Sprintf("kubernetes/%s/%s/%s/%d", s.Cluster, s.Namespace, s.Name, p.Port)
}

// kubernetes holds the state of one call to AddKubernetes.
type kubernetes struct {
	*xds.Config
	claimed   map[string]bool                   // addresses already in use
	byService map[string][]xds.Destination      // built on demand
	headless  map[string]int                    // the positions of the calls to headless Services, by name
	dualStack map[*logv1.KubernetesService]bool // the Services that have claimed a second ClusterIP
	services  []*logv1.KubernetesService        // the Services that may affect the workload
}

// partition separates the Services that match a condition from the rest, and preserves their order.
func (k *kubernetes) partition(matches func(*logv1.KubernetesService) bool) (matching, rest []*logv1.KubernetesService) {
	for _, s := range k.services {
		if matches(s) {
			matching = append(matching, s)
		} else {
			rest = append(rest, s)
		}
	}
	return matching, rest
}

// isOwn reports whether a Service routes to the mesh namespace of the workload that is being configured. All
// backends of a Service are in one mesh namespace.
func (k *kubernetes) isOwn(s *logv1.KubernetesService) bool {
	namespace, _, _ := strings.Cut(k.Workload, "/")
	if len(s.Backends) > 0 {
		return strings.HasPrefix(s.Backends[0].Workload, namespace+"/")
	}
	i := slices.IndexFunc(s.Ports, func(p *logv1.KubernetesPort) bool { return len(p.Endpoints) > 0 })
	return i >= 0 && strings.HasPrefix(s.Ports[i].Endpoints[0].Workload, namespace+"/")
}

// The claim method marks an address as used and reports whether it was still free, so that each address is
// configured only once. While a Kubernetes cluster is changing, its observed state can list the same address
// for two Services or pods.
func (k *kubernetes) claim(address string) bool {
	if k.claimed == nil {
		k.claimed = map[string]bool{}
	}
	free := !k.claimed[address]
	k.claimed[address] = true
	return free
}

// ports returns the ports of a service that the workload may call.
func (k *kubernetes) ports(service string) []xds.Destination {
	if k.byService == nil {
		k.byService = map[string][]xds.Destination{}
		for _, d := range k.Destinations {
			if omitsShortNames(k.Config) {
				d.Aliases, d.ServiceNames, d.Further, d.Floating = nil, nil, false, false
			}
			k.byService[d.Service] = append(k.byService[d.Service], d)
		}
	}
	return k.byService[service]
}

// destinations returns the mesh destinations behind a Kubernetes Service that the workload may call, by port
// number. If several backends serve a port, the first backend wins.
func (k *kubernetes) destinations(s *logv1.KubernetesService) (out map[uint32]xds.Destination) {
	for _, b := range slices.Backward(s.Backends) {
		for _, d := range k.ports(cmp.Or(s.Service, b.Workload)) {
			if out == nil {
				out = map[uint32]xds.Destination{}
			}
			out[d.PortNumber] = d
		}
	}
	return out
}

// maxTCPPorts limits the ports of one Service that a configuration lists only to deny calls to them.
const maxTCPPorts = 8

// denyByDefault stops the calls to a ClusterIP that no grant allows, on all ports. The proxy responds with a
// 403, except on TCP ports, where it closes the connection. If a Service has too many TCP ports to list, the
// proxy closes denied connections to the Service's HTTP ports as well.
func (k *kubernetes) denyByDefault(s *logv1.KubernetesService) {
	out := &k.Kubernetes
	for _, address := range k.clusterIPs(s) {
		var tcp []string
		for _, p := range s.Ports {
			if p.Tcp && len(tcp) <= maxTCPPorts {
				tcp = append(tcp, withPort(address, p.Port))
			}
		}
		if len(tcp) > maxTCPPorts || len(tcp) > 0 && len(tcp) == len(s.Ports) {
			out.TCP = append(out.TCP, address)
		} else {
			out.HTTP, out.TCP = append(out.HTTP, address), append(out.TCP, tcp...)
		}
	}
}

// clusterIPs returns the ClusterIPs of a Service, without a second address that another Service has claimed.
func (k *kubernetes) clusterIPs(s *logv1.KubernetesService) []string {
	if k.dualStack[s] {
		return []string{s.Address, s.SecondAddress}
	}
	return []string{s.Address}
}

// claimClusterIPs claims the ClusterIPs of a Service, and reports whether the first one was still free.
func (k *kubernetes) claimClusterIPs(s *logv1.KubernetesService) bool {
	if !k.claim(s.Address) {
		return false
	}
	if s.SecondAddress != "" && k.claim(s.SecondAddress) {
		k.dualStack[s] = true
	}
	return true
}

// withPort joins an IP address and a port.
func withPort(address string, port uint32) string { return urlHost(address) + ":" + fmt.Sprint(port) }

// urlHost returns an IP address as it appears before a port.
func urlHost(address string) string {
	if strings.Contains(address, ":") {
		return "[" + address + "]"
	}
	return address
}

// addClusterIP adds outbound routes to the ports of a ClusterIP that the workload may call.
func (k *kubernetes) addClusterIP(s *logv1.KubernetesService) {
	callable := k.destinations(s)
	if callable == nil && len(k.Permits) == 0 {
		return
	}
	for _, p := range s.Ports {
		k.addPort(s, p, callable)
	}
}

// addPort adds an outbound route to one port of a ClusterIP, if the workload may call the port. The callable
// parameter is the result of the destinations method.
func (k *kubernetes) addPort(s *logv1.KubernetesService, p *logv1.KubernetesPort, callable map[uint32]xds.Destination) {
	to, ok := callable[p.Target]
	if len(p.Endpoints) > 0 && s.Service == "" {
		to, ok = k.chooseGroups(s, p)
	}
	if !ok || !k.claim(withPort(s.Address, p.Port)) {
		return
	}
	call := newCall(EndpointsName(s, p), s, to, xds.ViaEndpoints)
	call.Addresses, call.Port, call.ClusterIP = k.clusterIPs(s), p.Port, true
	switch {
	case s.ClientAffinity:
		// This replaces the port's own affinity. It has no timeout, and a new pod takes over its share of the callers.
		call.To.Affinity = xds.Affinity{Caller: true} // needs a cluster of its own, even for a mesh service
	case s.Service != "":
		call.Via = xds.ViaDestination
	}
	if s.Service == "" && len(s.Backends) > 1 {
		call.Hosts, call.To.ID = hostsOf(s), "" // the backends have no other host name in common
		for _, b := range s.Backends {
			ref, _ := spec.ParseRef(b.Workload, "") // valid, because it comes from an enrolled instance
			call.To.IDs = append(call.To.IDs, policy.ID(k.TrustDomain, ref))
		}
	}
	k.routeCall(&call, s, p, to)
	k.Kubernetes.Calls = append(k.Kubernetes.Calls, call)
}

// addHeadless adds outbound routes to the pod addresses of a headless Kubernetes Service. It creates one
// xds.KubernetesCall for each workload and port. If another Service has already added pods of the same
// workload, the new addresses are appended to the existing entry. A Service of the workload's own namespace claims its
// addresses even without a grant.
func (k *kubernetes) addHeadless(s *logv1.KubernetesService, own bool) {
	out := &k.Kubernetes
	for _, b := range s.Backends {
		ports := k.ports(b.Workload)
		if len(ports) == 0 && !own {
			continue
		}
		addresses := slices.DeleteFunc(slices.Clone(b.Addresses), func(a string) bool { return !k.claim(a) })
		for _, to := range ports {
			call := newCall("pods/"+to.Service+"/"+to.Port, s, to, xds.ViaAddress)
			call.Addresses, call.Port = slices.Clip(addresses), to.PortNumber
			if i, ok := k.headless[call.Name]; ok {
				had := &out.Calls[i]
				had.Addresses, had.Hosts = append(had.Addresses, addresses...), append(had.Hosts, call.Hosts...)
			} else {
				if k.headless == nil {
					k.headless = map[string]int{}
				}
				k.headless[call.Name] = len(out.Calls)
				out.Calls = append(out.Calls, call)
			}
		}
	}
}

func newCall(name string, s *logv1.KubernetesService, to xds.Destination, via xds.Via) xds.KubernetesCall {
	hosts := hostsOf(s)
	to.Routes = nil // see routeCall
	return xds.KubernetesCall{Name: name, To: to, Via: via, Host: hosts[0], Hosts: slices.Concat(hosts, []string{to.Host}, to.Aliases)}
}

// hostsOf returns the in-cluster host names of a Service, starting with the fully qualified name.
func hostsOf(s *logv1.KubernetesService) []string {
	qualified := s.Name + "." + s.Namespace
	hosts := []string{qualified + ".svc." + s.Domain, qualified + ".svc", qualified, s.Name}
	if s.Address != "" {
		for _, address := range []string{s.Address, s.SecondAddress} {
			if address != "" {
				hosts = append(hosts, urlHost(address))
			}
		}
		return hosts
	}
	for _, h := range hosts {
		hosts = append(hosts, "*."+h) // pod names such as db-0.db
	}
	return hosts
}
