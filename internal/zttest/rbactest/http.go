package rbactest

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	mutationv3 "github.com/envoyproxy/go-control-plane/envoy/config/common/mutation_rules/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	matchingv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/common/matching/v3"
	compositev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/composite/v3"
	authzv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/ext_authz/v3"
	extprocv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/ext_proc/v3"
	filterchainv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/filter_chain/v3"
	headermutationv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/header_mutation/v3"
	headermetav3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/header_to_metadata/v3"
	healthcheckv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/health_check/v3"
	jwtv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/jwt_authn/v3"
	localratelimitv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/local_ratelimit/v3"
	luav3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/lua/v3"
	httprbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/rbac/v3"
	routerv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/router/v3"
	httpsetstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/set_filter_state/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	earlymutationv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/http/early_header_mutation/header_mutation/v3"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/xds"
)

// serveHTTP interprets an HTTP connection manager. It validates the request, finds its route, and runs the
// filters.
func (s *stream) serveHTTP(h *hcmv3.HttpConnectionManager) (Verdict, error) {
	if refused, err := s.accept(h); refused != nil || err != nil {
		return deref(refused), err
	}
	target, err := s.route(h)
	if err != nil {
		return Verdict{}, err
	}
	if !s.upgradable(h) {
		return Verdict{Status: 403, Filter: StageRequest}, nil
	}
	for _, f := range h.GetHttpFilters() {
		var m proto.Message
		var err error
		if d := f.GetConfigDiscovery(); d != nil {
			m, err = s.proxy.discovered(f.GetName(), d)
		} else {
			m, err = s.proxy.decode(f.GetTypedConfig())
		}
		if err != nil {
			return Verdict{}, fmt.Errorf("filter %s: %w", f.GetName(), err)
		}
		if m, err = s.withRouteFilters(f.GetName(), m); err != nil {
			return Verdict{}, fmt.Errorf("filter %s: %w", f.GetName(), err)
		}
		v, err := s.httpFilter(m)
		if err != nil {
			return Verdict{}, fmt.Errorf("filter %s: %w", f.GetName(), err)
		}
		if v != nil {
			v.Filter, v.Shadow = f.GetName(), s.shadow
			return *v, nil
		}
	}
	target.Shadow = s.shadow
	if target.Allowed {
		target.Policy = s.allowed
	}
	return target, nil
}

// withRouteFilters returns a filter's configuration for the request's route. If the route has its own filter
// chain, those filters run after the default filters and replace the default filters that have the same names.
func (s *stream) withRouteFilters(name string, m proto.Message) (proto.Message, error) {
	chain, isChain := m.(*filterchainv3.FilterChainConfig)
	if !isChain || s.perRoute[name] == nil {
		return m, nil
	}
	decoded, err := s.proxy.decode(s.perRoute[name])
	if err != nil {
		return nil, err
	}
	route, ok := decoded.(*filterchainv3.FilterChainConfigPerRoute)
	if !ok {
		return m, nil
	}
	own := route.GetFilterChain().GetFilters()
	filters := slices.DeleteFunc(slices.Clone(chain.GetDefaultFilterChain().GetFilters()), func(f *corev3.TypedExtensionConfig) bool {
		return slices.ContainsFunc(own, func(o *corev3.TypedExtensionConfig) bool { return o.GetName() == f.GetName() })
	})
	return &filterchainv3.FilterChainConfig{DefaultFilterChain: &filterchainv3.FilterChain{Filters: append(filters, own...)}}, nil
}

func deref(v *Verdict) Verdict {
	if v == nil {
		return Verdict{}
	}
	return *v
}

// The accept method runs the checks that Envoy performs before any HTTP filter. It returns a verdict if a
// check rejects the request.
func (s *stream) accept(h *hcmv3.HttpConnectionManager) (*Verdict, error) {
	keepsPaths := h.GetNormalizePath() != nil && h.GetPathWithEscapedSlashesAction() == hcmv3.HttpConnectionManager_KEEP_UNCHANGED
	if !keepsPaths && s.req.ALPN == "" || h.GetNormalizePath().GetValue() || h.GetMergeSlashes() || // a tunnel has a constant path
		h.GetStripPortMode() != nil || h.GetStripTrailingHostDot() || !h.GetUseRemoteAddress().GetValue() ||
		h.GetCommonHttpProtocolOptions().GetHeadersWithUnderscoresAction() != corev3.HttpProtocolOptions_ALLOW {
		return nil, errors.New("the connection manager lacks the hardened settings that the interpreter assumes")
	}
	malformed := &Verdict{Status: 400, Filter: StageRequest}
	if !isPath(s.req.Path) || !isToken(s.req.Method) || strings.ContainsAny(s.req.Authority, "/?#\\ ") {
		return malformed, nil
	}
	s.headers = append([]Header{{":method", s.req.Method}, {":path", s.req.Path}, {":authority", s.req.Authority}}, s.req.Headers...)
	if s.req.Upgrade != "" {
		s.addHeader("upgrade", s.req.Upgrade)
	}
	s.setForwardedProto(h)
	return nil, s.markProtocol(h)
}

// setForwardedProto sets X-Forwarded-Proto as Envoy does. It keeps the peer's value only if the connection manager trusts a hop.
func (s *stream) setForwardedProto(h *hcmv3.HttpConnectionManager) {
	const name = "x-forwarded-proto"
	if _, sent := s.header(name); sent && h.GetXffNumTrustedHops() > 0 {
		return
	}
	scheme := "http"
	if s.req.TLS {
		scheme = "https"
	}
	s.removeHeader(name)
	s.addHeader(name, scheme)
}

// markProtocol applies the early header mutation by which filters recognize a plaintext request. The other early
// mutations serve tracing, logging and forwarding, and depend on headers that this package does not model.
func (s *stream) markProtocol(h *hcmv3.HttpConnectionManager) error {
	for _, extension := range h.GetEarlyHeaderMutationExtensions() {
		m, err := s.proxy.decode(extension.GetTypedConfig())
		if err != nil {
			return err
		}
		early, ok := m.(*earlymutationv3.HeaderMutation)
		if !ok {
			return fmt.Errorf("unsupported early header mutation %T", m)
		}
		for _, change := range early.GetMutations() {
			if change.GetAppend().GetHeader().GetKey() != "x-ztmesh-http" {
				continue
			}
			if err := s.mutate(change); err != nil {
				return err
			}
		}
	}
	return nil
}

// upgradable reports whether the requested upgrade is accepted by the connection manager or by the route.
// Envoy runs this check before any filter, and reports a failure as upgrade_failed. CONNECT counts as an
// upgrade and is never accepted.
func (s *stream) upgradable(h *hcmv3.HttpConnectionManager) bool {
	switch {
	case s.req.Method == "CONNECT":
		return false
	case s.req.Upgrade == "":
		return true
	}
	for _, u := range h.GetUpgradeConfigs() {
		if strings.EqualFold(u.GetUpgradeType(), s.req.Upgrade) {
			return true
		}
	}
	return slices.ContainsFunc(s.upgrades, func(u string) bool { return strings.EqualFold(u, s.req.Upgrade) })
}

// isPath reports whether Envoy's HTTP codecs accept a path when http_reject_path_with_fragment is enabled.
func isPath(s string) bool {
	return strings.HasPrefix(s, "/") && !strings.ContainsFunc(s, func(r rune) bool { return r <= ' ' || r > '~' || r == '#' })
}

// isToken reports whether s is a token (RFC 9110, section 5.6.2).
func isToken(s string) bool {
	return s != "" && strings.Trim(s, "!#$%&'*+-.^_`|~0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz") == ""
}

// httpFilter runs one filter. It returns nil if the request continues.
func (s *stream) httpFilter(m proto.Message) (*Verdict, error) {
	switch m := m.(type) {
	case *healthcheckv3.HealthCheck:
		if m.GetPassThroughMode().GetValue() {
			return nil, errors.New("health check filters in pass-through mode are not supported")
		}
		ok, err := allOf(m.GetHeaders(), s.matchHeader)
		if !ok || err != nil {
			return nil, err
		}
		return &Verdict{Allowed: true, Status: 200, Policy: "health"}, nil
	case *filterchainv3.FilterChainConfig: // an empty filter chain lets the request continue
		for _, f := range m.GetDefaultFilterChain().GetFilters() {
			inner, err := s.proxy.decode(f.GetTypedConfig())
			if err != nil {
				return nil, err
			}
			if v, err := s.httpFilter(inner); v != nil || err != nil {
				return v, err
			}
		}
		return nil, nil
	case *headermutationv3.HeaderMutation:
		for _, change := range m.GetMutations().GetRequestMutations() {
			if err := s.mutate(change); err != nil {
				return nil, err
			}
		}
		return nil, nil
	case *matchingv3.ExtensionWithMatcher:
		return s.matchedFilter(m)
	case *httpsetstatev3.Config:
		return nil, s.setState(m.GetOnRequestHeaders())
	case *luav3.Lua:
		return s.runLua(m)
	case *headermetav3.Config:
		return nil, s.headerToMetadata(m)
	case *jwtv3.JwtAuthentication:
		if ok, err := s.authenticate(m); ok || err != nil {
			return nil, err
		}
		return &Verdict{Status: 401, Policy: "token"}, nil
	case *httprbacv3.RBAC:
		return s.httpRBAC(m)
	case *authzv3.ExtAuthz:
		if m.GetFailureModeAllow() || !m.GetDecoderHeaderMutationRules().GetDisallowSystem().GetValue() {
			return nil, errors.New("the external authorizer must fail closed and must not be able to rewrite system headers")
		}
		if s.req.Refused && s.found { // Envoy does not call the authorizer for a request without a route
			return &Verdict{Status: 403, Policy: "external"}, nil
		}
		return nil, nil
	case *extprocv3.ExternalProcessor:
		if !m.GetObservabilityMode() {
			return nil, errors.New("an external processor that can change a request is not supported")
		}
		return nil, nil
	case *routerv3.Router, *localratelimitv3.LocalRateLimit: // the rate limit has no effect, because the vocabulary does not allow filter_enforced
		return nil, nil
	default:
		return nil, fmt.Errorf("unsupported HTTP filter type %T", m)
	}
}

// matchedFilter runs a filter unless its matcher skips it. In place of a composite filter, it runs the filter that the
// matcher selects, if any.
func (s *stream) matchedFilter(m *matchingv3.ExtensionWithMatcher) (*Verdict, error) {
	inner, err := s.proxy.decode(m.GetExtensionConfig().GetTypedConfig())
	if err != nil {
		return nil, err
	}
	s.selected = nil
	action, err := s.match(m.GetXdsMatcher())
	if err != nil {
		return nil, err
	}
	_, composite := inner.(*compositev3.Composite)
	switch {
	case composite && s.selected != nil:
		if inner, err = s.proxy.decode(s.selected.GetTypedConfig()); err != nil {
			return nil, err
		}
	case composite, action != nil:
		return nil, nil
	}
	return s.httpFilter(inner)
}

// mutate removes or replaces headers.
func (s *stream) mutate(change *mutationv3.HeaderMutation) error {
	if name := change.GetRemove(); name != "" {
		s.removeHeader(name)
		return nil
	}
	if set := change.GetAppend(); set.GetAppendAction() == corev3.HeaderValueOption_OVERWRITE_IF_EXISTS_OR_ADD {
		value, err := s.format(set.GetHeader().GetValue(), true)
		if value != "" { // Envoy skips a mutation whose value is empty
			s.removeHeader(set.GetHeader().GetKey())
			s.addHeader(set.GetHeader().GetKey(), value)
		}
		return err
	}
	like := change.GetRemoveOnMatch().GetKeyMatcher()
	if like == nil {
		return errors.New("unsupported header mutation; only removal and replacement are supported")
	}
	for _, h := range slices.Clone(s.headers) {
		matches, err := s.proxy.matchEnvoyString(like, h.Name)
		if err != nil {
			return err
		}
		if matches {
			s.removeHeader(h.Name)
		}
	}
	return nil
}

func (s *stream) httpRBAC(m *httprbacv3.RBAC) (*Verdict, error) {
	shadow := engine{m.GetShadowRules(), m.GetShadowMatcher()}
	if shadow != (engine{}) {
		_, policy, err := s.evaluate(shadow)
		if err != nil {
			return nil, fmt.Errorf("shadow: %w", err)
		}
		s.shadow = policy
	}
	enforced := engine{m.GetRules(), m.GetMatcher()}
	ok, policy, err := s.evaluate(enforced)
	if err != nil {
		return nil, err
	}
	if !ok {
		return &Verdict{Status: 403, Policy: policy}, nil
	}
	// Only the main RBAC filter determines which policy allowed the request. The filters for Blocks are
	// skipped, because they use other stat prefixes.
	if enforced != (engine{}) && m.GetRulesStatPrefix() == xds.RBACStatPrefix {
		s.allowed = policy
	}
	return nil, nil
}

// route finds the virtual host and the route, and returns the verdict for a request that passes all filters.
func (s *stream) route(h *hcmv3.HttpConnectionManager) (Verdict, error) {
	v := Verdict{Filter: StageRoute}
	config := h.GetRouteConfig()
	if rds := h.GetRds(); rds != nil {
		if config = s.proxy.routes[rds.GetRouteConfigName()]; config == nil {
			v.Status = 404
			return v, nil
		}
	}
	authority, _ := s.header(":authority")
	if i := strings.LastIndexByte(authority, ':'); i > strings.LastIndexByte(authority, ']') && config.GetIgnorePortInHostMatching() {
		authority = authority[:i] // Envoy strips everything after the colon, even if it is not a port
	}
	var host, wild, any *routev3.VirtualHost
	longest := 0
	for _, vh := range config.GetVirtualHosts() {
		for _, d := range vh.GetDomains() {
			switch {
			case d == "*":
				any = vh
			case strings.LastIndexByte(d, '*') > 0:
				return v, fmt.Errorf("unsupported wildcard domain %s", d)
			case d[0] == '*':
				if len(d) > longest && len(authority) >= len(d) && strings.HasSuffix(strings.ToLower(authority), d[1:]) {
					wild, longest = vh, len(d)
				}
			case strings.EqualFold(d, authority):
				host = vh
			}
		}
	}
	host = cmp.Or(host, wild, any)
	for _, r := range host.GetRoutes() {
		ok, err := s.routeMatches(r.GetMatch())
		if err != nil {
			return v, err
		}
		if !ok {
			continue
		}
		s.routed, s.found, s.perRoute = r.GetName(), true, r.GetTypedPerFilterConfig()
		switch a := r.GetAction().(type) {
		case *routev3.Route_Route:
			v.Allowed, v.Cluster = true, a.Route.GetCluster()
			for _, c := range a.Route.GetWeightedClusters().GetClusters() {
				if v.Cluster = c.GetName(); s.proxy.clusters[v.Cluster] == nil {
					break // reported below
				}
			}
			for _, u := range a.Route.GetUpgradeConfigs() {
				s.upgrades = append(s.upgrades, u.GetUpgradeType())
			}
		case *routev3.Route_DirectResponse:
			v.Status, v.Policy = int(a.DirectResponse.GetStatus()), host.GetName()
		default:
			return v, fmt.Errorf("unsupported route action %T", a)
		}
		if v.Allowed && s.proxy.clusters[v.Cluster] == nil {
			return Verdict{}, fmt.Errorf("the cluster %s is missing", v.Cluster)
		}
		return v, nil
	}
	v.Status = 404
	return v, nil
}
