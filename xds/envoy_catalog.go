package xds

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"weak"
)

// Under a wide grant, many workloads have the same long lists of destinations, Kubernetes Services and callers. A catalog
// holds one such list and whatever has been built from it, so that the work and the memory are spent once for all of
// these workloads. Only Prepared values keep a catalog alive.
//
// Catalogs have three levels, because the lists of two namespaces, or of two revisions, differ in only a few services:
//
//	a service  the ports of one service, with their clusters and their entries in the tables
//	a list     the services of one Config, with the tables that are joined from their entries
//	a table    one such table, which all lists share that have the same entries in it
type catalog[T any] struct {
	list T // as the first Config had it
	memo
	// The latest field is equal to list. The next Config probably has that very slice, which is quick to compare. The lock
	// of the catalog's slot guards the field.
	latest T
}

// A serviceCatalog holds the canonical destinations of one service.
type serviceCatalog struct {
	ports    []Destination
	numbered bool // some HTTP port lacks the service's own name, so that only its number or its name selects it
	memo
}

func newServiceCatalog(ports []Destination) *serviceCatalog {
	plain := TunnelHost(ports[0].Service)
	return &serviceCatalog{
		ports:    slices.Clone(ports), // a subslice would keep the whole list alive
		numbered: slices.ContainsFunc(ports, func(d Destination) bool { return d.Protocol.IsHTTP() && !d.HasName(plain) }),
	}
}

// A memo holds the values that have been built from a catalog.
type memo struct {
	lock   sync.Mutex // held while a value is built, so that concurrent builds wait for it instead of repeating the work
	values []memoValue
}

type memoValue struct {
	key   digest
	value any
}

// maxVariants limits the values in a memo. A value has one variant for each combination of host features and settings.
const maxVariants = 96

// remember returns the memo's value for a key. If there is none, it calls the build function, and keeps a valid result.
func remember[T any](m *memo, key digest, build func() (value T, valid bool)) T {
	m.lock.Lock()
	defer m.lock.Unlock()
	for i := range m.values {
		if m.values[i].key == key {
			value, _ := m.values[i].value.(T)
			return value
		}
	}
	value, valid := build()
	if valid {
		if len(m.values) == maxVariants {
			m.values = slices.Delete(m.values, 0, 1)
		}
		m.values = append(m.values, memoValue{key, value})
	}
	return value
}

type catalogKey struct{ kind, name string }

// A catalogSlot is a recentCatalogs of any type.
type catalogSlot interface{ unused() bool }

// recentCatalogs holds the catalogs with the same key, starting with the most recently used.
type recentCatalogs[T any] struct {
	lock sync.Mutex // held while a catalog is created
	all  []weak.Pointer[T]
}

// maxRecent limits the number of catalogs to which a list is compared.
const maxRecent = 8

func (r *recentCatalogs[T]) unused() bool {
	if !r.lock.TryLock() {
		return false
	}
	defer r.lock.Unlock()
	return !slices.ContainsFunc(r.all, func(p weak.Pointer[T]) bool { return p.Value() != nil })
}

// slotOf returns the catalogs that have a key.
func slotOf[T any](c *Cache, key catalogKey) *recentCatalogs[T] {
	c.lock.Lock()
	defer c.lock.Unlock()
	slot, ok := c.catalogs[key].(*recentCatalogs[T])
	if !ok {
		if len(c.catalogs) >= c.sweepSize {
			maps.DeleteFunc(c.catalogs, func(_ catalogKey, s catalogSlot) bool { return s.unused() })
			c.sweepSize = max(1024, 2*len(c.catalogs))
		}
		slot = new(recentCatalogs[T])
		c.catalogs[key] = slot
	}
	return slot
}

// findShared returns a value that has the given kind and name, matches, and is still in use. Otherwise, it returns the result
// of the create function, which is nil after an error. The Cache and the matches function may be nil.
func findShared[T any](c *Cache, kind, name string, matches func(*T) bool, create func() *T) *T {
	if c == nil {
		return create()
	}
	recent := slotOf[T](c, catalogKey{kind, name})
	recent.lock.Lock()
	defer recent.lock.Unlock()
	for i, p := range recent.all {
		if found := p.Value(); found != nil && (matches == nil || matches(found)) {
			copy(recent.all[1:], recent.all[:i])
			recent.all[0] = p
			return found
		}
	}
	created := create()
	if created != nil {
		alive := slices.DeleteFunc(recent.all, func(p weak.Pointer[T]) bool { return p.Value() == nil })
		recent.all = slices.Insert(alive[:min(len(alive), maxRecent-1)], 0, weak.Make(created))
	}
	return created
}

// findCatalog returns the catalog of a list. Only lists with the same kind and group can share a catalog.
func findCatalog[T any](c *Cache, kind, group string, list T, equal func(a, b T) bool) *catalog[T] {
	return findShared(c, kind, group, func(k *catalog[T]) bool {
		same := equal(k.latest, list)
		if same {
			k.latest = list
		}
		return same
	}, func() *catalog[T] { return &catalog[T]{list: list, latest: list} })
}

// servicesOf returns the catalogs of the services in a canonical list. The receiver may be nil.
func (c *Cache) servicesOf(list []Destination) []*serviceCatalog {
	out := make([]*serviceCatalog, 0, len(list))
	for ports := range byService(list) {
		out = append(out, findShared(c, "service", ports[0].Service,
			func(s *serviceCatalog) bool { return equalDestinations(s.ports, ports) },
			func() *serviceCatalog { return newServiceCatalog(ports) }))
	}
	return out
}

// catalogs holds the catalogs of one Config. A short list has no catalog, and nor does any list without a Cache.
type catalogs struct {
	destinations *catalog[[]Destination]
	services     []*serviceCatalog // of the destinations
	kubernetes   *catalog[Kubernetes]
	callers      map[string]*catalog[[]string] // the GateSet of each port
}

func (c *Config) namespace() string {
	namespace, _, _ := strings.Cut(c.Workload, "/")
	return namespace
}

// catalogsOf returns the catalogs of a Config, except for those of its services. The receiver may be nil.
func (c *Cache) catalogsOf(config *Config) (out catalogs) {
	if c == nil || config.Gateway != nil {
		return out
	}
	namespace := config.namespace() // each namespace has its own short names for services
	if len(config.Destinations) > maxUnshared {
		out.destinations = findCatalog(c, "destinations", namespace, config.Destinations, equalDestinations)
	}
	if calls := config.Kubernetes.Calls; len(calls) > maxUnshared {
		if config.ByAddress { // the calls need no short names
			namespace = ""
		}
		out.kubernetes = findCatalog(c, "kubernetes", fmt.Sprint(namespace, len(calls), calls[0].Name), config.Kubernetes, equalKubernetes)
	}
	for i := range config.Inbound {
		if in := &config.Inbound[i]; len(in.GateSet) >= minCompactGate {
			if out.callers == nil {
				out.callers = map[string]*catalog[[]string]{}
			}
			out.callers[in.Name] = findCatalog(c, "callers", in.GateSet[0], in.GateSet, equalStrings)
		}
	}
	return out
}

// checkedList is a valid list of destinations in canonical form.
type checkedList struct {
	destinations []Destination
	services     []*serviceCatalog
}

// checkList returns the canonical form of a Config's destinations, or the zero value if the list is invalid. A list that is canonical
// already is not copied, and only its new services are validated.
func (c *Cache) checkList(config *Config, list []Destination) checkedList {
	valid := func(list []Destination) bool {
		v := newValidation(config)
		v.destinations(list)
		return len(v.errs) == 0
	}
	if !isCanonical(list) {
		if !valid(list) {
			return checkedList{}
		}
		list = canonicalDestinations(list)
		return checkedList{list, c.servicesOf(list)}
	}
	services, key := c.servicesOf(list), fingerprint("valid", config.TrustDomain)
	for _, s := range services {
		if !remember(&s.memo, key, func() (bool, bool) { return valid(s.ports), true }) {
			return checkedList{}
		}
	}
	if !distinctHosts(list) {
		return checkedList{}
	}
	return checkedList{list, services}
}

// canonical validates a Config and returns its canonical form, whose long lists belong to the catalogs. Equal lists are
// therefore the same slice, which is quick to compare. The function also sets k.services. The previous Config is nil, or an
// earlier result.
func (k *catalogs) canonical(cache *Cache, c, previous *Config) (*Config, error) {
	var checked checkedList
	if k.destinations != nil {
		checked = remember(&k.destinations.memo, fingerprint("canonical", c.TrustDomain), func() (checkedList, bool) {
			return cache.checkList(c, k.destinations.list), true
		})
	} else if previous != nil && previous.TrustDomain == c.TrustDomain && c.Gateway == nil && equalDestinations(previous.Destinations, c.Destinations) {
		checked.destinations = previous.Destinations
	}
	rest := *c
	if k.services = checked.services; checked.destinations != nil {
		rest.Destinations = c.referencedDestinations()
	}
	if err := rest.Validate(); err != nil {
		return nil, err
	}
	out := rest.canonical()
	if checked.destinations != nil {
		out.Destinations = checked.destinations
	}
	if k.kubernetes != nil {
		out.Kubernetes = k.kubernetes.list
	}
	for i := range out.Inbound {
		if set := k.callers[out.Inbound[i].Name]; set != nil {
			out.Inbound[i].GateSet = set.list
		}
	}
	return out, nil
}

// maxUnshared is the largest number of destinations for which a proxy has separate virtual hosts. They are cheaper for
// each request, because they need no script.
const maxUnshared = 50

// sharesHosts reports whether a list with the given length is long enough for shared virtual hosts and shared tails.
func (b *builder) sharesHosts(length int) bool { return b.loadsOnDemand() && length > maxUnshared }

// routeSettings returns the settings that the routes and targets of destinations depend on.
func (c *Config) routeSettings() *Config {
	i := &c.Interception
	return &Config{ByAddress: c.ByAddress, Interception: Interception{Mode: i.Mode, Virtual: i.Virtual, RefuseOthers: i.RefuseOthers}}
}

// fromCatalog returns an immutable value that depends only on a catalog's list, the host features and the given settings. The
// Config of the build function has the list only if it is Config.Kubernetes.
//
// Without a catalog, the build function receives all of b.c, so TestCatalogs fails if it reads any other field.
func fromCatalog[L, T any](b *builder, k *catalog[L], kind string, settings *Config, build func(*builder) T) T {
	if k == nil {
		return build(b)
	}
	return remember(&k.memo, fingerprint(kind, settings, &b.host), func() (T, bool) {
		own := b.with(new(*settings))
		own.c.Kubernetes, _ = any(k.list).(Kubernetes)
		value := build(own)
		b.errs = append(b.errs, own.errs...)
		return value, len(own.errs) == 0
	})
}

// fromServices is like fromCatalog for each of the services.
func fromServices[T any](b *builder, services []*serviceCatalog, kind string, settings *Config, build func(*builder, []Destination) T) []T {
	out := make([]T, len(services))
	if b.cache == nil {
		for i, s := range services {
			out[i] = build(b, s.ports)
		}
		return out
	}
	key, own := fingerprint(kind, settings, &b.host), b.with(settings)
	for i, s := range services {
		out[i] = remember(&s.memo, key, func() (T, bool) { return build(own, s.ports), len(own.errs) == 0 })
	}
	b.errs = append(b.errs, own.errs...)
	return out
}

// joinDigests returns the digest of a table from the digests of its entries.
func joinDigests[E any](entries []E, id func(E) *digest) digest {
	sum := sha256.New()
	for _, e := range entries {
		sum.Write(id(e)[:])
	}
	return digest(sum.Sum(nil))
}

// sharedTable returns the table with the given digest, and calls the join function if no other list has that table. The caller
// must keep the result for as long as it wants to share the table.
func sharedTable[T any](b *builder, kind string, id digest, join func() *T) *T {
	var joined *T
	table := findShared(b.cache, kind, id.name(), nil, func() *T {
		if joined = join(); len(b.errs) > 0 {
			return nil
		}
		return joined
	})
	return cmp.Or(table, joined)
}

// A clusterTable holds the clusters of a long list. It is immutable.
type clusterTable struct {
	byName map[string]*Resource
	id     digest        // identifies the content
	base   *clusterTable // keeps the table alive that this one extends; may be nil
}

// versionsOf returns the digest of the resources' versions.
func versionsOf(resources []*Resource) digest {
	text := make([]byte, 0, 32*len(resources))
	for _, r := range resources {
		text = append(text, r.Version...)
	}
	return sha256.Sum256(text)
}

// extendClusters returns a table with the clusters of the base, which may be nil, and more clusters that have the given
// digest. Workloads that add the same clusters share the result, which saves far more memory than the clusters themselves.
func (b *builder) extendClusters(base *clusterTable, id digest, more func() []*Resource) *clusterTable {
	if base != nil {
		id = fingerprint(base.id[:], id[:])
	}
	return sharedTable(b, "clusters", id, func() *clusterTable {
		added, table := more(), &clusterTable{id: id, base: base}
		if base != nil {
			table.byName = maps.Clone(base.byName) // faster than adding each cluster
		} else {
			table.byName = make(map[string]*Resource, len(added))
		}
		for _, r := range added {
			b.index(table.byName, r)
		}
		return table
	})
}
