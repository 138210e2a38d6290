package gatewayapi

import (
	"slices"
	"strings"

	gwv1 "sigs.k8s.io/gateway-api/apis/v1"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The stored version of a rejected object keeps only what the rejected version still lists. Such a change is a
// withdrawal, which nothing validates, so it must never add anything.

// narrow removes the matches and backends that a route no longer lists from its stored rules. A removed rule responds with
// 404, because a wider rule would otherwise get its requests. The parent is set if it is a Service.
func (r *route) narrow(stored []*ztv1.RouteRule, parent spec.Ref) {
	for _, rule := range stored {
		successors := slices.DeleteFunc(slices.Clone(r.unread), func(n *ztv1.RouteRule) bool { return !covers(n, rule) && !refines(n, rule, stored) })
		if i := slices.IndexFunc(r.rules, func(n *ztv1.RouteRule) bool { return covers(n, rule) }); i >= 0 {
			successors = append(successors, r.rules[i])
		}
		rule.To = slices.DeleteFunc(rule.To, func(b *ztv1.RouteBackend) bool {
			return !slices.ContainsFunc(successors, func(n *ztv1.RouteRule) bool { return r.lists(n, b, parent) })
		})
		answers := (rule.Redirect != nil || rule.AcmeThumbprint != "") && slices.ContainsFunc(successors, func(n *ztv1.RouteRule) bool { return r.services[n.Name] == nil })
		if !answers && totalWeight(rule.To) == 0 {
			rule.To, rule.Redirect, rule.AcmeThumbprint = []*ztv1.RouteBackend{{Status: statusNoRule}}, nil, ""
		}
	}
}

// lists reports whether a rule of the route has a stored backend. A Service counts even if it cannot be resolved.
func (r *route) lists(rule *ztv1.RouteRule, b *ztv1.RouteBackend, parent spec.Ref) bool {
	service, forwards := kubernetesServiceOf(b)
	var ports []string
	for _, to := range rule.To {
		if s, _ := kubernetesServiceOf(to); s == service {
			ports = append(ports, to.Port)
		}
	}
	listed := slices.Contains(r.services[rule.Name], service) || r.services[rule.Name] == nil && service == parent
	return !forwards || listed && (b.Port == "" || ports == nil || slices.Contains(ports, b.Port))
}

// covers reports whether a rule matches all requests of another.
func covers(outer, inner *ztv1.RouteRule) bool {
	implied := func(want, have map[string]*ztv1.Strings) bool {
		for name, s := range want {
			if !slices.Equal(s.GetValues(), have[name].GetValues()) {
				return false
			}
		}
		return true
	}
	return coversPath(outer, inner) && (outer.Methods == nil || slices.Equal(outer.Methods, inner.Methods)) &&
		implied(outer.Headers, inner.Headers) && implied(outer.Query, inner.Query)
}

func coversPath(outer, inner *ztv1.RouteRule) bool {
	prefix, wide := strings.CutSuffix(pathOf(outer), "**")
	return pathOf(outer) == pathOf(inner) || wide && strings.HasPrefix(strings.TrimSuffix(pathOf(inner), "**")+"/", prefix)
}

// refines reports whether an unsupported match is a new form of a wider stored rule, as /api/v[0-9] is of /api.
func refines(unread, rule *ztv1.RouteRule, stored []*ztv1.RouteRule) bool {
	return coversPath(rule, unread) && !slices.ContainsFunc(stored, func(other *ztv1.RouteRule) bool {
		return covers(unread, other) || coversPath(other, unread) && len(pathOf(other)) > len(pathOf(rule))
	})
}

// literalStart returns the text with which the paths of an unsupported pattern start.
func literalStart(pattern string) string {
	pattern = strings.TrimPrefix(strings.Replace(pattern, "(?i)", "", 1), "^")
	return pattern[:strings.IndexAny(pattern+"$", `.*+?()[{|\$`)]
}

// keepHosts removes the hosts that a route no longer has from a stored EdgeRoute, and reports whether any remain.
func (t *translator) keepHosts(d *spec.Document, attached []attachment) bool {
	gateway, plain := gatewayOf(d)
	attached = slices.DeleteFunc(slices.Clone(attached), func(a attachment) bool { return !a.gateway.mayKeep(d) })
	var kept []string
	for _, host := range d.GetEdgeRoute().GetHosts() {
		if holder := t.holderOf(gatewayHost{gateway, host}); isJoining(d) && holder != "" && holder != d.Ref().Namespace {
			continue // the document would keep the holder's routes from being accepted
		}
		own := slices.DeleteFunc(slices.Clone(attached), func(a attachment) bool { return a.listener != a.gateway.listeners.WithScheme(plain).For(host) })
		whole := slices.ContainsFunc(own, func(a attachment) bool { return hostpattern.Covers(a.host, host) })
		for _, a := range own {
			if hostpattern.Covers(a.host, host) {
				kept, a.parent.retained = append(kept, host), true
			} else if !whole && hostpattern.Region(a.host, func(name string) bool { return name == host || t.holders[gatewayHost{gateway, name}] != "" }) == host {
				kept, a.parent.retained = append(kept, a.host), true // the part of a wildcard that the route was serving
			}
		}
	}
	d.GetEdgeRoute().Hosts = slices.Compact(slices.Sorted(slices.Values(kept)))
	return kept != nil
}

// narrow removes the listeners and the routes that a rejected Gateway no longer has from its stored version. A removed
// listener stays, without routes and a certificate, if its hosts would pass to another listener than in the rejected version.
func (b *gatewayBuilder) narrow(g *gateway, listed []gwv1.Listener) {
	edge, valid := g.GetEdgeGateway(), spec.NewListeners(g.Ref(), b.edge.Listeners)
	edge.Listeners = slices.DeleteFunc(edge.Listeners, func(own *ztv1.GatewayListener) bool {
		plain, s := spec.IsPlainListener(own), g.Sections[sectionKey(own)]
		next := valid.WithScheme(plain).For(own.Host)
		removed := !slices.ContainsFunc(listed, func(l gwv1.Listener) bool {
			n := newListener(l)
			return spec.IsPlainListener(n) == plain && (n.Host == own.Host || string(l.Name) == s.Name && hostpattern.Covers(n.Host, own.Host))
		})
		if removed {
			own.Namespaces, s.Kinds = nil, nil
		} else if next != nil && len(next.Namespaces) <= maxNamespaces && (next.Host == own.Host || b.rules.Sections[sectionKey(next)].Name == s.Name) {
			own.Namespaces, s.Kinds = intersect(own.Namespaces, next.Namespaces), intersect(s.Kinds, b.rules.Sections[sectionKey(next)].Kinds)
		}
		g.Sections[sectionKey(own)] = s
		for _, d := range b.wanted[unitOf(g.Document)] {
			if removed && d.GetCredential() != nil && d.Ref().Name == own.Certificate {
				d.GetCredential().Source = nil
			}
		}
		heir := hostpattern.Parent(own.Host, func(name string) bool { return g.listeners.WithScheme(plain).For(name).GetHost() == name })
		return removed && (heir == "" || heir == next.GetHost())
	})
	if !slices.ContainsFunc(edge.Listeners, func(l *ztv1.GatewayListener) bool { return !spec.IsPlainListener(l) }) {
		edge.HttpPort = nil
	}
	both := slices.DeleteFunc(slices.Concat(g.SharedHosts, b.rules.SharedHosts), func(host string) bool { return !g.shares(host) || !b.rules.shares(host) })
	g.SharedHosts, g.listeners, g.rejected = slices.Compact(slices.Sorted(slices.Values(both))), spec.NewListeners(g.Ref(), edge.Listeners), listed
	g.annotate(g.Document)
}
