package xds

import (
	"bytes"
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
)

// Envoy decodes, hashes and compares every filter chain of a listener to find the ones that have changed, and a public port
// has a chain for each certificate. With Features.OptimizesEdge, the chains therefore refer to one ECDS resource instead of
// repeating their large connection manager.
//
// Envoy cannot safely replace or remove a connection manager that has connections. The resource's name is therefore a hash of
// its content, so that a change replaces the chains, and the agent withholds the removal from the chains that are draining.
//
// A chain without its resource closes every connection, and Envoy stops waiting for the resource as soon as it rejects any
// ECDS resource. The listener's last chain, which nothing selects, therefore has a copy of the manager. If the manager is
// invalid, Envoy rejects the whole listener and keeps the previous one. Otherwise, the agent delivers the copy (see SharedManagerOf).

const sharedManagerPrefix = publicPrefix + "_manager/" // not a DNS label, so no workload has this name

// IsSharedManager reports whether an ECDS resource is the connection manager of a public port. An agent must not pass the
// removal of such a resource to Envoy, which frees the resource itself after the last connection has ended.
func IsSharedManager(name string) bool { return strings.HasPrefix(name, sharedManagerPrefix) }

// SharedManagerOf returns the connection manager that the chains of an encoded listener share, or nil. An agent must send it to
// Envoy directly after the listener. It equals the resource that a server sends later.
func SharedManagerOf(listener *discoveryv3.Resource) *discoveryv3.Resource {
	var l listenerv3.Listener
	if !bytes.Contains(listener.GetResource().GetValue(), []byte(sharedManagerPrefix)) || listener.GetResource().UnmarshalTo(&l) != nil {
		return nil
	}
	chains := l.GetFilterChains()
	if len(chains) < 2 || len(chains[0].GetFilters()) != 1 || len(chains[len(chains)-1].GetFilters()) != 1 {
		return nil
	}
	name := chains[0].Filters[0].GetName()
	if !IsSharedManager(name) {
		return nil
	}
	r, err := newResource(name, &corev3.TypedExtensionConfig{Name: name, TypedConfig: chains[len(chains)-1].Filters[0].GetTypedConfig()})
	if err != nil {
		return nil
	}
	return &discoveryv3.Resource{Name: r.Name, Version: r.Version, Resource: r.Any()}
}

// certificateChains returns a filter chain for each of the certificates of a public port. It adds a chain that nothing
// selects if the chains share their manager, or if there is no certificate: a listener needs a chain, and only a chain makes
// Envoy request the routes and filters.
func (b *builder) certificateChains(p PublicPort, certificates []PublicCertificate) (chains []*listenerv3.FilterChain) {
	unused := PublicRoutes(p.Port) + "/unused"
	if !b.host.OptimizesEdge {
		for _, c := range certificates {
			chains = append(chains, b.httpChain(c.chain(), b.httpsManager(p, literal(c.Name))))
		}
		if chains == nil {
			chains = append(chains, b.httpChain(unused, b.httpsManager(p, "unused")))
		}
		return chains
	}
	last := b.httpChain(unused, b.httpsManager(p, "%FILTER_CHAIN_NAME%"))
	manager := last.Filters[0].GetTypedConfig()
	name := sharedManagerPrefix + version(manager.GetValue())
	// Without a default, the listener waits for the resource.
	filter := &listenerv3.Filter{Name: name, ConfigType: &listenerv3.Filter_ConfigDiscovery{
		ConfigDiscovery: &corev3.ExtensionConfigSource{ConfigSource: adsSource(), TypeUrls: []string{manager.GetTypeUrl()}},
	}}
	for _, c := range certificates {
		chains = append(chains, &listenerv3.FilterChain{Name: c.chain(), Filters: []*listenerv3.Filter{filter}})
	}
	if chains != nil {
		b.add(name, &corev3.TypedExtensionConfig{Name: name, TypedConfig: manager})
	}
	return append(chains, last)
}
