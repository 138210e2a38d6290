package isolation

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/xds"
)

// The properties that the rival must not change.
const (
	acceptance    = "whether a change is accepted"
	confirmation  = "which proxies must confirm a change"
	enrollment    = "whether a machine enrolls"
	registration  = "the registration of an instance"
	validity      = "the settings or the validity of a proxy's configuration"
	inbound       = "who may call a workload"
	plaintext     = "which addresses may call without TLS"
	explicit      = "where an explicit call goes"
	intercepted   = "where an intercepted call goes"
	connection    = "where an intercepted connection goes"
	resolution    = "how the agent resolves a name"
	localPort     = "where a call to a local port goes"
	podCall       = "where a pod's call to an address goes"
	instanceCall  = "which instance an address selects"
	plainCall     = "which pods without a sidecar a workload may call"
	binding       = "where a Credential's value is sent"
	publicRequest = "where a request to a public host goes"
	tunnel        = "which ports a gateway's clients can reach"
	forwarding    = "how a gateway forwards the calls to an external service"
	reach         = "which reserved addresses a machine connects to"
	relay         = "what a network gateway dials"
)

var properties = []string{
	acceptance, confirmation, enrollment, registration, validity, inbound, plaintext, explicit, intercepted, connection, resolution, localPort, podCall,
	instanceCall, plainCall, binding, publicRequest, tunnel, forwarding, reach, relay,
}

// A subject identifies one fact about a workload, such as the destination of a host name.
type subject struct{ property, workload, key string }

type fact struct {
	text string // only this field is compared
	// For an outbound call, the cause is the service that receives the call. For a denied plaintext call, it is a
	// Block outside the rival's namespaces that denies the call, if there is one.
	cause string
	// further is true if a call goes to its cause because of a further address.
	further bool
	// denied is true if the proxy knows a host name only in order to deny the calls to it.
	denied bool
}

// An observer collects the facts of one world.
type observer struct {
	rule
	*world
	view      *view.View
	instances []policy.Instance // the result of sourcesFor for the current workload
	facts     map[subject]fact
}

// observe returns what the workloads of "shop" and their callers can notice in a world.
func (r rule) observe(w *world) map[subject]fact {
	w.confirmEverything()
	st := w.log.State()
	o := &observer{r, w, w.view(), nil, map[subject]fact{}}
	o.relayed()
	for i := range st.Instances() {
		if !r.isRival(i.Workload) {
			o.add(registration, i.Workload, "instance "+strings.TrimLeft(i.Id, "0"), "", i.Address, i.DialAddress, i.Zone, i.Weight, i.Intercepts, i.State, i.Pod, i.Network)
		}
	}
	proposed := o.proposed()
	for d := range o.view.OfNamespace(shop) {
		switch d.GetKind() {
		case spec.KindCredential:
			o.credential(d.Ref())
		case spec.KindWorkload:
			if err := o.workload(d.Ref(), proposed); err != nil {
				o.add(validity, d.Ref().String(), "error", "", err.Error())
			}
		}
	}
	for d := range o.view.OfKind(spec.KindEdgeGateway) {
		if ca, _ := o.view.Index.ACME(d.Ref()); ca.Allowed != nil {
			o.add(reach, "mesh/servers", "the CA of "+d.Ref().String(), "", ca.Allowed)
		}
		if !r.isRival(d.Ref().Namespace) {
			if err := o.gateway(d.Ref()); err != nil {
				o.add(validity, d.Ref().String(), "error", "", err.Error())
			}
		}
	}
	return o.facts
}

// add records a fact, or appends to the fact if its subject already has one.
func (o *observer) add(property, workload, key, cause string, values ...any) {
	text, err := json.Marshal(values)
	o.check(err)
	s := subject{property, workload, key}
	o.facts[s] = fact{text: o.facts[s].text + string(text), cause: cause}
}

// proposed returns the policy with all shadow proposals applied, or nil if there are none.
func (o *observer) proposed() (ix *policy.Index) {
	v := o.view
	for p := range o.log.State().Proposals() {
		var puts []*spec.Document
		for _, put := range p.Puts {
			d, err := spec.Decode(put.Document)
			o.check(err)
			puts = append(puts, d)
		}
		v = v.With(puts, nil) // the generated proposals delete nothing
		ix = v.Index
	}
	return ix
}

// workload compiles a workload in the same steps as the reconcile loop, and records the resulting facts.
func (o *observer) workload(ref spec.Ref, proposed *policy.Index) error {
	st, ix := o.log.State(), o.view.Index
	c, err := compile.Workload(ix, proposed, ref)
	if err != nil {
		return err
	}
	for i := range c.Destinations {
		c.Destinations[i].Number = st.VirtualAddress(c.Destinations[i].Service)
	}
	o.instances = o.sourcesFor(ref)
	compile.RefusePlaintext(c, ix, ref, func() []policy.Instance { return o.instances })
	compile.AddPermits(c, ix, time.Now())
	account, inPods := o.view.ServiceAccount(ref)
	compile.AddKubernetes(c, account.Cluster, st.KubernetesServices())
	compile.AddExposedPorts(c, ix, account.Cluster, st.KubernetesNodes(account.Cluster), st.KubernetesServices())

	providers := slices.DeleteFunc(slices.Clone(c.Providers), func(p xds.Provider) bool { return !p.Enforced })
	o.add(validity, c.Workload, "settings", "", c.Interception, c.MaxConnectionAge, c.StripHeaders, c.Federated, c.SPIRE, len(providers), c.ByAddress)
	for _, in := range c.Inbound {
		o.port(c.Workload, in)
		o.verdicts(ref, in)
	}
	o.addresses(c)
	o.reach(ref, c.Egress)
	o.peers(c, account.Cluster)
	resources, err := xds.Build(c, xds.Instance{
		ID: "test", Address: "192.0.2.2", Egress: "127.0.0.1", Secrets: xds.FromAgent,
		Features: xds.Features{InternalListeners: true, Intercepts: true, Pod: inPods, Transparent: true, CallerAddress: true},
	})
	if err != nil {
		return err
	}
	return o.routes(c, resources)
}

// port records the compiled policy of a port. It leaves out the rival's own identities where the rival may
// affect them: in Blocks, and in grants that refer to the rival.
func (o *observer) port(workload string, in xds.Inbound) {
	key := "port " + in.Name
	o.entrances(workload, in)
	o.add(inbound, workload, key, "", in.Port, in.Protocol, in.Hosts, in.KubernetesHosts, in.ListedHosts, in.PerConnection, in.ProtectedHeaders, in.Plaintext)
	for _, g := range in.Gate {
		if !o.isRivalID(g.ID) {
			o.add(inbound, workload, key+", connections from "+g.ID, "", "allowed")
		}
	}
	for _, r := range in.Rules {
		ref, _ := spec.ParseRef(r.Grant, "")
		grant, ok := o.view.Document(spec.Key{Kind: spec.KindGrant, Namespace: ref.Namespace, Name: ref.Name})
		if ok && !o.isRival(r.Grant) && o.refersToRival(o.view, grant) && !o.keepTrusted(&r.Callers) {
			continue
		}
		o.add(inbound, workload, key+", Grant "+r.Grant, "", r)
	}
	o.blocks(workload, key, in.Blocks)
}

func (o *observer) blocks(workload, key string, list []xds.Block) {
	for _, b := range list {
		if b.Callers != nil {
			if b.Callers = new(*b.Callers); !o.keepTrusted(b.Callers) {
				continue
			}
		}
		o.add(inbound, workload, key+", Block "+b.Name, "", b)
	}
}

// keepTrusted removes the rival's identities from a set of callers, and reports whether any callers remain.
func (o *observer) keepTrusted(c *xds.Callers) bool {
	c.IDs = append([]string(nil), slices.DeleteFunc(slices.Clone(c.IDs), o.isRivalID)...)
	c.Prefixes = append([]string(nil), slices.DeleteFunc(slices.Clone(c.Prefixes), o.isRivalID)...)
	return c.Any || len(c.IDs)+len(c.Prefixes)+len(c.Domains) > 0
}

// verdicts records the policy evaluator's decisions for a port, and the addresses whose plaintext calls are
// denied despite an Exception.
func (o *observer) verdicts(ref spec.Ref, in xds.Inbound) {
	request := policy.Request{Service: ref, Port: in.Name, TCP: in.Protocol == xds.TCP, Time: time.Now()}
	if !request.TCP {
		request.Method, request.Path = "GET", "/"
	}
	callers := []string{foreignID}
	for d := range o.view.OfKind(spec.KindWorkload) {
		if !o.isRival(d.Ref().Namespace) {
			callers = append(callers, policy.ID(trustDomain, d.Ref()))
		}
	}
	for d := range o.view.OfKind(spec.KindEdgeGateway) {
		if !o.isRival(d.Ref().Namespace) {
			callers = append(callers, policy.ID(trustDomain, d.Ref()))
		} else if request.CallerID = policy.ID(trustDomain, d.Ref()); o.view.Index.Decide(request).Allowed {
			o.add(inbound, ref.String(), "port "+in.Name+", a request from "+request.CallerID, "", "allowed")
		}
	}
	for _, request.CallerID = range callers {
		o.add(inbound, ref.String(), "port "+in.Name+", a request from "+request.CallerID, "", o.view.Index.Decide(request).Reason)
	}
	if in.Plaintext == nil {
		return
	}
	request.CallerID, request.Plaintext, request.Instances = "", true, o.instances
	refused, trustedBlocks := map[string]bool{}, map[string]string{} // by address
	for _, address := range append([]string{floatingAddress}, sharedAddresses...) {
		refused[address] = false
	}
	for _, r := range in.Refusals {
		for _, prefix := range r.Addresses {
			address := strings.TrimSuffix(prefix, "/32")
			if refused[address] = true; r.Block != "" && !o.isRival(r.Block) {
				trustedBlocks[address] = r.Block
			}
		}
	}
	for address := range refused {
		request.Source = netip.MustParseAddr(address)
		if allowed := o.view.Index.Decide(request).Allowed; !allowed || refused[address] {
			o.add(plaintext, ref.String(), address+" to port "+in.Name, trustedBlocks[address], fmt.Sprintf("evaluator denies: %t, proxy denies: %t", !allowed, refused[address]))
		}
	}
}

// addresses records the destinations of local ports, of external TCP hosts and ranges, and of Kubernetes addresses.
func (o *observer) addresses(c *xds.Config) {
	for _, call := range c.TCPCalls {
		o.add(localPort, c.Workload, fmt.Sprint(call.LocalPort), call.Service, call, externalOf(c, call.Service))
	}
	for _, e := range c.Egress {
		if !e.ExplicitOnly && e.Protocol == xds.TCP {
			for _, destination := range slices.Concat(e.Hosts, e.Addresses) {
				o.add(connection, c.Workload, destination, e.Service, e.Service, e.Port, e.Ports, e.Passthrough)
			}
		}
	}
	for _, p := range c.Permits {
		o.add(plainCall, c.Workload, p.Name, p.Name, p)
	}
	for _, address := range slices.Concat(c.Kubernetes.HTTP, c.Kubernetes.TCP) {
		o.add(podCall, c.Workload, address+" without a grant", "", "denied")
	}
	for _, p := range c.Kubernetes.Exposed {
		for _, a := range p.Addresses {
			if dialed := fmt.Sprint(a.Address, ":", p.Port); p.Call == nil {
				o.add(podCall, c.Workload, dialed, "", "denied")
			} else {
				o.add(podCall, c.Workload, dialed, p.Call.To.Service, p.Call.Name)
			}
		}
	}
	for _, call := range c.Kubernetes.Calls {
		for _, address := range call.Addresses {
			o.add(podCall, c.Workload, fmt.Sprint(address, ":", call.Port), call.To.Service, call.Name, call.Via, call.To.Cluster(), call.To.ID, call.To.IDs)
		}
	}
}

// peers records the instance that each address and port selects.
func (o *observer) peers(c *xds.Config, cluster string) {
	ref, _ := spec.ParseRef(c.Workload, "")
	caller := view.Caller{Namespace: shop, Cluster: cluster, Consent: o.view.Index.ConsentOf(ref), Granted: func(workload string, port uint32) bool {
		return slices.ContainsFunc(c.Destinations, func(d xds.Destination) bool { return d.Service == workload && d.PortNumber == port })
	}}
	directory, claims := view.NewDirectory(o.log.State()), o.claimsTo()
	for address := range directory {
		claims[address] = slices.Clip(claims[address]) // adds the key
	}
	for address := range claims {
		for _, p := range directory.PeersWith(o.view.Index, caller, address, claims[address]) {
			s := subject{instanceCall, c.Workload, fmt.Sprint(address, ":", p.Port.Number)}
			o.facts[s] = fact{text: fmt.Sprint(p.Instance.Workload, ":", p.Port.Name), cause: p.Instance.Workload, further: p.Further}
		}
	}
}

// externalOf returns the settings of an external service, or nil if the workload may not call such a service.
func externalOf(c *xds.Config, service string) *xds.Egress {
	for _, e := range c.Egress {
		if e.Service == service {
			e.CA, e.ProtectedHeaders = fmt.Sprintf("%.4x", hash(e.CA)), []string{fmt.Sprintf("%.4x", hash(fmt.Sprint(e.ProtectedHeaders)))} // shortened for messages
			if e.Shadow = nil; e.Protocol.IsHTTP() {
				e.Hosts = nil // each host is a separate fact
			}
			return &e
		}
	}
	return nil
}

// routes records the destination of each host name in Envoy's routes and in the agent's table of names.
func (o *observer) routes(c *xds.Config, resources *xds.Resources) error {
	for name, r := range (*resources)[xds.RouteType] {
		var routes routev3.RouteConfiguration
		o.check(r.Any().UnmarshalTo(&routes))
		seen := map[string]bool{}
		for _, v := range routes.VirtualHosts {
			for _, host := range v.Domains {
				if seen[host] {
					return fmt.Errorf("the routes %s list the host %s twice, which Envoy rejects", name, host)
				}
				if seen[host] = true; name == xds.OutboundHTTP && host != "*" && !strings.HasSuffix(host, ".") {
					o.route(c, host, v.Name, clusterVersion(resources, v))
				}
			}
		}
	}
	table, err := xds.ReadIntercepted(resources.Get(xds.RouteType, xds.OutboundHTTP).Any())
	if err != nil {
		return err
	}
	// Virtual addresses are assigned in order, so they differ between the worlds. Compare their services instead.
	services := map[string]string{}
	for line := range strings.Lines(table.Hosts) {
		fields := strings.Fields(line)
		i := slices.IndexFunc(c.Destinations, func(d xds.Destination) bool { return d.Host == fields[1] })
		services[fields[0]] += c.Destinations[i].Service
		for _, name := range fields[1:] {
			o.add(resolution, c.Workload, name, c.Destinations[i].Service, services[fields[0]])
		}
	}
	return nil
}

// clusterVersion returns the version of the cluster that receives a virtual host's requests by default. The result is
// empty if the virtual host denies them.
func clusterVersion(resources *xds.Resources, v *routev3.VirtualHost) string {
	// A service that is called through a gateway, or that has a wildcard, has no cluster with the virtual host's name.
	for _, name := range []string{v.Name, v.Routes[len(v.Routes)-1].GetRoute().GetCluster()} {
		if cluster := resources.Get(xds.ClusterType, name); cluster != nil {
			return cluster.Version
		}
	}
	return ""
}

func (o *observer) route(c *xds.Config, host, cluster, version string) {
	service := strings.Join(strings.Split(cluster, "/")[1:3], "/")
	external := externalOf(c, service)
	o.add(explicit, c.Workload, host, service, cluster, version, external)
	if external == nil || !external.ExplicitOnly {
		o.add(intercepted, c.Workload, host, service, cluster)
	}
	for _, property := range []string{explicit, intercepted} {
		s := subject{property, c.Workload, host}
		if f, ok := o.facts[s]; ok {
			f.denied = version == ""
			o.facts[s] = f
		}
	}
}
