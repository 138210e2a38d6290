package xds

import (
	bootstrapv3 "github.com/envoyproxy/go-control-plane/envoy/config/bootstrap/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	routerv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/router/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/types/known/structpb"
)

// This file holds the configuration that lets an agent replace its Envoy with a second process.

const (
	// StartupHold is the name of an empty route configuration that a proxy with BootstrapConfig.Process requests from
	// its agent, over state-of-the-world RDS. Envoy loads the rest of its configuration meanwhile, but listens on no port
	// until the agent has responded. Envoy's own warming is not enough, because it waits for no policy and tolerates
	// rejected resources.
	StartupHold = "zt.startup_hold"

	processMetadata = "ztmesh_process"
)

// ProcessOf returns the BootstrapConfig.Process of a proxy.
func ProcessOf(n *corev3.Node) string {
	return n.GetMetadata().GetFields()[processMetadata].GetStringValue()
}

// prepareReplacement adds the settings for BootstrapConfig.Process.
func (b *builder) prepareReplacement(bs *bootstrapv3.Bootstrap, process string) {
	if process == "" {
		return
	}
	bs.Node.Metadata.Fields[processMetadata] = structpb.NewStringValue(process)
	source := agentSource()
	source.GetApiConfigSource().ApiType = corev3.ApiConfigSource_GRPC
	bs.StaticResources.Listeners = append(bs.StaticResources.Listeners, makeInternal(&listenerv3.Listener{
		Name: StartupHold,
		FilterChains: []*listenerv3.FilterChain{b.httpChain(StartupHold, &hcmv3.HttpConnectionManager{
			StatPrefix:            StartupHold,
			HttpFilters:           []*hcmv3.HttpFilter{b.httpFilter("envoy.filters.http.router", &routerv3.Router{})},
			RouteSpecifier:        &hcmv3.HttpConnectionManager_Rds{Rds: &hcmv3.Rds{ConfigSource: source, RouteConfigName: StartupHold}},
			InternalAddressConfig: noInternalAddresses(),
		})},
	}))
	// These gauges count the connections that wait in a listener filter, or that only have data left to send.
	keep := bs.StatsConfig.StatsMatcher.GetInclusionList()
	for _, suffix := range []string{".downstream_pre_cx_active", ".upstream_flush_active"} {
		keep.Patterns = append(keep.Patterns, &typematcherv3.StringMatcher{MatchPattern: &typematcherv3.StringMatcher_Suffix{Suffix: suffix}})
	}
}
