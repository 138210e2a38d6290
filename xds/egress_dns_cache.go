package xds

import (
	"time"

	xcorev3 "github.com/cncf/xds/go/xds/core/v3"
	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	dfpclusterv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/clusters/dynamic_forward_proxy/v3"
	dnscachev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/common/dynamic_forward_proxy/v3"
	caresv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/network/dns_resolver/cares/v3"
	upstreamhttpv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/upstreams/http/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/internal/net/egressaddr"
)

// These constants bound the DNS cache of one service.
const (
	maxCachedHosts  = 4096
	maxCachedPorts  = 1 << 16         // replaces maxCachedHosts for a service with port ranges
	cachedHostLife  = 2 * time.Minute // since the host's last call
	unknownHostLife = 5 * time.Second // of a response without a usable address; also Envoy's minimum for a TTL
	lookupRetry     = time.Second     // after the first failure; the pause grows to ten times this value
)

// dynamicConnectionAge is how long a connection to a wildcard's host accepts new requests. Envoy keeps its connections when
// the host's addresses change, so a busy connection would otherwise never follow DNS.
const dynamicConnectionAge = 10 * time.Second

func limitConnectionAge(o *upstreamhttpv3.HttpProtocolOptions) {
	o.CommonHttpProtocolOptions.MaxConnectionDuration = durationpb.New(dynamicConnectionAge)
}

// resolveHosts makes a cluster resolve the host from destinationState, and connect to the port in dynamicPortKey.
func (b *builder) resolveHosts(c *clusterv3.Cluster, e *Egress) {
	c.EdsClusterConfig, c.LbPolicy = nil, clusterv3.Cluster_CLUSTER_PROVIDED
	if e.hasPortRanges() { // the connections of a session must not depend on which DNS response arrives first
		c.UpstreamConnectionOptions.HappyEyeballsConfig = &clusterv3.UpstreamConnectionOptions_HappyEyeballsConfig{
			FirstAddressFamilyVersion: clusterv3.UpstreamConnectionOptions_V4,
		}
	}
	c.ClusterDiscoveryType = &clusterv3.Cluster_ClusterType{ClusterType: &clusterv3.Cluster_CustomClusterType{
		Name: "envoy.clusters.dynamic_forward_proxy",
		TypedConfig: b.any(&dfpclusterv3.ClusterConfig{
			ClusterImplementationSpecifier: &dfpclusterv3.ClusterConfig_DnsCacheConfig{DnsCacheConfig: b.dnsCache(e)},
			// This setting only stops Envoy from deriving the SNI from the request's Host. See externalTLS.
			AllowInsecureClusterOptions: true,
		}),
	}}
}

// dnsCache returns the settings of a service's DNS cache. Each service has its own cache, so that it cannot fill the
// cache of another service or use the other's Exceptions.
func (b *builder) dnsCache(e *Egress) *dnscachev3.DnsCacheConfig {
	// With search domains, a Kubernetes namespace could claim a public name.
	resolver, entries := &caresv3.CaresDnsResolverConfig{DnsResolverOptions: &corev3.DnsResolverOptions{NoDefaultSearchDomain: true}}, uint32(maxCachedHosts)
	if e.hasPortRanges() { // each port has its own entry, and the resolver's cache gives all of them the same order of addresses
		// The order can change when the TTL expires, so a later connection of a session may reach another server.
		resolver.QcacheMaxTtl, entries = wrapperspb.UInt32(uint32(time.Hour.Seconds())), maxCachedPorts
	}
	cache := &dnscachev3.DnsCacheConfig{
		Name:                  e.Service,
		DnsLookupFamily:       clusterv3.Cluster_ALL,
		MaxHosts:              wrapperspb.UInt32(entries),
		HostTtl:               durationpb.New(cachedHostLife),
		DnsRefreshRate:        durationpb.New(unknownHostLife),
		DnsFailureRefreshRate: &clusterv3.Cluster_RefreshRate{BaseInterval: durationpb.New(lookupRetry)},
		TypedDnsResolverConfig: &corev3.TypedExtensionConfig{
			Name:        "envoy.network.dns_resolver.cares",
			TypedConfig: b.any(resolver),
		},
	}
	if forbidden := b.forbiddenFor(e); len(forbidden) > 0 {
		cache.ResolvedAddressFilter = &typematcherv3.AddressMatcher{}
		for _, r := range ranges(egressaddr.Format(forbidden)) {
			cache.ResolvedAddressFilter.Ranges = append(cache.ResolvedAddressFilter.Ranges, &xcorev3.CidrRange{AddressPrefix: r.AddressPrefix, PrefixLen: r.PrefixLen})
		}
	}
	cache.Name += "/" + version(b.any(cache).GetValue()) // Envoy rejects new settings for an existing cache
	return cache
}
