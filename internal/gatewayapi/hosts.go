package gatewayapi

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/ingress"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	"github.com/ztmesh/ztmesh/internal/net/http01"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// A host is a browser origin, so all of its EdgeRoutes must be in one namespace. This file chooses that namespace.

type gatewayHost struct {
	gateway spec.Ref
	host    string
}

// gatewayOf returns the only gateway of a derived EdgeRoute, and whether its only scheme is http.
func gatewayOf(d *spec.Document) (gateway spec.Ref, plain bool) {
	gateway, _ = spec.ParseRef(cmp.Or(d.GetEdgeRoute().GetGateways()...), d.Ref().Namespace)
	return gateway, spec.RouteHasScheme(d.GetEdgeRoute(), true)
}

func onlyRedirectsOrChallenges(rules []*ztv1.RouteRule) bool {
	return !slices.ContainsFunc(rules, func(rule *ztv1.RouteRule) bool {
		return rule.GetRedirect() == nil && !isChallenge(rule)
	})
}

func isChallenge(rule *ztv1.RouteRule) bool { return strings.HasPrefix(pathOf(rule), http01.Prefix) }

func onlyChallenges(rules []*ztv1.RouteRule) bool {
	return !slices.ContainsFunc(rules, func(rule *ztv1.RouteRule) bool { return !isChallenge(rule) })
}

// joins reports whether rules join the routes of a host instead of claiming the host. Sites would otherwise go down whenever
// cert-manager solves a challenge, usually on every listener, or when the gateway's owners add their redirect to HTTPS.
func joins(route spec.Key, gateway spec.Ref, plain bool, rules []*ztv1.RouteRule) bool {
	return onlyChallenges(rules) || plain && route.Namespace == gateway.Namespace && onlyRedirectsOrChallenges(rules)
}

func isJoining(d *spec.Document) bool {
	gateway, plain := gatewayOf(d)
	return d.IsDerived() && d.GetEdgeRoute() != nil && joins(unitOf(d).Source, gateway, plain, rulesOf(d))
}

// joinsAnyNamespace reports whether a joining route is from the gateway's owners.
func joinsAnyNamespace(d *spec.Document) bool {
	gateway, _ := gatewayOf(d)
	return unitOf(d).Source.Namespace == gateway.Namespace && isJoining(d)
}

// claimsOf returns the hosts that a document claims for its namespace.
func claimsOf(d *spec.Document) (out []gatewayHost) {
	if d.GetEdgeRoute() == nil || unitOf(d).Fallback || isJoining(d) {
		return nil
	}
	for _, name := range d.GetEdgeRoute().GetGateways() {
		gateway, _ := spec.ParseRef(name, d.Ref().Namespace)
		for _, host := range d.GetEdgeRoute().GetHosts() {
			out = append(out, gatewayHost{gateway, host})
		}
	}
	return out
}

// addStoredClaims records the hosts of the stored routes that their listeners still admit.
func (t *translator) addStoredClaims() {
	for _, d := range t.Documents {
		namespace := d.Ref().Namespace
		for _, at := range claimsOf(d) {
			g := t.gatewayAt(at.gateway)
			admitted := g != nil && slices.ContainsFunc([]bool{false, true}, func(plain bool) bool {
				return spec.RouteHasScheme(d.GetEdgeRoute(), plain) && g.listeners.WithScheme(plain).AdmitAt(at.host, namespace)
			})
			if admitted && (t.holders[at] == "" || namespace == at.gateway.Namespace) && !isSharing(d, g, at.host) {
				t.holders[at] = namespace
			}
		}
	}
}

// isSharing reports whether a stored route has, or is about to have, a host only because the Gateway shares it.
func isSharing(d *spec.Document, g *gateway, host string) bool {
	return d.IsDerived() && (g.shares(host) || unitOf(d).Source.Namespace != d.Ref().Namespace)
}

// addNewClaims records the unclaimed hosts of a translated route. It displaces nobody, because the route may still be rejected.
func (t *translator) addNewClaims(d *spec.Document) {
	for _, at := range claimsOf(d) {
		t.holders[at] = cmp.Or(t.holders[at], d.Ref().Namespace)
	}
}

// holderOf returns the namespace whose routes get the requests for a host, or "".
func (t *translator) holderOf(at gatewayHost) string {
	for name := range hostpattern.Covering(at.host) {
		if holder := t.holders[gatewayHost{at.gateway, name}]; holder != "" {
			return holder
		}
	}
	return ""
}

// namespaceFor returns the namespace of the EdgeRoutes for a host, and whether a route may add one there.
func (t *translator) namespaceFor(r *route, a attachment) (namespace string, ok bool) {
	at, own := gatewayHost{a.gateway.Ref(), a.host}, r.key.Namespace
	switch {
	case joins(r.key, at.gateway, spec.IsPlainListener(a.listener), r.rules):
		namespace = cmp.Or(t.holderOf(at), own)
		return namespace, t.Owns(namespace) && (own == namespace || own == at.gateway.Namespace || namespace == at.gateway.Namespace && a.gateway.shares(a.host))
	case own == at.gateway.Namespace || a.gateway.shares(a.host):
		return at.gateway.Namespace, true
	}
	namespace = cmp.Or(t.holders[at], own)
	return namespace, namespace == own
}

// mayKeep reports whether a rejected route that still names a gateway may keep one of its stored EdgeRoutes there.
func (g *gateway) mayKeep(d *spec.Document) bool {
	gateway, plain := gatewayOf(d)
	source, listeners := unitOf(d).Source, g.listeners.WithScheme(plain)
	admitted := func(host string) bool {
		return listeners.AdmitAt(host, source.Namespace) && g.admits(listeners.For(host), source)
	}
	switch hosts := d.GetEdgeRoute().GetHosts(); {
	case gateway != g.Ref():
		return false
	case source.Namespace == d.Ref().Namespace || joinsAnyNamespace(d): // the gateway itself ignores the other hosts
		return slices.ContainsFunc(hosts, admitted)
	default:
		return !slices.ContainsFunc(hosts, func(host string) bool { return !admitted(host) || !g.shares(host) })
	}
}

// addFallbacks copies the routes for wildcards to the more specific hosts of the same listener. Unlike in a spec, a
// request that matches no rule for its exact host goes on to the wildcards.
func (t *translator) addFallbacks() {
	var routes []*spec.Document
	routed := map[bool]map[gatewayHost]string{false: {}, true: {}} // the namespaces of the derived routes, by whether they are plain
	for _, d := range slices.SortedFunc(slices.Values(slices.Concat(slices.Collect(maps.Values(t.wanted))...)), byKey) {
		if gateway, plain := gatewayOf(d); d.GetEdgeRoute() != nil && t.gatewayAt(gateway) != nil {
			routes = append(routes, d)
			for _, host := range d.GetEdgeRoute().GetHosts() {
				routed[plain][gatewayHost{gateway, host}] = d.Ref().Namespace
			}
		}
	}
	all := maps.Clone(t.holders)
	maps.Copy(all, routed[true])
	copies := map[Unit][]*spec.Document{}
	for _, d := range routes {
		_, plain := gatewayOf(d)
		hosts := routed[plain]
		if plain && joinsAnyNamespace(d) {
			hosts = all
		}
		for _, entry := range d.GetEdgeRoute().GetHosts() {
			for _, c := range t.fallbacksOf(d, entry, hosts) {
				copies[unitOf(c)] = append(copies[unitOf(c)], c)
			}
		}
	}
	for u, docs := range copies {
		if why := t.propose(u, docs); why != "" {
			t.retain(u, func(d *spec.Document) bool { return hasHostsOf(docs, d) })
			for _, p := range t.out.Routes[u.Source] {
				p.notes = slices.Sorted(slices.Values(append(p.notes, "this version does not apply to the hosts that more specific routes list: "+why)))
			}
		}
	}
}

// hasHostsOf reports whether a list has a version of an EdgeRoute with all of its hosts.
func hasHostsOf(docs []*spec.Document, d *spec.Document) bool {
	i, ok := slices.BinarySearchFunc(docs, d, byKey)
	return ok && !slices.ContainsFunc(d.GetEdgeRoute().GetHosts(), func(host string) bool { return !slices.Contains(docs[i].GetEdgeRoute().GetHosts(), host) })
}

// fallbacksOf returns the copies of a route for those of the given hosts that one of its entries matches most specifically.
func (t *translator) fallbacksOf(d *spec.Document, entry string, hosts map[gatewayHost]string) (out []*spec.Document) {
	const maxHosts, maxHostLength = 256, 253
	if !hostpattern.Is(entry) {
		return nil
	}
	gateway, plain := gatewayOf(d)
	listeners, joining := t.gatewayAt(gateway).listeners.WithScheme(plain), joinsAnyNamespace(d)
	source := ingress.NewRoute(unitOf(d).Source.Namespace, d.GetMetadata().GetDerivedFrom())
	listed := func(name string) bool { return slices.Contains(d.GetEdgeRoute().GetHosts(), name) }
	byNamespace := map[string][]string{}
	for at, namespace := range hosts {
		if at.gateway == gateway && (joining || namespace == d.Ref().Namespace) && at.host != entry && hostpattern.Region(at.host, listed) == entry &&
			source.Serves(listeners, entry, at.host) {
			byNamespace[namespace] = append(byNamespace[namespace], at.host)
		}
	}
	for namespace, list := range byNamespace {
		slices.Sort(list)
		for i, part := range slices.Collect(slices.Chunk(list, maxHosts)) {
			c := clone(d)
			c.Metadata.Namespace, c.Metadata.Name = namespace, hashedLabel(unitOf(d).Source.Name, d.Ref().Name, entry, i)
			c.GetEdgeRoute().Hosts, c.Metadata.DerivedFrom.Fallback = part, uint32(1+maxHostLength-len(hostpattern.Suffix(entry)))
			out = append(out, c)
		}
	}
	return out
}
