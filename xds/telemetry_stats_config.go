package xds

import (
	"time"

	matcherv3 "github.com/cncf/xds/go/xds/type/matcher/v3"
	bootstrapv3 "github.com/envoyproxy/go-control-plane/envoy/config/bootstrap/v3"
	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	metricsv3 "github.com/envoyproxy/go-control-plane/envoy/config/metrics/v3"
	statsinputv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/matching/common_inputs/stats/v3"
	otelsinkv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/stat_sinks/open_telemetry/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/internal/wire/heaplimit"
	"github.com/ztmesh/ztmesh/internal/wire/statsflush"
)

// FlushInterval is how often a proxy sends its traffic counts. A proxy sends nothing while it has no traffic.
const FlushInterval = 5 * time.Second

const (
	// evictionInterval is how long a statistic must be idle before Envoy frees it.
	// A count for a new or idle statistic can be lost during the few milliseconds of an eviction.
	evictionInterval = 10 * time.Minute

	// pointsPerRequest splits a flush into requests of less than 64 KiB, because Envoy cannot retry larger ones.
	pointsPerRequest = 64

	// A request that cannot be delivered is retried for about five minutes.
	flushRetries   = 64
	flushRetryBase = time.Second
	flushRetryMax  = 10 * time.Second // each delay is random, so it is half as long on average

	// serverTableSize is the size of the hash table for choosing a server. It must be a prime number.
	serverTableSize = 251
)

// reportTraffic adds the statistics sink that sends the traffic counts to the agent, or to a server if there is no agent.
func (b *builder) reportTraffic(bs *bootstrapv3.Bootstrap, c *BootstrapConfig) {
	if !b.host.CountsTraffic {
		return
	}
	if b.reportsCluster() == ReportsCluster {
		bs.StaticResources.Clusters = append(bs.StaticResources.Clusters, b.oneServerCluster(c))
	}
	for _, cluster := range bs.StaticResources.Clusters {
		if cluster.Name == b.reportsCluster() {
			// The sink's retries count against max_retries, which defaults to 3. An exiting Envoy discards pending retries.
			cluster.CircuitBreakers = &clusterv3.CircuitBreakers{Thresholds: []*clusterv3.CircuitBreakers_Thresholds{{
				MaxRetries: wrapperspb.UInt32(statsflush.MaxPending), TrackRemaining: c.FlushOnAdmin,
			}}}
		}
	}
	bs.StatsSinks = []*metricsv3.StatsSink{{
		Name: "envoy.stat_sinks.open_telemetry", ConfigType: &metricsv3.StatsSink_TypedConfig{TypedConfig: b.any(b.trafficSink(c))},
	}}
	interval := FlushInterval
	if c.FlushInterval > 0 {
		interval = c.FlushInterval
	}
	if c.FlushOnAdmin {
		bs.StatsFlush = &bootstrapv3.Bootstrap_StatsFlushOnAdmin{StatsFlushOnAdmin: true}
	} else {
		bs.StatsFlushInterval = durationpb.New(interval)
	}
	bs.StatsEviction = &bootstrapv3.Bootstrap_StatsEvictionInterval{StatsEvictionInterval: durationpb.New(interval * max(evictionInterval/interval, 1))}

	keep := bs.StatsConfig.StatsMatcher.GetInclusionList()
	keep.Patterns = append(keep.Patterns, hasPrefix(countPrefix+"."))
	bs.StatsConfig.HistogramBucketSettings = []*metricsv3.HistogramBucketSettings{
		latencyBuckets(RequestsStat, time.Microsecond), latencyBuckets(AbandonedStat, time.Millisecond),
	}
}

// reportsCluster returns the name of the cluster that receives the traffic counts and the entries of ungrantedLog. Both
// must reach the same server. An agent sends both to the server of its relay.
func (b *builder) reportsCluster() string {
	if b.host.Secrets == FromAgent {
		return XDSCluster
	}
	return ReportsCluster
}

// oneServerCluster returns a cluster that sends all requests to the same server as long as that server responds. The
// instance's ID selects the server. The hash policy has no constant input, so it rewrites a header to that ID.
func (b *builder) oneServerCluster(c *BootstrapConfig) *clusterv3.Cluster {
	cluster, hash := b.xdsCluster(c), hashHeader(":authority")
	cluster.Name, cluster.LoadAssignment.ClusterName = ReportsCluster, ReportsCluster
	hash.GetHeader().RegexRewrite = &typematcherv3.RegexMatchAndSubstitute{Pattern: &typematcherv3.RegexMatcher{Regex: "^.+$"}, Substitution: c.Instance.ID}
	b.balanceByHash(cluster, hash)
	cluster.LbConfig = &clusterv3.Cluster_MaglevLbConfig_{MaglevLbConfig: &clusterv3.Cluster_MaglevLbConfig{TableSize: wrapperspb.UInt64(serverTableSize)}}
	b.changeHTTPOptions(cluster, closeIdleAfter(time.Minute))
	return cluster
}

func (b *builder) trafficSink(c *BootstrapConfig) *otelsinkv3.SinkConfig {
	retries, maxDelay := uint32(flushRetries), flushRetryMax
	if c.FlushOnAdmin { // the agent waits for the retries before it stops Envoy, so their delay must stay short
		retries, maxDelay = uint32(flushRetries*flushRetryMax/flushRetryBase), flushRetryBase
	}
	service := grpcService(b.reportsCluster())
	service.RetryPolicy = &corev3.RetryPolicy{
		RetryOn:      "connect-failure,refused-stream,reset,unavailable,resource-exhausted",
		NumRetries:   wrapperspb.UInt32(retries),
		RetryBackOff: &corev3.BackoffStrategy{BaseInterval: durationpb.New(flushRetryBase), MaxInterval: durationpb.New(maxDelay)},
	}
	name := b.typedConfig("name", &statsinputv3.StatFullNameMatchInput{})
	others := &fieldMatch{
		Predicate: not(anyOf(b.matches(name, beginsWith(countPrefix+".")), b.matches(name, beginsWith(OverflowStats)))),
		OnMatch:   &onMatch{OnMatch: &matcherv3.Matcher_OnMatch_Action{Action: b.typedConfig("drop", &otelsinkv3.SinkConfig_DropAction{})}},
	}
	// With deltas and the drop action, an idle proxy sends nothing. The sink logs its failures only at the debug level.
	return &otelsinkv3.SinkConfig{
		ProtocolSpecifier:        &otelsinkv3.SinkConfig_GrpcService{GrpcService: service},
		ReportCountersAsDeltas:   true,
		ReportHistogramsAsDeltas: true,
		MaxDataPointsPerRequest:  pointsPerRequest,
		CustomMetricConversions:  matcherList(nil, others),
	}
}

func hasPrefix(prefix string) *typematcherv3.StringMatcher {
	return &typematcherv3.StringMatcher{MatchPattern: &typematcherv3.StringMatcher_Prefix{Prefix: prefix}}
}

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

// latencyBounds holds the upper bounds of the latency buckets in microseconds.
var latencyBounds = [...]float64{500, 1e3, 2.5e3, 5e3, 1e4, 2.5e4, 5e4, 1e5, 2.5e5, 5e5, 1e6, 2.5e6, 5e6, 1e7, 3e7, 6e7}

// latencyBuckets returns the buckets of a histogram whose values have the given unit.
//
// Envoy sorts values into bins with two significant digits, and a bucket includes the whole bin that contains its bound.
// Each bound is therefore lowered into the preceding bin. Otherwise, 1.09 s would count as at most 1 s.
func latencyBuckets(name string, unit time.Duration) *metricsv3.HistogramBucketSettings {
	out := &metricsv3.HistogramBucketSettings{Match: hasPrefix(name), Bins: wrapperspb.UInt32(16)} // Envoy adds bins as needed
	for _, bound := range latencyBounds {
		out.Buckets = append(out.Buckets, bound*999/float64(1000*unit/time.Microsecond))
	}
	return out
}
