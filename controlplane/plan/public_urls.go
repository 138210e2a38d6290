package plan

import (
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// Public locates a set of requests that clients send to a gateway. See policy.Public.
type Public struct {
	Gateway  string   `json:"gateway"`
	Route    string   `json:"route"`
	Hosts    []string `json:"hosts"`
	Ports    []uint32 `json:"ports,omitempty"`    // set if only the URLs that name one of these ports are affected
	Backends []string `json:"backends"`           // as namespace/name:port; empty if the gateway responds itself
	Partial  bool     `json:"partial,omitempty"`  // only some of the backends' workloads allow, or allowed, the requests
	Unrouted string   `json:"unrouted,omitempty"` // listener, route, redirect or status, if the other spec sends the requests to no backend
	// RewriteBefore and RewriteAfter describe how the rule of each spec rewrites the requests, as in "/api/** to /v2/**".
	RewriteBefore string `json:"rewriteBefore,omitempty"`
	RewriteAfter  string `json:"rewriteAfter,omitempty"`

	ExceptHosts []string `json:"exceptHosts,omitempty"` // the names that the wildcards in Hosts exclude
	Scheme      string   `json:"scheme,omitempty"`      // "http" if the requests use plain HTTP

	allowed bool
}

func newPublic(c policy.Change) *Public {
	p := c.Public
	if p == nil {
		return nil
	}
	out := &Public{
		Gateway: p.Gateway.String(), Route: p.Route.String(), Hosts: p.Hosts, Ports: p.Ports, Backends: append([]string{}, p.Backends...),
		Partial: p.Partial, Unrouted: p.Unrouted, allowed: c.Allowed, ExceptHosts: p.ExceptHosts,
		RewriteBefore: p.RewriteBefore, RewriteAfter: p.RewriteAfter,
	}
	if p.Plain {
		out.Scheme = spec.Scheme(true)
	}
	return out
}

// cutURLs removes the hosts from the clauses of a public set, and returns a text such as " at https://shop.example". p may
// be nil.
func (p *Public) cutURLs(where policy.Match) (rest policy.Match, urls string) {
	i := slices.IndexFunc(where, func(c policy.Clause) bool { return c.Field == policy.FieldHost })
	if p == nil || i < 0 {
		return where, ""
	}
	urls = " at " + spec.Scheme(p.Scheme != "") + "://" + strings.Join(where[i].Values, ", ")
	separator := " on port "
	for _, port := range p.Ports {
		urls, separator = urls+fmt.Sprint(separator, port), " or "
	}
	return slices.Delete(where, i, i+1), urls
}

// Lines describes how the gateway treats the requests of a set. The quote parameter formats text from the spec. p may be nil.
func (p *Public) Lines(quote func(string) string) []string {
	if p == nil {
		return nil
	}
	route := "through EdgeRoute " + quote(p.Route)
	if texts, ok := map[string][2]string{
		policy.ReasonListener: {"no listener accepted them before", "no listener accepts them now"},
		policy.ReasonRoute:    {"no rule matched them before", "no rule matches them now"},
		policy.ReasonRedirect: {"they were redirected before", "they are redirected now"},
		policy.ReasonStatus:   {"they got a fixed status before", "they get a fixed status now"},
	}[p.Unrouted]; ok && p.allowed {
		route += "; " + texts[0]
	} else if ok {
		route += "; " + texts[1]
	}
	if p.RewriteBefore+p.RewriteAfter != "" {
		route += "; " + rewriteChange(p.RewriteBefore, p.RewriteAfter, quote)
	}
	var lines []string
	if p.ExceptHosts != nil {
		lines = append(lines, "except at "+quote(phrase.List(p.ExceptHosts, maxInLine)))
	}
	if lines = append(lines, route); p.Partial {
		lines = append(lines, "only at some of the workloads behind "+quote(phrase.List(p.Backends, maxInLine))+", because the others deny them")
	}
	return lines
}

// Destination returns the ports that receive the requests, such as "shop/orders:http".
func (r Requests) Destination() string {
	switch {
	case r.Public == nil:
		return r.Service + ":" + r.Port
	case len(r.Public.Backends) == 0:
		return "the gateway itself"
	}
	return phrase.List(r.Public.Backends, maxInLine)
}

// PublishedNote returns a remark if the Published field is empty or incomplete, and otherwise "".
func (r Requests) PublishedNote() string {
	switch {
	case r.PublishedIncomplete:
		return "the public URLs that change with this are not all listed, because a route is too large to compare"
	case r.Published != nil && len(r.Published) == 0:
		return "this changes the verdict of no public URL"
	}
	return ""
}

// RouteWarning reports a rule that changes a header that a Grant tests, or whose backends have different Grants. It also
// reports a route through which ambiguous paths start or stop passing, and a rule or a timeout that has no effect.
// For a ServiceRoute, it reports everything that lint finds.
type RouteWarning struct {
	Warning
	Route string `json:"route"`
	Path  string `json:"path"` // the field in the route
	Kind  string `json:"kind"` // EdgeRoute or ServiceRoute
}

// routeWarnings returns the warnings that an apply of the same change gives about the Grants behind routes, and the
// warnings about ambiguous paths.
func routeWarnings(before, after version, changed []spec.Key, touched []spec.Ref, namespaces map[string]bool) (out []RouteWarning) {
	edge := slices.DeleteFunc(slices.Concat(changed, after.RoutesTo(touched)), func(k spec.Key) bool { return k.Kind != spec.KindEdgeRoute })
	routes := slices.DeleteFunc(slices.Concat(changed, edge, after.ServiceRoutesTo(touched)), func(k spec.Key) bool {
		d := after.docs[k] // a derived route can lead to the changed namespaces from another one
		return k.Kind != spec.KindEdgeRoute && k.Kind != spec.KindServiceRoute || !namespaces[k.Namespace] && (d == nil || !d.IsDerived())
	})
	slices.SortFunc(routes, spec.Key.Compare)
	routes = slices.Compact(routes)
	for _, w := range slices.Concat(after.LintOf(routes), after.AnyPathChanges(before.Index, edge)) {
		if slices.Contains(routeWarningCodes, w.Code) || w.Key.Kind == spec.KindServiceRoute {
			out = append(out, RouteWarning{Warning{Code: w.Code, Message: w.Message, Hint: w.Hint}, w.Key.Namespace + "/" + w.Key.Name, w.Path, w.Key.Kind})
		}
	}
	return out
}

// RouteWarningLines describes the RouteWarnings. The quote parameter formats text from the spec.
func (p *Plan) RouteWarningLines(quote func(string) string) (out []string) {
	for _, w := range p.RouteWarnings {
		out = append(out, fmt.Sprintf("%s at %s of %s %s: %s. %s", w.Code, quote(w.Path), w.Kind, quote(w.Route), quote(w.Message), w.Hint))
	}
	return out
}

// routeWarningCodes lists the warnings about an EdgeRoute that a plan reports.
var routeWarningCodes = []string{
	spec.WarnRouteHeader, spec.WarnRouteSplit, spec.WarnRoutePaths, spec.WarnRouteTimeout, spec.WarnRuleShadowed,
	spec.WarnUnfollowedRoute, spec.WarnPlainRoute, spec.WarnRedirectLoop,
}
