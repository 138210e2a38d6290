package logins

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	"github.com/ztmesh/ztmesh/xds"
)

// checkSite returns a problem if another login or an approval would give a user the missing access to the host of a
// route, or to a denied request there. If nothing would, it reports the denial, and the user gets the token anyway, so
// that the service's proxy records a decision.
func (m *Manager) checkSite(ctx context.Context, v *visit, x *exchange) (denied bool, problem *edgev1.Problem) {
	host := x.token.Host
	if v.sitePorts[v.regionOf(host)] == 0 {
		return false, &edgev1.Problem{Code: logintoken.ProblemInvalid, Message: fmt.Sprintf(
			"Gateway %s has no route for the host %q. Check the name and the gateway. A TCP service has a name such as db.shop.mesh.", v.name, phrase.Truncate(host, maxHost, "..."))}
	}
	if needs := v.needsOf(host); len(needs.Claims)+len(needs.Lists) > 0 && !m.useSession(ctx, v, x) {
		return false, x.withoutSession()
	}
	r := v.request(&x.token)
	r.Authority = host
	if r.Method, r.Path, _ = strings.Cut(x.denied, " "); r.Method == "WS" {
		r.Method, r.Upgrade = http.MethodGet, "websocket"
	}
	access := v.view.Index.HostAccess(v.ref, r)
	switch {
	case access.StepUp != nil:
		return false, stepUpProblem(demandOf(access.StepUp.Demand), host+" requires a stronger or more recent login.")
	case !access.Admitted && access.Requestable != nil:
		var grants []string
		for _, g := range access.Requestable {
			grants = append(grants, g.String())
		}
		return false, approvalProblem(host, grants)
	}
	return !access.Admitted, nil
}

// referToSites returns a problem that lists the public hosts of the HTTP ports that a mesh name selects, or nil if no
// route leads to such a port.
func (g *gateway) referToSites(name string, req *edgev1.ExchangeTokenRequest) *edgev1.Problem {
	selected := map[[2]string]bool{}
	for _, d := range g.destinations {
		if xds.TunnelHost(d.Service) == name && selects(req, d) {
			selected[[2]string{d.Service, d.Port}] = true
		}
	}
	var hosts []string
	for _, s := range g.sites {
		if slices.ContainsFunc(s.Rules, func(rule xds.SiteRule) bool {
			return slices.ContainsFunc(rule.Backends, func(b xds.Backend) bool { return selected[[2]string{b.Service, b.Port}] })
		}) {
			for _, h := range s.Hosts {
				if !h.Plain {
					hosts = append(hosts, hostpattern.Example(h.Host, func(name string) bool { return g.names[name] }))
				}
			}
		}
	}
	if hosts == nil {
		return nil
	}
	slices.Sort(hosts)
	return &edgev1.Problem{Code: logintoken.ProblemInvalid, Hosts: hosts, Message: fmt.Sprintf(
		"%s is an HTTP application, which the gateway serves at %s. Use a public host, as in \"ztctl connect %s\".", name, phrase.List(hosts, 10), hosts[0])}
}

// onlyBackend returns the port that receives all requests for a host, or empty strings if there is no such port.
func (g *gateway) onlyBackend(host string) (service, port string) {
	host = g.regionOf(host)
	for _, s := range g.sites {
		if !slices.ContainsFunc(s.Hosts, func(h xds.PublicHost) bool { return h.Host == host && !h.Plain }) {
			continue
		}
		for _, rule := range s.Rules {
			for _, b := range rule.Backends {
				if service != "" && (b.Service != service || b.Port != port) {
					return "", ""
				}
				service, port = b.Service, b.Port
			}
		}
	}
	return service, port
}
