package xds

import (
	"slices"
	"strings"
	"weak"
)

// Under a wide grant, many workloads have the same long lists of destinations, Kubernetes Services and callers. A catalog
// holds one such list and whatever has been built from it, so that the work and the memory are spent once for all of
// these workloads. Only Prepared values keep a catalog alive.
type catalog[T any] struct {
	list T // as the first Config had it
	memo
}

// A memo holds the values that have been built from a catalog's list.
type memo struct {
	lock   mutex // held while a value is built, so that concurrent builds wait for it instead of repeating the work
	values map[cacheKey]any
}

// maxVariants limits the values in a memo. A value has one variant for each combination of host features and settings.
const maxVariants = 256

// mutex is a lock. The repository's import rules keep sync out of this package.
type mutex chan struct{}

func newMutex() mutex   { return make(mutex, 1) }
func (m mutex) Lock()   { m <- struct{}{} }
func (m mutex) Unlock() { <-m }

// remember returns the memo's value for a key. If there is none, it calls the build function, and keeps a valid result.
func remember[T any](m *memo, key cacheKey, build func() (value T, valid bool)) T {
	m.lock.Lock()
	defer m.lock.Unlock()
	value, ok := m.values[key].(T)
	if ok {
		return value
	}
	if value, ok = build(); ok {
		if len(m.values) >= maxVariants {
			clear(m.values)
		}
		m.values[key] = value
	}
	return value
}

// recentCatalogs holds the catalogs to which a new list is compared, starting with the most recently used.
type recentCatalogs[T any] struct {
	lock mutex
	all  [8]weak.Pointer[catalog[T]]
}

// findCatalog returns the catalog of a list. Only lists with the same kind and group can share a catalog.
func findCatalog[T any](c *Cache, kind, group string, list T, equal func(a, b T) bool) *catalog[T] {
	recent := cached(&builder{cache: c}, kind, group, func(*builder) *recentCatalogs[T] { return &recentCatalogs[T]{lock: newMutex()} })
	recent.lock.Lock()
	defer recent.lock.Unlock()
	var found *catalog[T]
	at := slices.IndexFunc(recent.all[:], func(p weak.Pointer[catalog[T]]) bool {
		found = p.Value()
		return found != nil && equal(found.list, list)
	})
	if at < 0 {
		found, at = &catalog[T]{list, memo{newMutex(), map[cacheKey]any{}}}, len(recent.all)-1
	}
	copy(recent.all[1:], recent.all[:at])
	recent.all[0] = weak.Make(found)
	return found
}

// catalogs holds the catalogs of one Config. A short list has no catalog, and nor does any list without a Cache.
type catalogs struct {
	destinations *catalog[[]Destination]
	kubernetes   *catalog[Kubernetes]
	callers      map[string]*catalog[[]string] // the GateSet of each port
}

func (c *Config) namespace() string {
	namespace, _, _ := strings.Cut(c.Workload, "/")
	return namespace
}

// catalogsOf returns the catalogs of a Config. The receiver may be nil.
func (c *Cache) catalogsOf(config *Config) (out catalogs) {
	if c == nil || config.Gateway != nil {
		return out
	}
	namespace := config.namespace() // each namespace has its own short names for services
	if len(config.Destinations) > maxUnshared {
		out.destinations = findCatalog(c, "destinations", namespace, config.Destinations, equalDestinations)
	}
	if len(config.Kubernetes.Calls) > maxUnshared {
		out.kubernetes = findCatalog(c, "kubernetes", namespace, config.Kubernetes, equalKubernetes)
	}
	for i := range config.Inbound {
		if in := &config.Inbound[i]; len(in.GateSet) >= minCompactGate {
			if out.callers == nil {
				out.callers = map[string]*catalog[[]string]{}
			}
			out.callers[in.Name] = findCatalog(c, "callers", in.GateSet[0], in.GateSet, slices.Equal)
		}
	}
	return out
}

// canonical validates a Config and returns its canonical form, whose long lists belong to the catalogs. Equal lists are
// therefore the same slice, which reflect.DeepEqual does not traverse.
func (k catalogs) canonical(c *Config) (*Config, error) {
	rest := *c
	var destinations []Destination // stays nil if the list is invalid
	if k.destinations != nil {
		key := cacheKey{kind: "canonical", name: settingsKey(&Config{TrustDomain: c.TrustDomain, Aliases: c.Aliases, Federated: c.Federated})}
		destinations = remember(&k.destinations.memo, key, func() ([]Destination, bool) {
			v := newValidation(c)
			if v.destinations(c.Destinations); len(v.errs) > 0 {
				return nil, false
			}
			return canonicalDestinations(c.Destinations), true
		})
	}
	if destinations != nil {
		rest.Destinations = nil
	}
	unchecked := &rest
	if len(c.Egress)+len(c.TCPCalls) > 0 { // these are validated against the destinations
		unchecked = c
	}
	if err := unchecked.Validate(); err != nil {
		return nil, err
	}
	out := rest.canonical()
	if destinations != nil {
		out.Destinations = destinations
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
