package xds

import (
	"strings"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	mutationv3 "github.com/envoyproxy/go-control-plane/envoy/config/common/mutation_rules/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	extauthzv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/ext_authz/v3"
	headertometadatav3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/header_to_metadata/v3"
	httprbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/rbac/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// checkedPathMetadata is a dynamic metadata namespace. It stores the path and query that were sent to the
// external authorizer.
const checkedPathMetadata = "zt.asked"

// ActionExternal is the name of an RBAC deny action. The action applies if the external authorizer changed
// the request's path or query.
const ActionExternal = reason.External

// authorizerChain returns the filters that call the external authorizer, if the workload has one. The filters
// deny a request if the authorizer changed its path or query. Without that check, a CEL rule that reads the
// query could allow one request while the application receives a different one.
//
// Envoy's ext_authz filter cannot prevent such a change, because its mutation rules restrict only headers. An
// authorizer's response can still set or remove query parameters.
//
// To detect a change, the filters store the original path in metadata and compare it with the path after the
// authorizer responds. Envoy does not store a path longer than 8 KiB, so a request with such a path fails the
// comparison and is denied.
func (b *builder) authorizerChain() proto.Message {
	if b.c.Authorizer == nil {
		return emptyChain()
	}
	asked := &headertometadatav3.Config{RequestRules: []*headertometadatav3.Config_Rule{{
		Header: ":path",
		OnHeaderPresent: &headertometadatav3.Config_KeyValuePair{
			MetadataNamespace: checkedPathMetadata, Key: "path", Type: headertometadatav3.Config_STRING,
		},
	}}}
	same := &httprbacv3.RBAC{
		Matcher: matcherList(b.action(ActionExternal, rbacv3.RBAC_DENY), &fieldMatch{
			Predicate: b.celPredicate(`request.path == metadata.filter_metadata["` + checkedPathMetadata + `"]["path"]`), // an expression that fails to evaluate does not match
			OnMatch:   b.action("asked", rbacv3.RBAC_ALLOW),
		}),
		RulesStatPrefix: "zt_asked_",
	}
	return filterChain(b.filterConfig("final", forbidRetry()), b.filterConfig("asked", asked), b.filterConfig("authorizer", b.extAuthz()), b.filterConfig("same", same))
}

// forbidRetry returns a filter that keeps callers from retrying an authorizer's denial, whose status could otherwise be taken for
// a failure. Envoy retries no response with this header. The filter skips the usual statuses of denials, which no rule can
// retry, but not 400, which gRPC callers see as INTERNAL.
func forbidRetry() proto.Message {
	return mutateResponse(&mutationv3.HeaderMutation{Action: &mutationv3.HeaderMutation_Append{Append: setHeader("x-envoy-ratelimited",
		"%CEL(response.code_details == '"+reason.DetailsAuthorizerDenied+"' && (response.code == 400 || response.code > 403) ? 'true' : '')%")}})
}

// extAuthz returns the filter that calls the workload's external authorizer. The authorizer sees only
// requests that a grant has allowed, so it can only restrict access further. The filter denies a request in
// any of these cases:
//   - The authorizer denies the request or times out.
//   - The authorizer changes the method, path or host.
//   - The authorizer changes a header that the spec does not list.
//
// The list restricts only request headers. The authorizer can add any header to the response.
func (b *builder) extAuthz() proto.Message {
	a := b.c.Authorizer
	grpc := grpcService(AuthorizerCluster)
	grpc.Timeout = durationpb.New(a.Timeout)
	filter := &extauthzv3.ExtAuthz{
		Services:                  &extauthzv3.ExtAuthz_GrpcService{GrpcService: grpc},
		TransportApiVersion:       corev3.ApiVersion_V3,
		FailureModeAllow:          false,
		StatusOnError:             &typev3.HttpStatus{Code: typev3.StatusCode_Forbidden},
		ValidateMutations:         true,
		IncludePeerCertificate:    false,
		MetadataContextNamespaces: []string{"envoy.filters.http.jwt_authn"},
		StatPrefix:                "zt",
		DecoderHeaderMutationRules: &mutationv3.HeaderMutationRules{
			DisallowSystem:  wrapperspb.Bool(true),
			DisallowAll:     wrapperspb.Bool(true),
			DisallowIsError: wrapperspb.Bool(true),
			AllowExpression: exactHeaders(a.Headers),
		},
		EnableDynamicMetadataIngestion: wrapperspb.Bool(false),
	}
	if a.MaxBodyBytes > 0 {
		// A request whose body exceeds the limit is rejected with a 413, because the authorizer must see the
		// entire body.
		filter.WithRequestBody = &extauthzv3.BufferSettings{MaxRequestBytes: a.MaxBodyBytes, PackAsBytes: true}
	}
	return filter
}

// exactHeaders returns a matcher for exactly these header names, or nil for an empty list.
func exactHeaders(headers []string) *typematcherv3.RegexMatcher {
	if len(headers) == 0 {
		return nil
	}
	expression := strings.Join(sortedSet(headers), "|")
	return &typematcherv3.RegexMatcher{Regex: strings.ReplaceAll(expression, ".", `\.`)} // "." is the only regex metacharacter that names.Header allows
}

func (b *builder) authorizerCluster() *clusterv3.Cluster {
	c := staticCluster(AuthorizerCluster, targetAddress(b.c.Authorizer.Target))
	c.CircuitBreakers = circuitBreakers(GRPC, 0)
	c.TypedExtensionProtocolOptions = b.httpOptions(http2(nil), limitStreams(minServerStreams))
	return c
}
