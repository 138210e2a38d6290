package xds

import (
	"math"
	"slices"
	"strconv"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	ratelimitv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/common/ratelimit/v3"
	bodysizev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/body_size_limit/v3"
	filterchainv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/filter_chain/v3"
	localratelimitv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/local_ratelimit/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	metadatav3 "github.com/envoyproxy/go-control-plane/envoy/type/metadata/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// Envoy refills all buckets of a rate limit filter when the filter's resource changes. The filter therefore contains
// no limit. Every bucket gains bucketSize tokens per minute, and the route's metadata names the bucket and the number
// of tokens that a request costs.
const (
	bucketSize = 1_000_000_000 // the highest cost that Envoy allows
	maxBuckets = 100_000       // for users, and again for addresses; Envoy forgets the least recently used bucket

	bucketKey, costKey, retryAfterKey = "bucket", "cost", "retry_after"
)

// limitRate limits the requests of each user or address. Routes with the same bucket name share the limit.
func (b *builder) limitRate(r *routev3.Route, bucket string, perMinute uint32) {
	b.enable(r, ratesFilter)
	setRouteMetadata(r, bucketKey, bucket)
	setRouteMetadata(r, costKey, strconv.FormatUint(uint64(max(1, bucketSize/perMinute)), 10))
	setRouteMetadata(r, retryAfterKey, strconv.FormatUint(uint64(59/perMinute+1), 10))
}

// rateFilters returns the ratesFilter resource. Users and addresses have separate filters, so that a flood of
// addresses cannot evict the buckets of users.
func (b *builder) rateFilters() proto.Message {
	metadata := func(source routev3.RateLimit_Action_MetaData_Source, namespace string, path ...string) *routev3.RateLimit_Action {
		key := &metadatav3.MetadataKey{Key: namespace}
		for _, s := range path {
			key.Path = append(key.Path, &metadatav3.MetadataKey_PathSegment{Segment: &metadatav3.MetadataKey_PathSegment_Key{Key: s}})
		}
		return &routev3.RateLimit_Action{ActionSpecifier: &routev3.RateLimit_Action_Metadata{Metadata: &routev3.RateLimit_Action_MetaData{
			DescriptorKey: path[len(path)-1], MetadataKey: key, Source: source, DefaultValue: "-",
		}}}
	}
	claim := func(name string) *routev3.RateLimit_Action {
		return metadata(routev3.RateLimit_Action_MetaData_DYNAMIC, tokenMetadata, IngressUserKey, name)
	}
	bucket := metadata(routev3.RateLimit_Action_MetaData_ROUTE_ENTRY, IngressMetadata, bucketKey)
	address := &routev3.RateLimit_Action{ActionSpecifier: &routev3.RateLimit_Action_MaskedRemoteAddress_{
		// An IPv6 client can choose any address in its network.
		MaskedRemoteAddress: &routev3.RateLimit_Action_MaskedRemoteAddress{V6PrefixMaskLen: wrapperspb.UInt32(64)},
	}}
	return filterChain(
		b.filterConfig("user", b.skipIf(not(b.hasUser()), "user", rateLimit([]string{bucketKey, "iss", "sub"}, bucket, claim("iss"), claim("sub")))),
		b.filterConfig("address", b.skipIf(b.hasUser(), "address", rateLimit([]string{bucketKey, "masked_remote_address"}, bucket, address))),
	)
}

// rateLimit returns a filter with a bucket for each combination of the actions' values. Each action has one key.
func rateLimit(keys []string, actions ...*routev3.RateLimit_Action) proto.Message {
	bucket := func(size uint32) *typev3.TokenBucket {
		return &typev3.TokenBucket{MaxTokens: size, TokensPerFill: wrapperspb.UInt32(size), FillInterval: durationpb.New(time.Minute)}
	}
	each := &ratelimitv3.LocalRateLimitDescriptor{TokenBucket: bucket(bucketSize)}
	for _, key := range keys {
		each.Entries = append(each.Entries, &ratelimitv3.RateLimitDescriptor_Entry{Key: key})
	}
	always := &corev3.RuntimeFractionalPercent{DefaultValue: &typev3.FractionalPercent{Numerator: 100}}
	return &localratelimitv3.LocalRateLimit{
		StatPrefix: "zt", FilterEnabled: always, FilterEnforced: always, RateLimitedAsResourceExhausted: true,
		TokenBucket: bucket(math.MaxUint32), AlwaysConsumeDefaultTokenBucket: wrapperspb.Bool(false),
		Descriptors: []*ratelimitv3.LocalRateLimitDescriptor{each}, MaxDynamicDescriptors: wrapperspb.UInt32(maxBuckets),
		RateLimits: []*routev3.RateLimit{{Actions: actions, HitsAddend: &routev3.RateLimit_HitsAddend{Format: routeMetadata(costKey)}}},
	}
}

// limitMappers returns the mappers for the responses with the status 429 and 413.
func limitMappers() []*hcmv3.ResponseMapper {
	isGRPC := &accesslogv3.AccessLogFilter{FilterSpecifier: &accesslogv3.AccessLogFilter_HeaderFilter{
		HeaderFilter: &accesslogv3.HeaderFilter{Header: headerMatches("content-type", `application/grpc([+;].*)?`)},
	}}
	return []*hcmv3.ResponseMapper{
		{Filter: httpStatus(429), Body: inlineText("too many requests\n"), HeadersToAdd: []*corev3.HeaderValueOption{setHeader("retry-after", routeMetadata(retryAfterKey))}},
		{Filter: allFilters(httpStatus(413), isGRPC), HeadersToAdd: []*corev3.HeaderValueOption{setHeader("grpc-status", "8")}}, // RESOURCE_EXHAUSTED
	}
}

// addRuleFilters makes ruleFilter run the given filters for a route.
func (b *builder) addRuleFilters(r *routev3.Route, filters []*corev3.TypedExtensionConfig) {
	if len(filters) > 0 {
		setRouteFilter(r, ruleFilter, b.any(&filterchainv3.FilterChainConfigPerRoute{FilterChain: &filterchainv3.FilterChain{Filters: filters}}))
	}
}

// misdirected returns the routes that respond with 421 if a request for a site with a rate limit arrives on a
// connection for another certificate. Each filter chain has its own buckets, so a client could otherwise multiply its
// limit by the number of certificates. Browsers repeat such a request on a new connection.
func (b *builder) misdirected(p PublicPort, s *Site, certificates map[string]string) []*routev3.Route {
	limited := s.RequestsPerMinute > 0 || slices.ContainsFunc(s.Rules, func(r SiteRule) bool { return r.RequestsPerMinute > 0 })
	if !limited || p.TrustedHops > 0 { // a load balancer chooses the certificate itself
		return nil
	}
	var own []string
	for _, h := range s.Hosts {
		if h.Port == p.Port {
			own = append(own, certificateOf(certificates, h.Host))
		}
	}
	r := respond("misdirected", everyPath(), 421, "use a connection for this host\n")
	for _, name := range sortedSet(own) {
		other := headerEquals(certificateHeader, name)
		other.InvertMatch = true
		r.Match.Headers = append(r.Match.Headers, other)
	}
	return []*routev3.Route{r}
}

// portalRequestsPerMinute limits the requests that a gateway sends to its agent. The rate applies to each client
// address, which many people may share.
const portalRequestsPerMinute = 3000

// Limits for clients outside the mesh.
const (
	publicHeadersTimeout = 20 * time.Second
	publicHeadersKiB     = 64
	publicHeaders        = 200
	publicStreams        = 128
	publicBufferLimit    = 256 << 10
)

// Limits for the requests that a gateway sends to its agent.
const (
	portalMaxBodyBytes = 128 << 10
	portalTimeout      = time.Minute
)

// limitSize returns the filters that limit the size of a request body without buffering it. Zero means no limit.
func (b *builder) limitSize(bytes uint32) []*corev3.TypedExtensionConfig {
	if bytes == 0 {
		return nil
	}
	return []*corev3.TypedExtensionConfig{b.filterConfig("size", &bodysizev3.BodySizeLimit{MaxRequestBytes: wrapperspb.UInt64(uint64(bytes))})}
}
