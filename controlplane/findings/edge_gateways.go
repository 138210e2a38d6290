package findings

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// edge checks the rules about gateways that need only the spec.
func (a *auditor) edge() {
	for _, d := range a.grants {
		if len(d.GetGrant().GetFrom().GetGateways()) > 0 {
			a.gatewayUsers(d)
			a.grantWithoutRoute(d)
			a.forgeableClients(d)
			a.gatewayEnforced(d)
		}
	}
	sites := map[spec.Ref][]servedSite{}
	a.Index.Gateways(func(g *policy.Gateway) bool {
		if g.HasListeners() {
			a.clientAddresses(a.document(spec.KindEdgeGateway, g.Ref))
			for _, s := range a.Index.Inbound(g.Ref).Ingress.Sites {
				sites[s.Route] = append(sites[s.Route], servedSite{s, g.Ref})
			}
		}
		return true
	})
	for ref, served := range sites {
		d := a.document(spec.KindEdgeRoute, ref)
		a.routeWithoutGrant(d, served)
		a.unlimitedRoute(d, served)
		a.plainRoute(d, served)
		a.corsCredentials(d)
		a.addressCookies(d, served)
	}
}

// servedSite is a route as one of its gateways serves it.
type servedSite struct {
	policy.Site
	gateway spec.Ref
}

func (a *auditor) document(kind string, ref spec.Ref) *spec.Document {
	return a.byKey[spec.Key{Kind: kind, Namespace: ref.Namespace, Name: ref.Name}]
}

// gatewayUsers reports a grant for gateways that does not choose among the people who can reach them.
func (a *auditor) gatewayUsers(d *spec.Document) {
	g := d.GetGrant()
	gateways := list(resolved(g.From.Gateways, d.Ref().Namespace))
	everyUser := func(u *ztv1.Users) bool { return u != nil && len(u.Subjects)+len(u.Claims) == 0 }
	f, from := Finding{Evidence: []string{opens(a.openings[d.Ref()])}}, ""
	if spec.LimitsClients(g) {
		from = " from " + list(g.When.SourceCidrs)
	}
	switch approvers := g.GetOnRequest().GetApprovers(); {
	case g.From.Anonymous:
		f.Message = "anyone who can reach " + gateways + from + " has this access without a login"
		f.Fix = a.edit(d, "replace anonymous with users; if the service is meant to be public, list its public methods and paths and add the finding to the baseline")
		a.addAt(anonymousGrant, d, "spec.from.anonymous", f, a.accessOf(d)...)
	case everyUser(approvers):
		f.Message = "every user of provider " + approvers.Provider + " can approve requests for this access"
		f.Fix = a.edit(d, "add claims or subjects to onRequest.approvers")
		a.addAt(anyUser, d, "spec.onRequest.approvers", f, a.accessOf(d)...)
	case approvers == nil && everyUser(g.From.Users) && (len(g.To.UserPaths) == 0 || len(g.To.Paths) > 0):
		f.Message = "every user of provider " + g.From.Users.Provider + " has this access through " + gateways + from
		f.Fix = a.edit(d, "add claims or subjects to from.users")
		a.addAt(anyUser, d, "spec.from.users", f, a.accessOf(d)...)
	}
}

// gatewayEnforced reports a grant that opens external services to the clients of gateways.
func (a *auditor) gatewayEnforced(d *spec.Document) {
	var services, gateways, evidence, servers []string
	for _, o := range a.openings[d.Ref()] {
		e, external := a.Index.External(o.service)
		if !external {
			continue
		}
		services = append(services, o.service.String())
		for _, g := range o.Callers.Gateways {
			gateways = append(gateways, g.String())
		}
		evidence = append(evidence, fmt.Sprintf("%s has no proxy at %s", o.service, list(e.Destinations())))
		servers = append(servers, fmt.Sprint(o.service, " at ", setText(e.Destinations()), " on ", e.Ports)) // accessOf omits addresses and ports
	}
	if evidence = sortedSet(evidence); evidence != nil {
		a.addAt(gatewayEnforced, d, "spec.to.services", Finding{
			Message: fmt.Sprintf("only %s enforces this access to %s", list(sortedSet(gateways)), list(sortedSet(services))), Evidence: evidence[:min(len(evidence), maxListed)],
			Fix: Fix{Action: "run an agent on the server, or keep the server's own authentication, limit its firewall to the gateway's machines and add the finding to the baseline"},
		}, append(a.accessOf(d), servers...)...)
	}
}

// grantWithoutRoute reports a grant for a gateway that can reach none of the grant's HTTP ports. A grant that also opens a
// TCP port is in use without a route. For a wildcard, a route of any of its gateways is enough.
func (a *auditor) grantWithoutRoute(d *spec.Document) {
	type through struct{ gateway, service spec.Ref }
	reached, named := map[through]bool{}, resolved(d.GetGrant().From.Gateways, d.Ref().Namespace)
	for _, o := range a.openings[d.Ref()] {
		for _, e := range a.Index.Entrances(o.service, o.port.Name) {
			if k := (through{e.Gateway, o.service}); slices.Contains(o.Callers.Gateways, e.Gateway) {
				if !slices.Contains(named, e.Gateway.String()) {
					k.gateway.Name = "*"
				}
				reached[k] = reached[k] || len(e.Hosts)+len(e.PlainHosts) > 0
			}
		}
	}
	var evidence, trusted []string
	for k, ok := range reached {
		if !ok {
			evidence = append(evidence, fmt.Sprintf("no EdgeRoute of %s leads to %s", k.gateway, k.service))
			trusted = append(trusted, fmt.Sprint(k.gateway, " ", k.service))
		}
	}
	if evidence = sortedSet(evidence); evidence != nil {
		a.addAt(grantWithoutRoute, d, "spec.from.gateways", Finding{
			Message: "the grant allows requests that no route delivers", Evidence: evidence[:min(len(evidence), maxListed)],
			Fix: a.edit(d, "remove the grant, or add an EdgeRoute for the service"),
		}, trusted...)
	}
}

func (a *auditor) routeWithoutGrant(d *spec.Document, served []servedSite) {
	var evidence, trusted []string
	for _, s := range served {
		for _, r := range s.Rules {
			for _, b := range r.Backends {
				if !a.grantedThrough(s.gateway, b) {
					evidence = append(evidence, fmt.Sprintf("no grant allows requests through %s to %s:%s", s.gateway, b.Service, b.Port))
					trusted = append(trusted, fmt.Sprint(s.gateway, " ", b.Service, ":", b.Port))
				}
			}
		}
	}
	if evidence = sortedSet(evidence); evidence != nil {
		a.addAt(routeWithoutGrant, d, "spec.rules", Finding{
			Message: "the route leads to a service that denies all of its requests", Evidence: evidence[:min(len(evidence), maxListed)],
			Fix: a.edit(d, "remove the backend from the route, or add a Grant with from.gateways"),
		}, trusted...)
	}
}

// grantedThrough reports whether an unexpired grant lets a gateway's clients call a backend.
func (a *auditor) grantedThrough(gateway spec.Ref, b policy.RouteBackend) bool {
	return slices.ContainsFunc(a.Index.Resolve(b.Service), func(member spec.Ref) bool {
		return slices.ContainsFunc(a.rulesOf(member, b.Port), func(r policy.Rule) bool { return slices.Contains(r.Callers.Gateways, gateway) })
	})
}

// unlimitedRoute reports a route that forwards anonymous requests at any rate.
func (a *auditor) unlimitedRoute(d *spec.Document, served []servedSite) {
	var backends []string
	for _, s := range served {
		for _, r := range s.Rules {
			for _, b := range r.Backends {
				if b.Anonymous && cmp.Or(r.RequestsPerMinute, s.RequestsPerMinute) == 0 {
					backends = append(backends, b.Service.String()+":"+b.Port)
				}
			}
		}
	}
	if backends != nil {
		a.addAt(unlimitedRoute, d, "spec.rules", Finding{
			Message:  "anyone can send requests to " + list(d.GetEdgeRoute().GetHosts()) + " at any rate",
			Evidence: []string{"a grant allows anonymous requests to " + list(backends)},
			Fix:      a.edit(d, "set requestsPerMinute on the route or on its rules"),
		}, backends...)
	}
}

// plainRoute reports a route that forwards requests that clients have sent without TLS.
func (a *auditor) plainRoute(d *spec.Document, served []servedSite) {
	var hosts, backends []string
	for _, s := range served {
		for _, h := range s.Hosts {
			if h.Plain {
				hosts = append(hosts, cmp.Or(h.Wildcard, h.Host))
			}
		}
		for _, r := range s.Rules {
			for _, b := range r.Backends {
				backends = append(backends, b.Service.String()+":"+b.Port)
			}
		}
	}
	if hosts, backends = sortedSet(hosts), sortedSet(backends); hosts != nil && backends != nil {
		a.addAt(plainRoute, d, "spec.schemes", Finding{
			Message:  "the requests to " + list(hosts) + " can travel over plain HTTP",
			Evidence: []string{"the route forwards them to " + list(backends)},
			Fix:      a.edit(d, "remove http from schemes; if the clients cannot use TLS, add the finding to the baseline"),
		}, append(labelled("host", hosts), labelled("backend", backends)...)...)
	}
}

// addressCookies reports a route that leads to a port whose affinity cookie holds an instance's address.
func (a *auditor) addressCookies(d *spec.Document, served []servedSite) {
	var ports []string
	for _, s := range served {
		for _, r := range s.Rules {
			for _, b := range r.Backends {
				for _, member := range a.Index.Resolve(b.Service) {
					if w, ok := a.Index.Workload(member); ok && slices.ContainsFunc(w.Ports, func(p policy.Port) bool {
						return p.Name == b.Port && p.Affinity.Cookie != "" && !p.Affinity.Opaque
					}) {
						ports = append(ports, member.String()+":"+b.Port)
					}
				}
			}
		}
	}
	if ports = sortedSet(ports); ports != nil {
		a.addAt(addressCookie, d, "spec.rules", Finding{
			Message:  "the visitors of " + list(d.GetEdgeRoute().GetHosts()) + " receive a cookie with an instance's address",
			Evidence: []string{"affinity by cookie applies to " + list(ports)},
			Fix:      Fix{Action: "set affinity.opaque on these ports, if their sessions may move when an instance is added"},
		}, ports...)
	}
}

func (a *auditor) corsCredentials(d *spec.Document) {
	if r := d.GetEdgeRoute(); r.GetCors().GetCredentials() {
		a.addAt(corsCredentials, d, "spec.cors.credentials", Finding{
			Message:  "the pages of " + list(r.Cors.Origins) + " can act as any user who is logged in at " + list(r.Hosts),
			Evidence: []string{"cors.credentials is true"},
			Fix:      a.edit(d, "remove cors.credentials and use bearer tokens, or check that you control every origin and add the finding to the baseline"),
		}, append(labelled("origin", r.Cors.Origins), labelled("host", r.Hosts)...)...)
	}
}

// clientAddresses reports a gateway that believes what any peer says about the client's address.
func (a *auditor) clientAddresses(d *spec.Document) {
	if settings, path := trustsAnyPeer(d); settings != nil {
		a.addAt(trustedHops, d, path, Finding{
			Message: "anyone who connects directly to the gateway can choose their client address", Evidence: sortedSet(settings),
			Fix: a.edit(d, "set loadBalancerCIDRs on the listeners of these ports to the ranges from which the load balancer connects"),
		}, settings...)
	}
}

// forgeableClients reports a grant whose sourceCIDRs rely on a gateway that clientAddresses reports.
func (a *auditor) forgeableClients(d *spec.Document) {
	if !spec.LimitsClients(d.GetGrant()) {
		return
	}
	var gateways, evidence []string
	names := resolved(d.GetGrant().From.Gateways, d.Ref().Namespace)
	for _, o := range a.openings[d.Ref()] { // these include the gateways that wildcards select
		for _, g := range o.Callers.Gateways {
			names = append(names, g.String())
		}
	}
	for _, name := range sortedSet(names) {
		ref, _ := spec.ParseRef(name, "") // a wildcard has no document
		if g := a.document(spec.KindEdgeGateway, ref); g != nil {
			if settings, _ := trustsAnyPeer(g); settings != nil {
				gateways, evidence = append(gateways, ref.String()), append(evidence, fmt.Sprintf("%s accepts any peer, and its %s", ref, settings[0]))
			}
		}
	}
	if gateways != nil {
		a.addAt(forgeableClient, d, "spec.when.sourceCIDRs", Finding{
			Message: "anyone who connects directly to " + list(gateways) + " can claim an address in the grant's sourceCIDRs", Evidence: sortedSet(evidence),
			Fix: Fix{Action: "ask the gateway's owners to set loadBalancerCIDRs on every listener that has trustedHops or proxyProtocol"},
		}, gateways...)
	}
}

// trustsAnyPeer returns the settings with which a gateway takes the client's address from any peer, and the path of the
// first listener that has one.
func trustsAnyPeer(d *spec.Document) (settings []string, path string) {
	for i, l := range d.GetEdgeGateway().GetListeners() {
		if len(l.LoadBalancerCidrs) > 0 && !slices.ContainsFunc(l.LoadBalancerCidrs, func(r string) bool { return strings.HasSuffix(r, "/0") }) {
			continue
		}
		if l.TrustedHops > 0 {
			settings = append(settings, fmt.Sprintf("port %d sets trustedHops: %d", spec.ListenerPort(l), l.TrustedHops))
		}
		if l.ProxyProtocol {
			settings = append(settings, fmt.Sprintf("port %d sets proxyProtocol", spec.ListenerPort(l)))
		}
		if settings != nil && path == "" {
			path = fmt.Sprintf("spec.listeners[%d]", i)
		}
	}
	return settings, path
}

// missingCertificates reports the hosts for which a gateway has no valid certificate.
func (a *auditor) missingCertificates() {
	for _, c := range a.Cluster.Certificates {
		ref, _ := spec.ParseRef(c.Gateway, "") // an invalid name has no document
		d := a.document(spec.KindEdgeGateway, ref)
		if d == nil || c.NotAfter != nil && c.NotAfter.AsTime().After(a.Now) {
			continue
		}
		evidence := "the servers have no certificate named " + c.Name
		if c.NotAfter != nil {
			evidence = "the certificate expired at " + timeText(c.NotAfter.AsTime())
		}
		a.addAt(missingCertificate, d, "spec.listeners", Finding{
			Message: "the gateway has no valid certificate for " + list(c.Hosts), Evidence: []string{cmp.Or(c.Problem, evidence)},
			Fix: Fix{cmp.Or(c.Hint, "provide the certificate, or remove the listener"), "ztctl status"},
		}, c.Source, c.Name)
	}
}

// uncheckedLogins reports the gateways with logins that the servers cannot confirm with the provider, unless maxUnchecked
// ends those logins before they expire.
func (a *auditor) uncheckedLogins() {
	problems := map[string][]string{}
	for _, s := range a.Cluster.Sessions {
		if s.Problem != "" {
			problems[s.Gateway] = append(problems[s.Gateway], s.Problem)
		}
	}
	a.Index.Gateways(func(g *policy.Gateway) bool {
		login, ok := a.Index.Login(g.Ref)
		if !ok || login.MaxUnchecked > 0 && login.MaxUnchecked < login.Lifetime {
			return true
		}
		d, all := a.document(spec.KindEdgeGateway, g.Ref), problems[g.Ref.String()]
		if evidence := sortedSet(all); all != nil {
			a.addAt(uncheckedLogin, d, "spec.login", Finding{
				Message:  fmt.Sprintf("the servers cannot check %d of the gateway's logins with the provider", len(all)),
				Evidence: evidence[:min(len(evidence), maxListed)],
				Fix:      Fix{"make the provider reachable and let it issue refresh tokens, or set login.maxUnchecked below login.lifetime", "ztctl status"},
			})
		} else if login.AllowUnchecked {
			a.addAt(uncheckedLogin, d, "spec.login", Finding{
				Message: "the gateway accepts logins that the servers cannot check with the provider", Evidence: []string{"login.allowUnchecked is true"},
				Fix: a.edit(d, "set login.maxUnchecked below login.lifetime, or remove login.allowUnchecked"),
			})
		}
		return true
	})
}
