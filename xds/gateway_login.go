package xds

import (
	"cmp"
	_ "embed" // the Lua scripts
	"fmt"
	"maps"
	"math/bits"
	"slices"
	"strings"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	jwtauthnv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/jwt_authn/v3"
	luav3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/lua/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// EndedLoginsName is the name of the ECDS resource that reads a gateway's login cookies and lists its ended logins.
const EndedLoginsName = publicPrefix + "logins"

const (
	luaMetadata     = "envoy.filters.http.lua" // also the namespace of the metadata that scripts can read
	gatewayLoginJWT = "_login"                 // cannot be the name of a Provider
	tokenCacheSize  = 10_000                   // for each provider and worker
)

var (
	//go:embed gateway_login_request_csrf.lua
	requestScript string
	//go:embed gateway_login_response_denial_page.lua
	responseScript string
)

// admit protects a route to a service's port. Unless anonymous is true, the route requires a user.
func (b *builder) admit(r *routev3.Route, service, port string, anonymous bool) {
	if anonymous {
		b.enable(r, anonymousFilter)
	} else {
		b.enable(r, usersFilter)
	}
	setRouteMetadata(r, "service", service)
	setRouteMetadata(r, "port", port)
}

// hasUser returns a predicate that matches a request with a verified token.
func (b *builder) hasUser() *predicate {
	return b.metadataMatch(b.issuerInput(), &typematcherv3.ValueMatcher{MatchPattern: &typematcherv3.ValueMatcher_PresentMatch{PresentMatch: true}})
}

// identifyUser returns the filters that store the claims of a request's user. They let invalid tokens pass, because a service
// with an anonymous grant may have bearer tokens of its own. The callee verifies each token again.
//
// The rate limits and the logs must have the same user as the callee. The callee reads the bearer token whenever it
// receives no login token, so the gateway verifies the bearer token unless it will forward the login token.
func (b *builder) identifyUser() (filters []*corev3.TypedExtensionConfig) {
	keepsToken := []*predicate{b.lacksLoginToken(), not(b.hasUser())}
	if login := b.c.Ingress().Login; login != nil {
		// The script has checked the audience, which would otherwise make this resource depend on the routes.
		filters = append(filters, b.filterConfig("login", edgeJWTFilter(headerPresent(logintoken.Header, true), map[string]*jwtauthnv3.JwtProvider{gatewayLoginJWT: {
			Issuer: logintoken.Issuer(login.Provider), RequireExpiration: true, ClockSkewSeconds: 1,
			JwksSourceSpecifier: inlineKeys(cmp.Or(b.c.LoginKeys, emptyKeySet)),
			FromHeaders:         []*jwtauthnv3.JwtHeader{{Name: logintoken.Header}},
		}})))
		if b.renewsLogins() {
			filters = append(filters, b.filterConfig("renewal", b.renewalFilter()))
		}
		keepsToken = append(keepsToken, b.metadataMatch(b.issuerInput(), stringValue(logintoken.Issuer(login.Provider))))
	}
	if len(b.c.Providers) == 0 {
		return filters
	}
	bearers := map[string]*jwtauthnv3.JwtProvider{}
	for i := range b.c.Providers {
		p := b.jwtProvider(&b.c.Providers[i])
		if prefetch := p.GetRemoteJwks().GetAsyncFetch(); prefetch != nil {
			prefetch.FailedRefetchDuration = durationpb.New(b.keysRetry())
		}
		bearers[b.c.Providers[i].Name] = p
	}
	jwt := edgeJWTFilter(isBearerToken(), bearers)
	filters = append(filters, b.cacheBearerTokens(jwt, tokenCacheSize, b.hasOwnUser())...)
	return slices.Concat(filters, []*corev3.TypedExtensionConfig{
		b.filterConfig("jwt", b.skipIf(b.hasOwnUser(), "jwt", jwt)),
		b.filterConfig("replaced", b.skipIf(anyOf(keepsToken...), "replaced", removeHeaders(logintoken.Header))),
	}, b.subjectFilters())
}

// hasOwnUser matches a request that has a verified token, unless it is a cross-site request.
func (b *builder) hasOwnUser() *predicate { return allOf(b.hasUser(), not(b.isCrossSite())) }

func (b *builder) lacksLoginToken() *predicate {
	return not(b.matches(b.headerInput(logintoken.Header), containing(".")))
}

// edgeJWTFilter returns a filter that tries the providers for the requests that have a header. The claims of a valid token
// replace those of an earlier one.
func edgeJWTFilter(header *routev3.HeaderMatcher, providers map[string]*jwtauthnv3.JwtProvider) *jwtauthnv3.JwtAuthentication {
	for _, p := range providers {
		p.PayloadInMetadata, p.FailedStatusInMetadata = IngressUserKey, ""
	}
	filter := &jwtauthnv3.JwtAuthentication{Providers: map[string]*jwtauthnv3.JwtProvider{}}
	need := addOptionalProviders(filter, providers, tokenCacheSize)
	tunnels := requirementRule(need)
	tunnels.Match = connectMatch(header) // a prefix does not match CONNECT
	filter.Rules = []*jwtauthnv3.RequirementRule{requirementRule(need, header), tunnels}
	return filter
}

// keysRetry returns the delay after a failed fetch of a provider's keys. Each certificate's filter chain fetches the keys
// separately, so the delay grows with the number of certificates. Otherwise, a gateway would flood a provider that is
// failing. The delay does not affect a chain without keys, because a request with a token also starts a fetch.
func (b *builder) keysRetry() time.Duration {
	const fetchesPerRetry = 8
	verifiers := len(b.c.Ingress().Certificates)
	if b.host.OptimizesEdge { // see cacheBearerTokens
		verifiers *= 2
	}
	return jwksRetry << bits.Len(uint(verifiers/fetchesPerRetry)) // in steps, so that the filter rarely changes
}

// responseFilter returns the filter that runs gateway_login_response_denial_page.lua for the few responses that need it. The
// parameter is a script that follows that one.
func (b *builder) responseFilter(more string) proto.Message {
	needed := []*predicate{
		b.matches(b.responseHeaderInput(ReasonHeader), fullMatch(`\C*`)),
		b.matches(b.responseHeaderInput("set-cookie"), ignoringCase(containing(logintoken.Cookie))),
		b.needsErrorPage(),
	}
	script := fmt.Sprintf("local has_login = %t\n", b.c.Ingress().Login != nil) + b.pageSettings() + responseScript + more
	if b.renewsLogins() {
		needed, script = append(needed, b.hasRenewalNote("cookies")), script+withAgentCall(responseRenewalScript)
	}
	return b.skipIf(not(anyOf(needed...)), "response", sharedScript(script))
}

// sharedScript returns a Lua filter. Envoy instantiates an ECDS filter for each filter chain, so the instances share
// one virtual machine.
func sharedScript(script string) *luav3.Lua {
	return &luav3.Lua{DefaultSourceCode: inlineText(script), ClearRouteCache: wrapperspb.Bool(false), SharedVmId: publicPrefix}
}

// EndedLogin ends the login tokens that have a key and at most a sequence number.
type EndedLogin struct {
	Key      string // a result of logintoken.SessionKey or logintoken.UserKey, or "*" for all tokens
	Sequence uint64 // see logintoken.SequenceClaim
}

// EndedLogins returns the EndedLoginsName resource of a gateway, which is written as namespace/name. The order of the
// list is not significant, and a key may appear more than once.
func EndedLogins(gateway string, ended []EndedLogin) *Resource {
	latest := make(map[string]uint64, len(ended))
	for _, e := range ended {
		if e.Key == "*" || e.Key != "" && isBase64URL(e.Key) { // no token has any other key
			latest[e.Key] = max(latest[e.Key], e.Sequence)
		}
	}
	var list strings.Builder
	for _, key := range slices.Sorted(maps.Keys(latest)) {
		fmt.Fprintf(&list, "%s=%d ", key, latest[key])
	}
	return loginScript(gateway, `"`+list.String()+`"`)
}

// loginScript returns the EndedLoginsName resource. The list parameter is a Lua expression.
func loginScript(gateway, list string) *Resource {
	b := new(builder)
	return mustResource(EndedLoginsName, b.filterConfig(EndedLoginsName, filterChain(b.filterConfig(luaMetadata, loginFilter(gateway, list)))))
}

// loginFilter returns the filter that runs gateway_login_request_csrf.lua.
// One script reads the cookies and checks the ended logins, because even an empty Lua function costs about 10 µs, and each
// call into Envoy about 2 µs more. A list of 10,000 ended logins adds no measurable time to a request.
func loginFilter(gateway, list string) *luav3.Lua {
	return sharedScript(fmt.Sprintf("local audience, ended_list = %q, %s\n", logintoken.Audience(gateway, ""), list) + requestScript)
}

// WithEndedLogins returns a copy of a gateway's resources with a result of EndedLogins. Without that call, the gateway
// accepts no login token. The method returns r itself for a proxy that has no HTTPS ports.
func (r *Resources) WithEndedLogins(ended *Resource) *Resources {
	if r.Get(ExtensionType, EndedLoginsName) == nil {
		return r
	}
	return r.withExtension(ended)
}

// denyServiceWorkers returns the route that keeps an application on the login host from installing a service worker.
// The worker would see the provider's redirects, and with them the codes for every host of the gateway. Browsers send
// the header with each request for a worker's script.
func denyServiceWorkers(loginHost string) *routev3.Route {
	match := everyPath()
	match.Headers = []*routev3.HeaderMatcher{headerPresent("service-worker", true), {
		Name: ":authority", HeaderMatchSpecifier: &routev3.HeaderMatcher_StringMatch{StringMatch: &typematcherv3.StringMatcher{
			MatchPattern: &typematcherv3.StringMatcher_Prefix{Prefix: loginHost}, IgnoreCase: true,
		}},
	}}
	return respond("service-worker", match, 404, "the login host does not allow service workers\n")
}

// loginHomeRoute returns the route that leads from the root of a login host without an EdgeRoute to the agent's page.
func loginHomeRoute() *routev3.Route {
	return &routev3.Route{
		Name: "login-home", Match: &routev3.RouteMatch{PathSpecifier: &routev3.RouteMatch_Path{Path: "/"}},
		Action: &routev3.Route_DirectResponse{DirectResponse: &routev3.DirectResponseAction{Status: 302}},
		// Unlike a redirect action, this keeps the location relative, which is correct behind any load balancer.
		ResponseHeadersToAdd: []*corev3.HeaderValueOption{setHeader("location", logintoken.Prefix)},
	}
}
