package xds

import (
	"cmp"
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
	clusters         [2]*clusterCatalog   // keeps the catalogs alive
	interned         []string             // the types whose map in the shared field has been interned, possibly by an earlier Prepared value
	parts            map[string]builtPart // by part name
	shared           Resources            // clusters, routes and extensions
	listeners        []*unboundListener
	listenersVersion string // hash of all listeners, without their addresses
}

// builtPart is the result of building one part of a configuration.
type builtPart struct {
	resources []*Resource
	listeners []*unboundListener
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
	catalogs := cache.catalogsOf(c)
	canonical, err := catalogs.canonical(c)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", c.Workload, err)
	}
	p := &Prepared{config: canonical, host: host, cache: cache, catalogs: catalogs}
	all := &builder{c: canonical, host: host, cache: cache, catalogs: catalogs, out: Resources{}}
	own, ports := parts(p.config), portParts(p.config)
	p.parts = previous.unchanged(p.config, own, ports)
	for _, part := range own {
		p.addPart(all, part.name, func(b *builder) {
			b.c = part.config
			part.build(b)
		})
	}
	for i := range ports {
		p.addPart(all, ports[i].name, func(b *builder) {
			b.c = new(p.config.common())
			b.c.Inbound = []Inbound{ports[i].port}
			ports[i].build(b, &b.c.Inbound[0])
		})
	}
	p.clusters = all.addCatalogClusters()
	p.listenersVersion = listenersVersion(p.listeners)
	shared, err := all.result()
	if err != nil {
		return nil, fmt.Errorf("%s: %w", c.Workload, err)
	}
	if p.shared = *shared; previous != nil {
		for typeURL, byName := range p.shared {
			if maps.EqualFunc(byName, previous.shared[typeURL], sameVersion) {
				p.shared[typeURL] = previous.shared[typeURL]
				if slices.Contains(previous.interned, typeURL) {
					p.interned = append(p.interned, typeURL)
				}
			}
		}
	}
	return p, nil
}

// unchanged returns those of p's parts that are the same in configuration c, whose parts are given. The receiver may
// be nil.
func (p *Prepared) unchanged(c *Config, own []part, ports []portPart) map[string]builtPart {
	out := make(map[string]builtPart, len(own)+len(ports))
	if p == nil {
		return out
	}
	oldConfigs := map[string]*Config{}
	for _, part := range parts(p.config) {
		oldConfigs[part.name] = part.config
	}
	equal := map[[2]*Config]bool{} // several parts have the same Config
	for _, part := range own {
		pair := [2]*Config{oldConfigs[part.name], part.config}
		if equal[pair] || reflect.DeepEqual(pair[0], pair[1]) {
			out[part.name], equal[pair] = p.parts[part.name], true
		}
	}
	if !reflect.DeepEqual(p.config.common(), c.common()) {
		return out
	}
	old, oldPorts := portParts(p.config), map[string]*Inbound{}
	for i := range old {
		oldPorts[old[i].name] = &old[i].port
	}
	for i := range ports {
		if name := ports[i].name; reflect.DeepEqual(oldPorts[name], &ports[i].port) {
			out[name] = p.parts[name]
		}
	}
	return out
}

// addPart builds the named part unless p already has it, and adds the part's resources and errors to the given builder.
func (p *Prepared) addPart(all *builder, name string, build func(*builder)) {
	built, ok := p.parts[name]
	if !ok {
		b := &builder{host: p.host, cache: p.cache, catalogs: p.catalogs, out: Resources{}}
		build(b)
		all.errs = append(all.errs, b.errs...)
		built = builtPart{b.out.All(), b.listeners}
		p.parts[name] = built
	}
	p.listeners = append(p.listeners, built.listeners...)
	for _, r := range built.resources {
		all.addResource(r)
	}
}

// Config returns the configuration in canonical order.
func (p *Prepared) Config() *Config { return p.config }

func sameVersion(a, b *Resource) bool { return a == b || a.Version == b.Version }

// Intern deduplicates resources in memory. It replaces each resource with the result of calling the given
// function on that resource. Call Intern before any other use of p. Intern skips resources that are already
// deduplicated: those in maps that Rebuild reused, and the clusters that workloads share through the Cache.
func (p *Prepared) Intern(intern func(*Resource) *Resource) {
	for _, part := range p.parts {
		for n, r := range part.resources {
			interned := p.shared[r.Type][r.Name]
			if !slices.Contains(p.interned, r.Type) { // other goroutines may be reading a reused map
				interned = intern(interned)
				p.shared[r.Type][r.Name] = interned
			}
			if interned != r {
				part.resources[n] = interned
			}
		}
		for _, u := range part.listeners {
			if interned := intern(u.Resource); interned != u.Resource {
				u.Resource = interned
			}
		}
	}
	p.interned = slices.Collect(maps.Keys(p.shared))
}

// ListenersVersion returns a hash of all listeners. The listeners' addresses are not part of the hash. Two
// Prepared values with the same hash produce the same listeners for a given instance.
func (p *Prepared) ListenersVersion() string { return p.listenersVersion }

// ForInstance returns all resources of one proxy. Only the listeners differ between proxies, and even they
// share most of their encoded bytes (see Resource.Any). The instance must have the host features that were
// passed to Prepare.
func (p *Prepared) ForInstance(in Instance) (*Resources, error) {
	if err := in.Validate(); err != nil {
		return nil, fmt.Errorf("%s: %w", p.config.Workload, err)
	}
	if in.HostFeatures() != p.host {
		return nil, fmt.Errorf("%s: instance %s has host features %+v, but the resources were prepared for %+v",
			p.config.Workload, in.ID, in.HostFeatures(), p.host)
	}
	b := &builder{out: Resources{}}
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
	own, err := b.result()
	if err != nil {
		return nil, fmt.Errorf("%s: %w", p.config.Workload, err)
	}
	return p.WithListeners((*own)[ListenerType]), nil
}

// WithListeners returns all resources of a proxy, reusing the listeners from an earlier call to ForInstance.
// The listeners must have been built for the same instance, by a Prepared value with the same
// ListenersVersion as p.
func (p *Prepared) WithListeners(listeners map[string]*Resource) *Resources {
	out := maps.Clone(p.shared) // a shallow copy
	if len(listeners) > 0 {
		out[ListenerType] = listeners
	}
	return &out
}
