package xds

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
)

// Build returns one proxy's listeners, clusters, routes and extensions. It omits endpoints, secrets and
// gates, because they change independently of the Config. It returns an error if the configuration or the
// instance is invalid.
//
// Each version is the hash of the resource's Body. Prepare hashes the shared part of a large resource separately, so it may
// assign a different version to the same content.
func Build(c *Config, in Instance) (*Resources, error) {
	p, err := Prepare(c, in.HostFeatures())
	if err != nil {
		return nil, err
	}
	r, err := p.ForInstance(in)
	if err != nil {
		return nil, err
	}
	for _, resource := range r.All() {
		resource.Body, resource.tail, resource.omitted = resource.Any(), nil, 0
		resource.Version = version(resource.Body.GetValue())
	}
	return r, nil
}

// Prepared holds the resources shared by all proxies that have the same configuration. Only the listener
// addresses differ between those proxies. A Prepared value is immutable once its Intern method has been
// called.
type Prepared struct {
	config           *Config
	host             HostFeatures
	cache            *Cache // may be nil
	catalogs         catalogs
	parts            []*builtPart
	built            []*builtPart  // the parts that no earlier Prepared value has
	borrowed         []string      // the types whose map in the shared field belongs to other Prepared values too
	clusters         *clusterTable // keeps the table of all clusters alive; may be nil
	shared           Resources     // clusters, routes and extensions
	listeners        []*unboundListener
	listenersVersion string // hash of all listeners, without their addresses
}

// Prepare builds the resources shared by all proxies that have configuration c and the given host features.
// Call ForInstance on the result to get the resources of one proxy. Prepare returns the same errors as Build.
func Prepare(c *Config, host HostFeatures) (*Prepared, error) { return prepare(c, host, nil, nil) }

// Rebuild prepares resources for a new configuration c. The result is the same as from calling Prepare with
// p's host features, but Rebuild saves work by reusing the unchanged parts of p. For example, changing a
// grant rebuilds only the policies of the grant's callees. If no resource of a type has changed, the result
// shares p's map of resources for that type.
func (p *Prepared) Rebuild(c *Config) (*Prepared, error) { return prepare(c, p.host, p, p.cache) }

func prepare(c *Config, host HostFeatures, previous *Prepared, cache *Cache) (*Prepared, error) {
	p := &Prepared{host: host, cache: cache, catalogs: cache.catalogsOf(c)}
	var before *Config
	if previous != nil {
		before = previous.config
	}
	var err error
	if p.config, err = p.catalogs.canonical(cache, c, before); err != nil {
		return nil, fmt.Errorf("%s: %w", c.Workload, err)
	}
	all := &builder{host: host, cache: cache, standIn: new(standInBuffer)}
	p.parts = make([]*builtPart, 0, 8+5*len(c.Inbound))
	if before != nil && equalApartFromPorts(before, p.config) {
		for _, part := range previous.parts {
			if part.name.port == "" {
				p.parts = append(p.parts, part)
			}
		}
	} else {
		if p.addParts(all, previous); before != nil && !reflect.DeepEqual(before.common(), p.config.common()) {
			before = nil
		}
	}
	p.addPortParts(all, previous, before)
	if p.assemble(all, previous); len(all.errs) > 0 {
		return nil, fmt.Errorf("%s: %w", c.Workload, errors.Join(all.errs...))
	}
	return p, nil
}

// position returns the position of a part in p.parts, or -1. The receiver may be nil.
func (p *Prepared) position(name partName, likely int) int {
	switch {
	case p == nil:
		return -1
	case likely < len(p.parts) && p.parts[likely].name == name:
		return likely
	}
	return slices.IndexFunc(p.parts, func(part *builtPart) bool { return part.name == name })
}

// addParts adds the results of the parts function. It takes the unchanged ones from the previous Prepared value, which may be nil.
func (p *Prepared) addParts(all *builder, previous *Prepared) {
	var old []part
	if previous != nil {
		old = parts(previous.config)
	}
	var equal [2]*Config // consecutive parts often have the same Config
	for i, part := range parts(p.config) {
		name := partName{kind: part.name}
		if at := previous.position(name, i); at >= 0 {
			if pair := [2]*Config{old[at].config, part.config}; pair == equal || equalConfigs(pair[0], pair[1]) {
				p.parts, equal = append(p.parts, previous.parts[at]), pair
				continue
			}
		}
		p.buildPart(all, name, part.config, part.build)
	}
}

// addPortParts is like addParts for the served ports. The last parameter is the previous configuration if it has the same
// result of Config.common, and nil otherwise.
func (p *Prepared) addPortParts(all *builder, previous *Prepared, before *Config) {
	config, ports := new(Config), make([]Inbound, 2) // all parts use the same memory, because no result refers to it
	for i := range p.config.Inbound {
		port, old := &p.config.Inbound[i], -1
		if before != nil {
			old = slices.IndexFunc(before.Inbound, func(in Inbound) bool { return in.Name == port.Name })
		}
		for _, part := range portParts(port) {
			name, in := partName{part.kind, port.Name}, &ports[0]
			*in = part.input(port)
			if at := previous.position(name, len(p.parts)); at >= 0 && old >= 0 {
				if ports[1] = part.input(&before.Inbound[old]); reflect.DeepEqual(in, &ports[1]) {
					p.parts = append(p.parts, previous.parts[at])
					continue
				}
			}
			*config = p.config.common()
			config.Inbound = ports[:1]
			p.buildPart(all, name, config, func(b *builder) { part.build(b, in) })
		}
	}
}

// buildPart builds and adds a part. It adds the errors to the given builder.
func (p *Prepared) buildPart(all *builder, name partName, c *Config, build func(*builder)) {
	b := all.with(c)
	b.catalogs = p.catalogs
	build(b)
	all.errs = append(all.errs, b.errs...)
	part := &builtPart{name, b.out, b.listeners, b.clusters, b.kept}
	p.parts, p.built = append(p.parts, part), append(p.built, part)
}

// assemble collects the listeners and the resources of p's parts. It takes the results from the previous Prepared value, which
// may be nil, for the types of which no resource has changed.
func (p *Prepared) assemble(b *builder, previous *Prepared) {
	changed := p.changedTypes(previous)
	if slices.Contains(changed, ListenerType) {
		for _, part := range p.parts {
			p.listeners = append(p.listeners, part.listeners...)
		}
		p.listenersVersion = listenersVersion(p.listeners)
	} else {
		p.listeners, p.listenersVersion = previous.listeners, previous.listenersVersion
	}
	p.shared = Resources{}
	for _, typeURL := range sharedTypes {
		var byName, before map[string]*Resource
		if previous != nil {
			before = previous.shared[typeURL]
		}
		borrowed := true
		switch {
		case !slices.Contains(changed, typeURL):
			if byName = before; typeURL == ClusterType {
				p.clusters = previous.clusters
			}
		case typeURL == ClusterType && p.joinClusters(b):
			byName = p.clusters.byName
		default:
			resources := p.resourcesOf(typeURL)
			byName = make(map[string]*Resource, len(resources))
			for _, r := range resources {
				b.index(byName, r)
			}
			if borrowed = maps.EqualFunc(byName, before, sameVersion); borrowed {
				byName = before
			}
		}
		if len(byName) > 0 {
			p.shared[typeURL] = byName
		}
		if borrowed {
			p.borrowed = append(p.borrowed, typeURL)
		}
	}
}

// sharedTypes lists the types of the resources that parts build, other than listeners.
var sharedTypes = []string{ClusterType, RouteType, ExtensionType}

// changedTypes returns the types of the resources in the parts that only one of two Prepared values has.
func (p *Prepared) changedTypes(previous *Prepared) (out []string) {
	if previous == nil || !slices.EqualFunc(p.parts, previous.parts, func(a, b *builtPart) bool { return a.name == b.name }) {
		return append(slices.Clip(sharedTypes), ListenerType)
	}
	add := func(typeURL string, has bool) {
		if has && !slices.Contains(out, typeURL) {
			out = append(out, typeURL)
		}
	}
	for i := range p.parts {
		if p.parts[i] == previous.parts[i] {
			continue
		}
		for _, part := range []*builtPart{p.parts[i], previous.parts[i]} {
			add(ListenerType, len(part.listeners) > 0)
			add(ClusterType, part.clusters != nil)
			for _, r := range part.resources {
				add(r.Type, true)
			}
		}
	}
	return out
}

// resourcesOf returns the resources of p's parts that have a type, except for those in tables.
func (p *Prepared) resourcesOf(typeURL string) []*Resource {
	out := make([]*Resource, 0, 32)
	for _, part := range p.parts {
		for _, r := range part.resources {
			if r.Type == typeURL {
				out = append(out, r.Resource)
			}
		}
	}
	return out
}

// joinClusters sets p.clusters to a table of all clusters, and reports whether it did. It does so only if a part has a table.
func (p *Prepared) joinClusters(b *builder) bool {
	for _, part := range p.parts {
		if more := part.clusters; p.clusters == nil {
			p.clusters = more
		} else if more != nil {
			p.clusters = b.extendClusters(p.clusters, more.id, func() []*Resource { return slices.Collect(maps.Values(more.byName)) })
		}
	}
	if p.clusters == nil {
		return false
	}
	own := p.resourcesOf(ClusterType)
	p.clusters = b.extendClusters(p.clusters, versionsOf(own), func() []*Resource { return own })
	return true
}

// Config returns the configuration in canonical order.
func (p *Prepared) Config() *Config { return p.config }

func sameVersion(a, b *Resource) bool { return a == b || a.Version == b.Version }

// Intern deduplicates resources in memory. It replaces each resource with the result of calling the given
// function on that resource. Call Intern before any other use of p. Intern skips resources that are already
// deduplicated: those that Rebuild reused, and those that workloads share through the Cache.
func (p *Prepared) Intern(intern func(*Resource) *Resource) {
	for _, part := range p.built {
		for n, r := range part.resources {
			interned := p.shared[r.Type][r.Name]
			if !r.cached && !slices.Contains(p.borrowed, r.Type) { // other goroutines may be reading a borrowed map
				interned = intern(interned)
				p.shared[r.Type][r.Name] = interned
			}
			part.resources[n].Resource = interned
		}
		for _, u := range part.listeners {
			if !u.cached {
				u.Resource = intern(u.Resource)
			}
		}
	}
	p.built = nil
}

// ListenersVersion returns a hash of all listeners. The listeners' addresses are not part of the hash. Two
// Prepared values with the same hash produce the same listeners for a given instance.
func (p *Prepared) ListenersVersion() string { return p.listenersVersion }

// ForInstance returns all resources of one proxy. Proxies differ only in their listeners, which share most of
// their encoded bytes (see Resource.Any), and in the routes that those listeners need. The instance must have the
// host features that were passed to Prepare.
func (p *Prepared) ForInstance(in Instance) (*Resources, error) {
	if err := in.Validate(); err != nil {
		return nil, fmt.Errorf("%s: %w", p.config.Workload, err)
	}
	if in.HostFeatures() != p.host {
		return nil, fmt.Errorf("%s: instance %s has host features %+v, but the resources were prepared for %+v",
			p.config.Workload, in.ID, in.HostFeatures(), p.host)
	}
	b := new(builder)
	for i := range p.listeners {
		l, address := p.listeners[i], in.Address
		if l.outbound {
			address = in.Egress
		}
		if l.peer == in.Address {
			continue // this listener would also capture inbound calls to the pod and forward them with the pod's identity
		}
		r, err := l.bind(cmp.Or(l.peer, address))
		if err != nil {
			return nil, fmt.Errorf("%s: %w", p.config.Workload, err)
		}
		b.addResource(r)
	}
	b.addSecondListeners(p.listeners, in.SecondAddress)
	listeners := make(map[string]*Resource, len(b.out))
	for _, r := range b.out {
		b.index(listeners, r.Resource)
	}
	if len(b.errs) > 0 {
		return nil, fmt.Errorf("%s: %w", p.config.Workload, errors.Join(b.errs...))
	}
	return p.WithListeners(listeners), nil
}

// WithListeners returns all resources of a proxy, reusing the listeners from an earlier call to ForInstance.
// The listeners must have been built for the same instance, by a Prepared value with the same
// ListenersVersion as p.
func (p *Prepared) WithListeners(listeners map[string]*Resource) *Resources {
	out := maps.Clone(p.shared) // a shallow copy
	if len(listeners) > 0 {
		out[ListenerType] = listeners
		if unused := p.unusedRoutes(listeners); len(unused) > 0 {
			out[RouteType] = maps.Clone(out[RouteType])
			maps.DeleteFunc(out[RouteType], func(name string, _ *Resource) bool { return unused[name] })
		}
	}
	return &out
}

// unusedRoutes returns the route configurations that only the listeners omitted by ForInstance refer to. Envoy would
// never request them, so the proxy could not confirm a configuration that includes them.
func (p *Prepared) unusedRoutes(listeners map[string]*Resource) map[string]bool {
	if len(listeners) == len(p.listeners) && listeners[podInbound+secondSuffix] == nil {
		return nil
	}
	unused := map[string]bool{}
	for _, l := range p.listeners {
		if l.routes != "" && listeners[l.Name] == nil {
			unused[l.routes] = true
		}
	}
	for _, l := range p.listeners {
		if unused[l.routes] && listeners[l.Name] != nil {
			delete(unused, l.routes)
		}
	}
	return unused
}

// Prepare is like the function Prepare, but uses the cache. So do later calls to Rebuild on the result.
// The cache may retain slices of the Config, so the caller must not modify them afterward.
func (c *Cache) Prepare(config *Config, host HostFeatures) (*Prepared, error) {
	return prepare(config, host, nil, c)
}

// A portPart is like a part, but its build function reads some settings of one served port and the result of Config.common.
type portPart struct {
	kind  string
	input func(*Inbound) Inbound // returns a copy of the port that has only those settings
	build func(*builder, *Inbound)
}

// The parts function splits a canonical configuration into sections that change independently. It omits the sections
// that portParts returns.
func parts(c *Config) []part {
	common := c.common()
	pod := common
	pod.Kubernetes = c.Kubernetes
	outbound := *c
	outbound.Inbound, outbound.Kubernetes = nil, Kubernetes{Exposed: c.Kubernetes.Exposed}
	if c.Ingress() != nil { // only the public ports may call a gateway's destinations
		outbound.Destinations, outbound.Gateway, pod.Kubernetes.Calls = nil, &Gateway{Egress: c.Gateway.Egress}, nil
	}
	proxied := outbound
	if targets := c.Targets(); targets != nil {
		proxied.Gateway = &Gateway{Egress: c.Gateway.Egress, Ingress: &GatewayIngress{Targets: withoutPolicies(targets)}}
	}
	all := []part{
		{"clusters", &common, sharedPart("clusters", (*builder).policyClusters)},
		{"tracing", &common, sharedPart("tracing", (*builder).tracingClusters)},
		{"outbound", &outbound, (*builder).outboundResources},
		{"forward proxy", &proxied, (*builder).forwardProxyResources},
		{"plain", &common, sharedPart("plain", (*builder).plainResources)},
		{"networks", &common, sharedPart("networks", (*builder).networkResources)},
		{"pod", &pod, (*builder).podResources},
	}
	if c.hasTemporaryDestination() {
		calls := *c
		calls.Inbound = nil
		all = append(all, part{"preload list", &calls, (*builder).addPreloadList})
	}
	return slices.Concat(all, egressGatewayParts(c.Gateway, common), edgeParts(c, common), targetParts(c, common), relayParts(c.Relay(), common))
}

// sharedPart returns a build function for a part that has the result of Config.common, whose resources workloads share.
func sharedPart(kind string, build func(*builder)) func(*builder) {
	return func(b *builder) {
		b.addShared(kind, func(c *Config) { c.Providers, c.StripHeaders, c.Permits = b.c.Providers, b.c.StripHeaders, b.c.Permits }, build)
	}
}

// portParts splits a served port into sections that change independently. For example, changing a grant affects a
// port's gate and policy, but not the port's listener.
func portParts(port *Inbound) []portPart {
	if port.Protocol.IsHTTP() {
		return httpPortParts
	}
	return tcpPortParts
}

var (
	commonPortParts = []portPart{
		{"port", func(in *Inbound) Inbound { return in.with(false, false, false).withDenialsOf(in) }, (*builder).port},
		{"gate", func(in *Inbound) Inbound { return in.with(true, false, false) }, (*builder).addGate},
		{"exceptions", (*Inbound).forExceptions, (*builder).addExceptions},
	}
	httpPortParts = slices.Concat(commonPortParts, []portPart{
		{"policy", (*Inbound).forHTTPPolicy, (*builder).addPolicy},
		{"blocks", func(in *Inbound) Inbound {
			out := in.with(false, false, true)
			out.Shadow = in.Shadow
			return out
		}, (*builder).addBlocks},
	})
	tcpPortParts = slices.Concat(commonPortParts, []portPart{
		{"policy", func(in *Inbound) Inbound { return in.with(false, true, true) }, (*builder).addPolicy},
		{"tunnels", func(in *Inbound) Inbound {
			out := in.forTunnels()
			out.TunnelProviders = in.TunnelProviders
			return out
		}, (*builder).addTunnelPolicies},
	})
)

// forHTTPPolicy returns a copy of an HTTP port that has only the authorization settings that its policy depends on.
func (in *Inbound) forHTTPPolicy() Inbound {
	out := in.with(false, true, false)
	out.Blocks, _ = splitBlocks(in.Blocks)
	return out
}

// anyRule stands for all rules that deny some requests, so that editing them does not rebuild a part.
var anyRule = []Rule{{}}

// withDenialsOf returns a copy of in that has anyRule if the given port may deny requests.
func (in Inbound) withDenialsOf(port *Inbound) Inbound {
	if port.deniesRequests() {
		in.Rules = anyRule
	}
	return in
}

// forExceptions returns a copy of the port in the form that exceptionResources expects.
func (in *Inbound) forExceptions() Inbound {
	if len(in.Plaintext) == 0 {
		return in.with(false, false, true)
	}
	return in.with(false, !in.Protocol.IsHTTP(), true).withDenialsOf(in)
}

// The with method returns a copy of the port with only some of its authorization settings. The boolean
// parameters select whether the copy keeps the gate, the rules and the Blocks.
func (in Inbound) with(gate, rules, blocks bool) Inbound {
	if !gate {
		in.Gate, in.GateSet = nil, nil
	}
	if !rules {
		in.Rules = nil
	}
	if !blocks {
		in.Blocks, in.Refusals, in.Proxyless = nil, nil, nil
	}
	if !rules && !blocks {
		in.ProtectedHeaders = nil
	}
	in.Shadow, in.TunnelRules, in.TunnelProviders, in.TunnelBlocks = nil, nil, nil, nil
	return in
}

// policyClusters builds the clusters that authorization depends on: the providers' key sets and the external
// authorizer.
func (b *builder) policyClusters() {
	for i := range b.c.Providers {
		if p := &b.c.Providers[i]; p.KeysURI != "" {
			b.add(JWKSCluster(p.Name), b.jwksCluster(p))
		}
	}
	if b.c.Authorizer != nil {
		b.add(AuthorizerCluster, b.authorizerCluster())
	}
}
