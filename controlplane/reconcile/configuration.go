package reconcile

import (
	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/xds"
)

// configuration is the configuration that all proxies of one workload share. The proxies differ only in their
// listener addresses.
type configuration struct {
	*xds.Config                                    // sorted into canonical order when the first entry is added to the prepared map
	prepared    map[xds.HostFeatures]*xds.Prepared // built when the first proxy with those host features needs it
	interned    map[xds.HostFeatures]bool          // whether the prepared resources have been added to the pool
	peers       map[string]*peerList               // by network; an entry is added when a proxy needs it
	public      publicSecrets
	isolated    map[spec.Ref]*configuration // the variants for blocked instances, by Block; see configurationOf
}

func newConfiguration(c *xds.Config) *configuration {
	return &configuration{Config: c, prepared: map[xds.HostFeatures]*xds.Prepared{}, interned: map[xds.HostFeatures]bool{}, peers: map[string]*peerList{}}
}

// rebuild returns a new configuration built from the given xds.Config. The new configuration is prepared for
// the same host features as the receiver. rebuild is safe for concurrent use.
func (c *configuration) rebuild(config *xds.Config) (*configuration, error) {
	next := newConfiguration(config)
	for host, p := range c.prepared {
		var err error
		if next.prepared[host], err = p.Rebuild(config); err != nil {
			return nil, err
		}
		next.Config = next.prepared[host].Config()
	}
	return next, nil
}

// intern adds the prepared resources to the pool. It must be called before any proxy uses the resources.
func (c *configuration) intern(pool *pool) {
	for host, p := range c.prepared {
		if !c.interned[host] {
			pool.internAll(p)
			c.interned[host] = true
		}
	}
}

// setConfiguration sets the configuration of a workload. r.mu must be held.
func (r *Reconciler) setConfiguration(ref spec.Ref, c *configuration) {
	r.peers.release(ref, r.configs[ref], c)
	r.configs[ref] = c
	r.hadPermits = r.hadPermits || len(c.Permits) > 0
}

// dropConfiguration removes the configuration of a workload. r.mu must be held.
func (r *Reconciler) dropConfiguration(ref spec.Ref) {
	r.peers.release(ref, r.configs[ref], nil)
	delete(r.configs, ref)
}

// boundListeners holds one proxy's listeners, bound to its addresses.
type boundListeners struct {
	version   string // identifies all inputs that the listeners were built from
	listeners map[string]*xds.Resource
}

// buildResources builds the resources for an instance's proxy and adds them to the update. It replaces
// p.listeners even though the update may still fail. The early replacement is safe because p.listeners is
// only a cache.
func (r *Reconciler) buildResources(u *update, i *logv1.Instance, p *proxy, c *configuration) {
	r.followEndedLogins(u.next.state, i.Id, p, c)
	var err error
	if u.resources[i.Id], p.listeners, err = u.next.configurationOf(i, c).resources(i, p.features, p.listeners, r.pool); err != nil {
		u.failed[i.Id] = err
	}
}

// The resources method returns the xDS resources for an instance's proxy, and the listeners bound to the
// instance's address. It reuses the previous listeners if their inputs have not changed.
func (c *configuration) resources(i *logv1.Instance, features xds.Features, previous boundListeners, pool *pool) (*xds.Resources, boundListeners, error) {
	in := instanceOf(i, features)
	in.SecondAddress = c.SecondAddress(features, i.GetPod().GetSecondAddress())
	host := in.HostFeatures()
	p, err := c.prepare(host, pool)
	if err != nil {
		return nil, previous, err
	}
	c.intern(pool)
	version := p.ListenersVersion() + " " + i.Address + " " + i.EgressAddress + " " + in.SecondAddress
	if previous.version == version {
		return p.WithListeners(previous.listeners), previous, nil
	}
	built, err := p.ForInstance(in)
	if err != nil {
		return nil, previous, err
	}
	listeners := (*built)[xds.ListenerType]
	for name, l := range listeners { // many proxies bind the same address, so they can share listeners
		listeners[name] = pool.intern(l)
	}
	return built, boundListeners{version, listeners}, nil
}

// prepare returns the resources that the proxies with the given host features share, and builds them if necessary.
func (c *configuration) prepare(host xds.HostFeatures, pool *pool) (*xds.Prepared, error) {
	if c.prepared[host] == nil {
		p, err := pool.cache.Prepare(c.Config, host)
		if err != nil {
			return nil, err
		}
		c.prepared[host], c.Config = p, p.Config()
	}
	return c.prepared[host], nil
}

func instanceOf(i *logv1.Instance, features xds.Features) xds.Instance {
	in := xds.Instance{ID: i.Id, Address: i.Address, Egress: i.EgressAddress, Secrets: xds.FromADS, Features: features}
	if i.Agent {
		in.Secrets = xds.FromAgent
	}
	return in
}
