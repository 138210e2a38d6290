package xds

import (
	metricsv3 "github.com/envoyproxy/go-control-plane/envoy/config/metrics/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"

	"github.com/ztmesh/ztmesh/internal/wire/heaplimit"
)

// statsConfig restricts Envoy's statistics to the ones that operators need: configuration updates, policy
// denials and request performance.
func statsConfig() *metricsv3.StatsConfig {
	keep := &typematcherv3.ListStringMatcher{}
	for _, p := range []string{
		"server.", "runtime.", "control_plane.", "listener_manager.", "cluster_manager.",
		"sds.", "cluster." + XDSCluster + ".", "extension_config_discovery.", heaplimit.ResetStreamsCounter,
	} {
		keep.Patterns = append(keep.Patterns, hasPrefix(p))
	}
	for _, s := range []string{
		"rbac.", "zt_gate_", ".upstream_rq_", ".upstream_cx_", ".downstream_rq_", ".downstream_cx_",
		".membership_", ".update_", ".ssl.",
	} {
		keep.Patterns = append(keep.Patterns, &typematcherv3.StringMatcher{MatchPattern: &typematcherv3.StringMatcher_Contains{Contains: s}})
	}
	return &metricsv3.StatsConfig{StatsMatcher: &metricsv3.StatsMatcher{
		StatsMatcher: &metricsv3.StatsMatcher_InclusionList{InclusionList: keep},
	}}
}
