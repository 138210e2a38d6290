package view

import (
	"slices"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/xds"
)

// maxCompiled limits the size of a Compiled, as measured by sizeOf. The limit amounts to about 50 MiB.
const maxCompiled = 1 << 20

// maxKeptDestinations excludes the callers of wide grants from a Compiled. Take would give each of them its own copy of
// the destinations, whereas a compile.Batch lets them share the list and everything that is derived from it.
const maxKeptDestinations = 50

// Compiled holds the configurations that the validation of a change has compiled, so that the leader does not have
// to compile them again in order to serve the change. It is safe for concurrent use. A nil Compiled is always empty.
type Compiled struct {
	// Inspect is called with each configuration that Affected compiles, from several goroutines. It may be nil.
	Inspect func(spec.Ref, *xds.Config)

	view    *View
	expired []spec.Key // the view's documents that had expired at the time of the validation

	mu      sync.Mutex // guards the fields below
	configs map[spec.Ref]*xds.Config
	size    int
}

// NewCompiled returns an empty Compiled for the documents of v that have not expired at the given time.
func NewCompiled(v *View, at time.Time) *Compiled {
	_, expired := v.Index.WithoutExpired(at)
	return &Compiled{view: v, expired: expired, configs: map[spec.Ref]*xds.Config{}}
}

// Affected is like AffectedUnless, but keeps the configurations of the workloads for which the "ask" callback returns
// true. The next view must consist of the documents that c was created for.
func (c *Compiled) Affected(old, next *View, touched []spec.Ref, ask func(spec.Ref) bool, stop policy.Stop) ([]spec.Ref, error) {
	return affected(old, next, touched, ask, stop, c)
}

func (c *Compiled) inspect(ref spec.Ref, config *xds.Config) {
	if c != nil && c.Inspect != nil && config != nil {
		c.Inspect(ref, config)
	}
}

// keep stores a configuration if there is room for it.
func (c *Compiled) keep(ref spec.Ref, config *xds.Config) {
	if c == nil || config == nil || config.Gateway != nil { // sizeOf does not measure gateways, which are few
		return
	}
	if len(config.Destinations) > maxKeptDestinations {
		return
	}
	size := sizeOf(config)
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.size+size <= maxCompiled {
		c.configs[ref], c.size = config, c.size+size
	}
}

// sizeOf estimates the memory that a configuration uses, in multiples of the size of a SPIFFE ID.
func sizeOf(c *xds.Config) int {
	const structure = 8
	n := structure * (2 + len(c.Inbound) + len(c.Destinations) + len(c.Egress) + len(c.UngrantedEgress))
	for i := range c.Inbound {
		in := &c.Inbound[i]
		n += 2*len(in.Gate) + structure*len(in.Blocks)
		for j := range in.Rules {
			n += structure + len(in.Rules[j].Callers.IDs) + len(in.Rules[j].Paths)
		}
	}
	for i := range c.Egress {
		n += structure * len(c.Egress[i].Rules)
	}
	return n
}

// Take removes and returns the configuration of a workload, or returns nil if c does not have it. The result is the
// same as from a compile.Batch that has the given number function and no proposals.
func (c *Compiled) Take(ref spec.Ref, number func(service string) uint32) *xds.Config {
	if c == nil {
		return nil
	}
	c.mu.Lock()
	config := c.configs[ref]
	delete(c.configs, ref)
	c.mu.Unlock()
	if config == nil {
		return nil
	}
	config.Destinations = slices.Clone(config.Destinations) // workloads may share the list
	for i := range config.Destinations {
		config.Destinations[i].Number = number(config.Destinations[i].Service)
	}
	return config
}

// Clear drops the remaining configurations.
func (c *Compiled) Clear() {
	if c != nil {
		c.mu.Lock()
		defer c.mu.Unlock()
		clear(c.configs)
	}
}

// SetCompiled stores the configurations of the newest proposed change in place of those of any earlier change.
func (c *Cache) SetCompiled(compiled *Compiled) { c.compiled.Store(compiled) }

// Compiled returns the stored configurations if they were compiled from v with the same list of expired documents.
// Otherwise it returns nil.
func (c *Cache) Compiled(v *View, expired []spec.Key) *Compiled {
	if compiled := c.compiled.Load(); compiled != nil && compiled.view == v && slices.Equal(compiled.expired, expired) {
		return compiled
	}
	return nil
}
