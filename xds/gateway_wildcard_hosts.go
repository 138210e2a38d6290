package xds

import (
	"maps"
	"regexp"
	"slices"

	matcherv3 "github.com/cncf/xds/go/xds/type/matcher/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	"google.golang.org/protobuf/types/known/structpb"

	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// All wildcards of a port share the virtual host "*", whose matcher selects the routes of a site by the request's host. With a
// virtual host for each suffix, the routes of a wide wildcard would need a copy in that of every narrower one, so one namespace
// could multiply the routes of another. An exact host within a wildcard always has a virtual host, even if it has no routes.

// A hostTable collects the virtual hosts of a public port.
type hostTable struct {
	hosts     []*routev3.VirtualHost // those with exact domains, and those for tunnels
	wildcards []wildcardRoutes
}

// wildcardRoutes holds the routes of some wildcards in a virtual host without domains.
type wildcardRoutes struct {
	names []string
	host  *routev3.VirtualHost
}

// add adds a virtual host for some hosts, which must be either all exact or all wildcards.
func (t *hostTable) add(host *routev3.VirtualHost, hosts ...PublicHost) {
	var names []string
	for _, h := range hosts {
		names = append(names, h.Host)
	}
	if hostpattern.Is(names[0]) {
		t.wildcards = append(t.wildcards, wildcardRoutes{names, host})
	} else {
		host.Domains, t.hosts = hostDomains(names...), append(t.hosts, host)
	}
}

// virtualHostsOf returns the virtual hosts of a table. The routes handle the requests for all other hosts.
// A wildcard in Envoy's domains would match any number of labels, so a matcher tests the host instead.
func (b *builder) virtualHostsOf(t *hostTable, unknown ...*routev3.Route) []*routev3.VirtualHost {
	last := &routev3.VirtualHost{Name: "unknown", Domains: []string{"*"}, Routes: unknown}
	if t.wildcards == nil {
		return append(t.hosts, last)
	}
	names, routed := b.c.Ingress().names(), map[string]bool{}
	for _, host := range t.hosts {
		for _, domain := range host.Domains {
			routed[domain] = true
		}
	}
	unrouted, children := &routev3.VirtualHost{Name: "unrouted", Routes: unknown}, map[string][]string{}
	for _, name := range slices.Sorted(maps.Keys(names)) {
		switch parent := hostpattern.Parent(name, func(s string) bool { return names[s] }); {
		case hostpattern.Is(name):
			children[parent] = append(children[parent], name)
		case parent != "" && !routed[name]:
			unrouted.Domains = append(unrouted.Domains, hostDomains(name)...)
		}
	}
	var sites []*fieldMatch
	for _, w := range t.wildcards {
		var regions []*predicate
		for _, name := range w.names {
			regions = append(regions, b.inRegion(name, children[name]))
		}
		sites = append(sites, &fieldMatch{Predicate: anyOf(regions...), OnMatch: b.routesOf(w.host)})
		for key, value := range w.host.GetMetadata().GetFilterMetadata()[luaMetadata].GetFields() {
			setHostMetadata(last, key, value)
		}
	}
	others := b.routesOf(unrouted)
	last.Name, last.Routes = "wildcards", nil
	last.Matcher = matcherList(others, &fieldMatch{Predicate: b.wildcardsApply(), OnMatch: asOnMatch(matcherList(others, sites...))})
	if unrouted.Domains != nil {
		return append(t.hosts, unrouted, last)
	}
	return append(t.hosts, last)
}

// names returns the hosts and wildcards that bound the regions of the sites' wildcards.
func (in *GatewayIngress) names() map[string]bool {
	names := map[string]bool{}
	for _, name := range in.Boundaries {
		names[name] = true
	}
	for i := range in.Sites {
		for _, h := range in.Sites[i].Hosts {
			names[h.Host] = true
		}
	}
	if in.Login != nil {
		names[in.Login.Host] = true
	}
	return names
}

// routesOf returns a matcher's action that selects among the routes of a virtual host.
func (b *builder) routesOf(host *routev3.VirtualHost) *onMatch {
	if host.Matcher != nil {
		return asOnMatch(host.Matcher)
	}
	return &onMatch{OnMatch: &matcherv3.Matcher_OnMatch_Action{Action: b.typedConfig("routes", &routev3.RouteList{Routes: host.Routes})}}
}

func setHostMetadata(host *routev3.VirtualHost, key string, value *structpb.Value) {
	if host.Metadata == nil {
		host.Metadata = &corev3.Metadata{FilterMetadata: map[string]*structpb.Struct{luaMetadata: {Fields: map[string]*structpb.Value{}}}}
	}
	host.Metadata.FilterMetadata[luaMetadata].Fields[key] = value
}

// withCORSOnRoutes returns a site in the form of a shared host, whose CORS policy needs no virtual host of its own.
func (s *Site) withCORSOnRoutes() *Site {
	if s.CORS == nil {
		return s
	}
	out := *s
	out.CORS, out.RequestsPerMinute, out.Routes = nil, 0, []SiteRoute{{s.Route, s.Rules, s.RequestsPerMinute, s.CORS}}
	out.Rules = []SiteRule{{Methods: []string{"OPTIONS"}, Merged: &MergedRule{Preflight: true, Partial: true}}}
	for i, rule := range s.Rules {
		rule.Merged = &MergedRule{Rule: i}
		out.Rules = append(out.Rules, rule)
	}
	return &out
}

// wildcardChains returns the matches that select a certificate's filter chain for the wildcards of a port, most specific
// first. It returns the chain for hostpattern.Any separately, because that one needs no server name.
func (b *builder) wildcardChains(sni *input, chains map[string]*onMatch, order []string) (matches []*fieldMatch, anyHost *onMatch) {
	if slices.ContainsFunc(order, hostpattern.IsDeep) { // the other wildcards are disjoint
		slices.SortFunc(order, hostpattern.Compare)
	}
	for _, name := range order {
		labels := `[^.]+`
		if hostpattern.IsDeep(name) {
			labels = `.+`
		}
		if name != hostpattern.Any {
			matches = append(matches, &fieldMatch{Predicate: b.matches(sni, fullMatch(labels+regexp.QuoteMeta(hostpattern.Suffix(name)))), OnMatch: chains[name]})
		}
	}
	return matches, chains[hostpattern.Any]
}

// LoginScopes returns the scope of each host and wildcard of the HTTPS sites that has one. See logintoken.ScopeWildcard.
func (in *GatewayIngress) LoginScopes() map[string]string {
	scopes, wildcards := map[string]string{}, map[string]bool{}
	for i := range in.Sites {
		for _, h := range in.Sites[i].Hosts {
			if h.Wildcard != "" && !h.Plain {
				scopes[h.Host], wildcards[h.Wildcard] = logintoken.ScopeWildcard, true
			}
		}
	}
	for i := 0; i < len(in.Sites) && len(wildcards) > 0; i++ {
		for _, h := range in.Sites[i].Hosts {
			if h.Wildcard == "" && !h.Plain && hostpattern.Parent(h.Host, func(name string) bool { return wildcards[name] }) != "" {
				scopes[h.Host] = logintoken.ScopeCovered
			}
		}
	}
	return scopes
}

// listScopes adds the scopes of one of the results of hostGroups to its virtual host, for gateway_login_request_csrf.lua.
func listScopes(host *routev3.VirtualHost, hosts []PublicHost, scopes map[string]string) {
	const key = "scope"
	for _, h := range hosts {
		if hostpattern.Is(h.Host) {
			setHostMetadata(host, key, structpb.NewStringValue(logintoken.ScopeWildcard))
		} else if scope := scopes[h.Host]; scope != "" {
			setHostMetadata(host, key, structpb.NewStringValue("by host"))
			setHostMetadata(host, key+"/"+h.Host, structpb.NewStringValue(scope))
		}
	}
}
