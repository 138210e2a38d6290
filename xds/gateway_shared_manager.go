package xds

import (
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
)

// Envoy decodes, hashes and compares every filter chain of a listener to find the ones that have changed, and a public port
// has a chain for each certificate. With Features.OptimizesEdge, the chains therefore refer to one ECDS resource instead of
// repeating their large connection manager.
//
// Envoy cannot safely replace or remove a connection manager that has connections. The resource's name is therefore a hash of
// its content, so that a change replaces the chains, and the agent withholds the removal from the chains that are draining.

const sharedManagerPrefix = publicPrefix + "_manager/" // not a DNS label, so no workload has this name

// IsSharedManager reports whether an ECDS resource is the connection manager of a public port. An agent must not pass the
// removal of such a resource to Envoy, which frees the resource itself after the last connection has ended.
func IsSharedManager(name string) bool { return strings.HasPrefix(name, sharedManagerPrefix) }

// certificateChains returns a function that builds the filter chain for a certificate of a public port.
func (b *builder) certificateChains(p PublicPort) func(name, certificate string) *listenerv3.FilterChain {
	if !b.host.OptimizesEdge {
		return func(name, certificate string) *listenerv3.FilterChain {
			return b.httpChain(name, b.httpsManager(p, literal(certificate)))
		}
	}
	manager := b.any(b.httpsManager(p, "%FILTER_CHAIN_NAME%"))
	resource := sharedManagerPrefix + version(manager.GetValue())
	b.add(resource, &corev3.TypedExtensionConfig{Name: resource, TypedConfig: manager})
	// Without a default, the listener waits for the resource.
	filter := &listenerv3.Filter{Name: resource, ConfigType: &listenerv3.Filter_ConfigDiscovery{
		ConfigDiscovery: &corev3.ExtensionConfigSource{ConfigSource: adsSource(), TypeUrls: []string{manager.GetTypeUrl()}},
	}}
	return func(name, _ string) *listenerv3.FilterChain {
		return &listenerv3.FilterChain{Name: name, Filters: []*listenerv3.Filter{filter}}
	}
}
