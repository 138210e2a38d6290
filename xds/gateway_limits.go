package xds

import (
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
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
		// A bearer token counts by its sub claim, even if its provider has a SubjectClaim.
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

// limitMappers returns the mappers for the responses with the status 429 and 413, and for Limits.MaxConnections.
// They match the status, because a mapper does not see the flag RL of a rate limit's own response.
func (b *builder) limitMappers() []*hcmv3.ResponseMapper {
	isGRPC := &accesslogv3.AccessLogFilter{FilterSpecifier: &accesslogv3.AccessLogFilter_HeaderFilter{
		HeaderFilter: &accesslogv3.HeaderFilter{Header: headerMatches("content-type", `application/grpc([+;].*)?`)},
	}}
	mappers := []*hcmv3.ResponseMapper{
		{Filter: httpStatus(429), Body: inlineText("too many requests\n"), HeadersToAdd: append(b.refusalID(), setHeader("retry-after", routeMetadata(retryAfterKey)))},
		{Filter: allFilters(httpStatus(413), isGRPC), HeadersToAdd: append(b.refusalID(), setHeader("grpc-status", "8"))}, // RESOURCE_EXHAUSTED
	}
	if b.host.RecordsRefusals {
		mappers = append(mappers, &hcmv3.ResponseMapper{Filter: allFilters(httpStatus(503), responseFlags("UO")), Body: inlineText(unavailableText), HeadersToAdd: b.refusalID()})
	}
	return mappers
}

// addRuleFilters makes ruleFilter run the given filters for a route. See TestFiltersOfRoutes for the permitted filters.
// Envoy uses the filters of a request's first route even if a script selects another one, so no filter may change the route.
func (b *builder) addRuleFilters(r *routev3.Route, filters []*corev3.TypedExtensionConfig) {
	if len(filters) > 0 {
		setRouteFilter(r, ruleFilter, b.any(&filterchainv3.FilterChainConfigPerRoute{FilterChain: &filterchainv3.FilterChain{Filters: filters}}))
	}
}

// misdirected returns the routes that respond with 421 if a request for a site with a rate limit arrives on a
// connection for another certificate. Each filter chain has its own buckets, so a client could otherwise multiply its
// limit by the number of certificates. Browsers repeat such a request on a new connection.
func (b *builder) misdirected(p PublicPort, s *Site, certificates map[string]string) []*routev3.Route {
	limited := s.RequestsPerMinute > 0 || slices.ContainsFunc(s.Rules, func(r SiteRule) bool { return r.RequestsPerMinute+s.routeOf(&r).RequestsPerMinute > 0 })
	if !limited || p.Plain || p.TrustedHops > 0 { // a load balancer chooses the certificate itself
		return nil
	}
	var own []string
	for _, h := range s.Hosts {
		if h.Port == p.Port {
			c := PublicCertificate{Name: certificateOf(certificates, h.Host), Port: p.Port}
			if own = append(own, c.Name); b.host.OptimizesEdge { // during an upgrade, the old Envoy gets these routes too
				own = append(own, c.chain())
			}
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
// The response can interrupt an upload, which curl 7.88 reports over HTTP/2 as error 92 instead of as status 413.
func (b *builder) limitSize(bytes uint32) []*corev3.TypedExtensionConfig {
	if bytes == 0 {
		return nil
	}
	return []*corev3.TypedExtensionConfig{b.filterConfig("size", &bodysizev3.BodySizeLimit{MaxRequestBytes: wrapperspb.UInt64(uint64(bytes))})}
}

// Many servers read //login, /login;x, /LOGIN and /login/ as /login. Such a request does not match the rule for /login, so
// it would escape that rule's limits if a later rule forwards it. Changing the match would send it to another backend, and
// would make the spelling matter to policy.Index.Route. Instead, the later rule gets a copy that also requires another
// spelling of /login, and that has the stricter limits. Every request therefore keeps its rule.

// maxSpellingGrowth limits the size of those copies, as a multiple of the size of a site's own routes.
const maxSpellingGrowth = 6

const (
	anySlashExpr = `(?:/|\\|%(?i:2f|5c))` // a port can accept encoded slashes
	// oddPathExpr matches a :path with a repeated slash, an encoded slash or a parameter.
	oddPathExpr = `[^?]*(?://|;|\\|%(?i:2f|5c|3b))\C*`
)

// looseSpelling matches a whole :path that some server reads as the rule's path. The path must not end with a slash.
var looseSpelling = spelling{
	before: "(?:" + anySlashExpr + parametersExpr + ")*" + anySlashExpr, after: parametersExpr, wildcard: `[^/?]+`, anyCase: true,
	end: "(?:" + anySlashExpr + parametersExpr + ")*" + queryExpr, rest: `(?:(?:` + anySlashExpr + `|\?)\C*)?`,
	irregular: `[;\\A-Z]|//`,
}

// ruleLimits holds the limits that apply to a rule's requests. Zero means no limit.
type ruleLimits struct {
	bucket               string
	perMinute, bodyBytes uint32
}

func (s *Site) limitsOf(rule *SiteRule) ruleLimits {
	if m := rule.Merged; m != nil { // the buckets stay the same when the route starts or stops sharing a host
		route := s.routeOf(rule)
		s, rule = &Site{Route: route.Route, RequestsPerMinute: route.RequestsPerMinute}, &route.Rules[m.Rule]
	}
	if rule.RequestsPerMinute == 0 {
		return ruleLimits{s.Route, s.RequestsPerMinute, rule.MaxBodyBytes}
	}
	// Unlike its position, the rule's match survives changes to other rules.
	match := fmt.Appendf(nil, "%q %q %q", rule.Paths, rule.Methods, rule.Headers)
	for _, p := range rule.Query {
		match = fmt.Appendf(match, " %q", p)
	}
	bucket := s.Route + "/" + version(match)
	return ruleLimits{bucket, rule.RequestsPerMinute, rule.MaxBodyBytes}
}

// tightenedBy returns the stricter of each limit. If the rates are equal, it uses the other bucket.
func (l ruleLimits) tightenedBy(other ruleLimits) ruleLimits {
	if other.perMinute > 0 && (l.perMinute == 0 || other.perMinute <= l.perMinute) {
		l.bucket, l.perMinute = other.bucket, other.perMinute
	}
	if other.bodyBytes > 0 && (l.bodyBytes == 0 || other.bodyBytes < l.bodyBytes) {
		l.bodyBytes = other.bodyBytes
	}
	return l
}

// limitedRule is a rule that forwards requests.
type limitedRule struct {
	*SiteRule
	limits ruleLimits
	starts []pathStart
}

// pathStart is the literal start of a path in lowercase, with a final slash.
type pathStart struct {
	text string
	open bool // a wildcard follows
}

func newLimitedRule(s *Site, rule *SiteRule) limitedRule {
	r := limitedRule{SiteRule: rule, limits: s.limitsOf(rule)}
	for _, p := range rule.Paths {
		segments, rest := p.segments()
		r.starts = append(r.starts, pathStart{strings.ToLower(strings.TrimSuffix(literalPrefix(p), "/")) + "/", rest || slices.Contains(segments, "/")})
	}
	if r.starts == nil {
		r.starts = []pathStart{{"/", true}}
	}
	return r
}

// mayShare reports whether one rule may match another spelling of the other rule's paths.
func (r limitedRule) mayShare(other limitedRule) bool {
	return slices.ContainsFunc(r.starts, func(a pathStart) bool {
		return slices.ContainsFunc(other.starts, func(b pathStart) bool {
			return a.text == b.text || a.open && strings.HasPrefix(b.text, a.text) || b.open && strings.HasPrefix(a.text, b.text)
		})
	})
}

// siteRoutes returns the routes of a site's rules.
func (b *builder) siteRoutes(s *Site) []routeGroup {
	own, room := make([][]routeGroup, len(s.Rules)), 0
	for i := range s.Rules {
		own[i] = b.ruleRoutes(s, &s.Rules[i], s.limitsOf(&s.Rules[i]))
		room += maxSpellingGrowth * sizeOfGroups(own[i])
	}
	copies, fits := b.spellingCopies(s, room)
	if !fits {
		copies = b.oddPathCopies(s)
	}
	var out []routeGroup
	for i := range s.Rules {
		out = append(append(out, copies[i]...), own[i]...)
	}
	return out
}

// spellingCopies returns the routes that must precede each rule. It returns false if they need more than the given number
// of bytes. Comparisons count too, because their number is also quadratic.
func (b *builder) spellingCopies(s *Site, room int) (copies [][]routeGroup, fits bool) {
	copies = make([][]routeGroup, len(s.Rules))
	var earlier []limitedRule
	for i := range s.Rules {
		if len(s.Rules[i].Backends) == 0 {
			continue
		}
		rule := newLimitedRule(s, &s.Rules[i])
		for _, other := range earlier {
			limits := rule.limits.tightenedBy(other.limits)
			if limits == rule.limits || !other.guards(rule.SiteRule) {
				continue
			}
			if room -= len(rule.starts) * len(other.starts) / 16; rule.mayShare(other) {
				groups := b.respelled(other.SiteRule, b.ruleRoutes(s, rule.SiteRule, limits))
				copies[i], room = append(copies[i], groups...), room-sizeOfGroups(groups)
			}
			if room < 0 {
				return nil, false
			}
		}
		if len(rule.Paths)+len(rule.Query) > 0 {
			earlier = append(earlier, rule)
		}
	}
	return copies, true
}

// respelled returns copies of the routes that match only the spellings of a rule's paths and query, and its other conditions.
func (b *builder) respelled(rule *SiteRule, of []routeGroup) []routeGroup {
	paths, others := slices.Clone(rule.Paths), *rule
	if others.Query = nil; len(paths) == 0 {
		paths = []Path{{Value: "/", Kind: Rest}}
	}
	for i := range paths {
		if paths[i].Kind == Exact || paths[i].Kind == Pattern {
			paths[i].Value = strings.TrimSuffix(paths[i].Value, "/")
		}
	}
	exprs, out := looseSpelling.join(paths)
	for i, expr := range exprs {
		out[i].routes = narrowed(of, append(slices.Concat(b.ruleConditions(&others), looseQueryMatches(rule.Query)), headerMatches(":path", expr))...)
	}
	return out
}

// oddPathCopies replaces spellingCopies for a site with too many overlapping rules. It gives each rule one copy for all
// paths with repeated slashes, encoded slashes or parameters, which has the strictest limits of the earlier rules.
func (b *builder) oddPathCopies(s *Site) [][]routeGroup {
	copies := make([][]routeGroup, len(s.Rules))
	var strictest ruleLimits
	for i := range s.Rules {
		rule := &s.Rules[i]
		if len(rule.Backends) == 0 {
			continue
		}
		own := s.limitsOf(rule)
		if limits := own.tightenedBy(strictest); limits != own {
			routes := narrowed(b.ruleRoutes(s, rule, limits), headerMatches(":path", oddPathExpr))
			copies[i] = []routeGroup{{routes: routes, irregular: `;|//|\\`}}
		}
		if len(rule.Paths) > 0 {
			strictest = strictest.tightenedBy(own)
		}
	}
	return copies
}

// narrowed returns copies of the groups' routes that also require the given headers.
func narrowed(groups []routeGroup, headers ...*routev3.HeaderMatcher) (out []*routev3.Route) {
	for _, g := range groups {
		for _, r := range g.routes {
			r = proto.CloneOf(r)
			r.Match.Headers = append(r.Match.Headers, headers...)
			out = append(out, r)
		}
	}
	return out
}

func sizeOfGroups(groups []routeGroup) (n int) {
	for _, g := range groups {
		n += proto.Size(&routev3.RouteList{Routes: g.routes})
	}
	return n
}
