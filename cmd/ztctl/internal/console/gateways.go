package console

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/console/consolev1"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// GetGateway implements ConsoleService.GetGateway.
func (v *views) GetGateway(ctx context.Context, req *consolev1.GetGatewayRequest) (*consolev1.GetGatewayResponse, error) {
	g, err := v.graph(ctx, nil)
	if err != nil {
		return nil, err
	}
	return g.gatewayView(req.Name, time.Now())
}

func (g *graph) gatewayView(name string, now time.Time) (*consolev1.GetGatewayResponse, error) {
	resp := &consolev1.GetGatewayResponse{Staleness: g.staleness}
	var outbound []string
	g.index.Gateways(func(gateway *policy.Gateway) bool {
		if gateway.HasListeners() {
			resp.Names = append(resp.Names, gateway.Ref.String())
		} else {
			outbound = append(outbound, gateway.Ref.String())
		}
		return true
	})
	if resp.Names = append(resp.Names, outbound...); name == "" {
		if resp.Names == nil {
			return resp, nil
		}
		name = resp.Names[0]
	}
	if !slices.Contains(resp.Names, name) {
		return nil, notFound("check the name, which has the form namespace/name", "the spec has no EdgeGateway named %q", name)
	}
	d := g.document(spec.KindEdgeGateway, name)
	ref := d.Ref()
	resp.Node, resp.Yaml, resp.Listeners = g.node(name), spec.YAML(d), d.GetEdgeGateway().GetListeners()
	for _, c := range g.status.GetCertificates() {
		if c.Gateway == name {
			resp.Certificates = append(resp.Certificates, c)
		}
	}
	resp.StatusUnknown = g.status == nil
	for _, f := range g.index.GatewayServices(ref) {
		resp.Forwarded = append(resp.Forwarded, f.Service.String())
	}
	in := g.index.Inbound(ref).Ingress
	if in == nil {
		return resp, nil
	}
	resp.LoginProvider, resp.LoginHost = in.LoginProvider, in.LoginHost.Host
	resp.Routes = g.routesOf(ref, in.Sites, now)
	for _, t := range in.Tunnels {
		resp.Tunnels = append(resp.Tunnels, g.backend(ref, t.Service, t.Port, now))
	}
	return resp, nil
}

// routesOf describes the EdgeRoutes that name a gateway, including those that the gateway does not serve.
func (s *snapshot) routesOf(gateway spec.Ref, sites []policy.Site, now time.Time) (out []*consolev1.GatewayRoute) {
	served := make(map[spec.Ref]policy.Site, len(sites))
	for _, site := range sites {
		served[site.Route] = site
	}
	for _, d := range s.docs {
		if !slices.ContainsFunc(d.GetEdgeRoute().GetGateways(), func(name string) bool {
			ref, _ := spec.ParseRef(name, d.Ref().Namespace)
			return ref == gateway
		}) {
			continue
		}
		route, site := &consolev1.GatewayRoute{Name: d.Ref().String(), Yaml: spec.YAML(d)}, served[d.Ref()]
		route.Hosts, route.UnservedHosts = routeHosts(d, site)
		for _, r := range site.Rules {
			rule := &consolev1.GatewayRule{Match: describeMatch(r), Redirect: describeRedirect(r.Redirect)}
			if r.Rewrite != nil && r.Redirect != nil {
				rule.Redirect += r.Rewrite.Target()
			} else if r.Rewrite != nil {
				rule.Match = cmp.Or(rule.Match, "/**") + ", rewritten to " + r.Rewrite.Target()
			}
			for _, share := range r.StatusShares() {
				rule.Match = fmt.Sprintf("%s, status %d for %.4g%%", cmp.Or(rule.Match, "/**"), share.Status, share.Percent)
			}
			for _, b := range r.Backends {
				backend := s.backend(gateway, b.Service, b.Port, now)
				backend.Weight, backend.Subset, rule.Backends = b.Weight, b.Subset, append(rule.Backends, backend)
			}
			route.Rules = append(route.Rules, rule)
		}
		out = append(out, route)
	}
	return out
}

// routeHosts divides the hosts of a route, under each of its schemes, by whether a gateway serves them.
func routeHosts(d *spec.Document, site policy.Site) (served, unserved []string) {
	for _, host := range d.GetEdgeRoute().GetHosts() {
		for _, plain := range []bool{false, true} {
			switch address := (policy.PublicHost{Host: host, Plain: plain}).Address(); {
			case !spec.RouteHasScheme(d.GetEdgeRoute(), plain):
			case slices.ContainsFunc(site.Hosts, func(h policy.PublicHost) bool { return cmp.Or(h.Wildcard, h.Host) == host && h.Plain == plain }):
				served = append(served, address)
			default:
				unserved = append(unserved, address)
			}
		}
	}
	return served, unserved
}

// backend describes a port of a service, with the grants that let requests through a gateway reach it.
func (s *snapshot) backend(gateway, service spec.Ref, port string, now time.Time) *consolev1.GatewayBackend {
	var names []string
	var pairs []pair
	for _, member := range s.index.Resolve(service) {
		pairs = append(pairs, pair{gateway.String(), member.String()})
		for _, rule := range s.rulesAt(member, port, now) {
			if slices.Contains(rule.Callers.Gateways, gateway) {
				names = append(names, rule.Grant.String())
			}
		}
	}
	slices.Sort(names)
	out := &consolev1.GatewayBackend{Service: service.String(), Port: port}
	names = slices.Compact(names)
	out.Blocks, out.Blocked = s.blocksOn(names, pairs...)
	for _, name := range names {
		if d := s.document(spec.KindGrant, name); d != nil {
			out.Grants = append(out.Grants, &consolev1.GatewayGrant{
				Name: name, Summary: spec.Summary(d, now), Anonymous: d.GetGrant().GetFrom().GetAnonymous(),
				OnRequest: d.GetGrant().GetOnRequest() != nil, Approved: d.IsApproval(),
			})
		}
	}
	return out
}

// describeMatch returns the requests that a rule matches, as in "GET /api/** with x-canary: 1", or "" for all requests.
func describeMatch(r policy.RouteRule) string {
	var paths []string
	for _, p := range r.Paths {
		paths = append(paths, p.String())
	}
	text := strings.Join(r.Methods, ", ") + " " + strings.Join(paths, ", ")
	for _, h := range r.Headers {
		text = fmt.Sprintf("%s with %s: %s", strings.TrimSpace(text), h.Name, strings.Join(h.Values, " or "))
	}
	for _, p := range r.Query {
		text = fmt.Sprintf("%s with ?%s=%s", strings.TrimSpace(text), p.Name, strings.Join(p.Values, " or "))
	}
	return strings.TrimSpace(text)
}

// describeRedirect returns the status and the changed parts of a redirect's URL, or "" if the redirect is nil.
func describeRedirect(r *policy.Redirect) string {
	if r == nil {
		return ""
	}
	host := r.Host
	if r.Port != 0 {
		host = fmt.Sprint(host, ":", r.Port)
	}
	if r.Plain {
		host = policy.PlainPrefix + host
	} else if host+r.Path == "" {
		host = "https://"
	}
	return fmt.Sprintf("%d to %s%s", r.Status, host, r.Path)
}
