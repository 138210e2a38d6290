package xds

import (
	"slices"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	corsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/cors/v3"
	httprbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/rbac/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// The names of a gateway's other HTTP filters. See edgeFilters.
const (
	responsesFilter = publicPrefix + "responses"
	corsFilter      = "envoy.filters.http.cors"
	tokensFilter    = publicPrefix + "tokens"
	ratesFilter     = publicPrefix + "rates"
	usersFilter     = publicPrefix + "users"
	anonymousFilter = publicPrefix + "anonymous"
	ruleFilter      = publicPrefix + "rule"
)

// edgeFilters returns the HTTP filters of a public port, in this order:
//
//  1. responsesFilter turns denials into responses for outsiders, and protects the login cookies. It denies all
//     requests while its resource is missing, so that a gateway that is starting fails its health checks.
//  2. The health check.
//  3. corsFilter responds to preflights, and adds its headers to the denials of all later filters.
//  4. EndedLoginsName moves the login cookie to a header, unless the login has ended or belongs to another host. It also
//     marks the requests that are safe to retry.
//  5. tokensFilter verifies the login token, or else the bearer token. It denies nothing.
//  6. ratesFilter counts the request for its user or its address.
//  7. usersFilter denies a request without a verified token, or anonymousFilter removes an invalid login token. Both
//     deny cross-site requests.
//  8. ruleFilter runs the filters that a route brings along, such as its size limit.
//
// Filter 3 and the filters from 6 onward run only if a route enables them. The others are on by default, because each
// setting in a route makes the route table slower to load. A filter that needs an admitted request belongs at the end.
func (b *builder) edgeFilters() []*hcmv3.HttpFilter {
	filters := []*hcmv3.HttpFilter{b.httpFilter(corsFilter, &corsv3.Cors{})}
	for _, name := range []string{EndedLoginsName, tokensFilter, ratesFilter, usersFilter, anonymousFilter} {
		filters = append(filters, b.httpFilterByECDS(name, b.denyAllChain()))
	}
	filters = append(filters, b.httpFilter(ruleFilter, emptyChain()))
	for _, f := range filters {
		f.Disabled = f.Name != EndedLoginsName && f.Name != tokensFilter
	}
	return slices.Concat([]*hcmv3.HttpFilter{b.httpFilterByECDS(responsesFilter, b.denyAllChain()), b.publicHealthFilter()}, filters, b.sessionFilters())
}

// edgeFilterResources builds the ECDS resources of edgeFilters.
func (b *builder) edgeFilterResources() {
	b.addResource(loginScript(b.c.Workload, "nil"))
	b.addExtension(responsesFilter, filterChain(b.filterConfig("response", b.responseFilter())))
	b.addExtension(tokensFilter, filterChain(slices.Insert(b.subjectFilters(), 0, b.filterConfig("jwt", b.edgeJWTFilter()))...))
	b.addExtension(ratesFilter, b.rateFilters())
	b.addGatewayLeases()

	crossSite := b.matches(b.headerInput(crossSiteHeader), equals("true"))
	deny := func(skip *predicate, otherwise string) *corev3.TypedExtensionConfig {
		return b.filterConfig("rbac", b.skipIf(skip, "rbac", &httprbacv3.RBAC{
			RulesStatPrefix: RBACStatPrefix,
			Matcher: matcherList(b.action(otherwise, rbacv3.RBAC_DENY),
				&fieldMatch{Predicate: crossSite, OnMatch: b.action(ActionCrossSite, rbacv3.RBAC_DENY)}),
		}))
	}
	b.addExtension(usersFilter, filterChain(deny(allOf(b.hasUser(), not(crossSite)), ActionToken)))
	noToken := not(b.matches(b.headerInput(logintoken.Header), containing(".")))
	b.addExtension(anonymousFilter, filterChain(
		deny(not(crossSite), ActionCrossSite),
		b.filterConfig("token", b.skipIf(anyOf(noToken, b.hasUser()), "token", removeHeaders(logintoken.Header))),
	))
}
