package policy

import (
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// Entrance is a gateway that a grant names as a caller of a port.
type Entrance struct {
	Gateway spec.Ref
	// Connects is true if the gateway is in the port's gate. It is false if only shadow grants name the gateway. The
	// remaining fields are then empty, because a shadow grant must not change what the port accepts.
	Connects bool
	// Hosts lists the hosts whose login tokens the port accepts from the gateway, sorted. They are the hosts of the
	// routes that lead to an HTTP port, and the mesh names of a TCP port.
	Hosts []string
	// IdleHosts lists the hosts of the routes that name the port with the weight 0, sorted. The port accepts them as Host
	// headers, so that a change of weights changes no verdict for the workloads that call it.
	IdleHosts     []string
	LoginProvider string // empty if the gateway has no login
}

// Entrances returns the gateways that grants name as callers of a workload's port, sorted.
func (ix *Index) Entrances(workload spec.Ref, port string) []Entrance {
	c, p := ix.port(workload, port)
	if p == nil {
		return nil
	}
	return ix.entrances(c, p, ix.gatewayRules(c, p))
}

// gatewayRules returns the rules of a port whose callers are gateways. It includes the rules of grants with onRequest,
// and the rules of shadow grants unless the port is a TCP port.
func (ix *Index) gatewayRules(c *callee, p *Port) []Rule {
	if ix.gateways.Len() == 0 {
		return nil
	}
	return ix.rulesOf(c, p, func(g *grant) bool { return g.callers.Gateways != nil && (!g.shadow || p.Protocol != TCP) })
}

// entrances returns the Entrances of a port, given the result of gatewayRules.
func (ix *Index) entrances(c *callee, p *Port, rules []Rule) []Entrance {
	if rules == nil {
		return nil
	}
	connects := map[spec.Ref]bool{}
	for i := range rules {
		for _, g := range rules[i].Callers.Gateways {
			connects[g] = connects[g] || !rules[i].shadow
		}
	}
	var out []Entrance
	for _, ref := range sortedKeys(connects) {
		e := Entrance{Gateway: ref, Connects: connects[ref]}
		if e.Connects {
			e.Hosts, e.LoginProvider = ix.entranceHosts(ref, c, p), ix.loginProvider(ref)
			e.IdleHosts = ix.hostsOfRoutes(ref, c, p, ix.idlePorts)
		}
		out = append(out, e)
	}
	return out
}

func (ix *Index) entranceHosts(gateway spec.Ref, c *callee, p *Port) []string {
	if p.Protocol == TCP {
		return c.hosts(p.Name)
	}
	return ix.hostsOfRoutes(gateway, c, p, ix.backendPorts)
}

// hostsOfRoutes returns the hosts of the gateway's routes for which the ports function lists a port of a callee.
func (ix *Index) hostsOfRoutes(gateway spec.Ref, c *callee, p *Port, ports func(*route) []servicePort) []string {
	g, _ := ix.Gateway(gateway)
	var out []string
	for _, name := range c.names {
		walk(ix.routesByService, key(name), func(r *route) bool {
			if slices.Contains(r.gateways, gateway) && slices.Contains(ports(r), servicePort{name, p.Name}) {
				out = append(out, ix.servedHosts(g, r)...)
			}
			return true
		})
	}
	return sortedSet(out)
}

// routedHosts returns the public hosts that an HTTP port accepts.
func (ix *Index) routedHosts(c *callee, port string) []string {
	p := c.workload.port(port)
	if p == nil || p.Protocol == TCP || ix.routes.Len() == 0 {
		return nil
	}
	var out []string
	for _, e := range ix.entrances(c, p, ix.gatewayRules(c, p)) {
		out = slices.Concat(out, e.Hosts, e.IdleHosts)
	}
	return sortedSet(out)
}

// usableGateways returns the gateways in a list through which requests may reach a callee.
func (ix *Index) usableGateways(c *callee, gateways []spec.Ref) []spec.Ref {
	var out []spec.Ref
	for _, ref := range gateways {
		if ix.mayEnter(c, ref) {
			out = append(out, ref)
		}
	}
	return out
}

// mayEnter reports whether a gateway admits a callee's namespace, and whether the callee's Segment admits the gateway.
func (ix *Index) mayEnter(c *callee, gateway spec.Ref) bool {
	g, ok := ix.Gateway(gateway)
	return ok && g.Admits(c.ref.Namespace) && (c.admittedCallers == nil || c.admittedCallers.contains(principal{workload: gateway}))
}

// withoutGateways removes the gateways from a list of workloads. Such a list can name a gateway through a Segment, or
// because the gateway has taken the name of a deleted workload. Proxies would match the gateway by its SPIFFE ID.
func (ix *Index) withoutGateways(workloads []spec.Ref) []spec.Ref {
	if ix.gateways.Len() == 0 || !slices.ContainsFunc(workloads, ix.IsGateway) {
		return workloads
	}
	return slices.DeleteFunc(slices.Clone(workloads), ix.IsGateway)
}

// tunnelProviders returns the providers whose users the tunnels to a TCP port can have, given the result of
// gatewayRules.
func (ix *Index) tunnelProviders(rules []Rule) map[string]bool {
	out := map[string]bool{}
	noteProviders(out, rules, true)
	ix.noteLoginProviders(out, rules)
	return out
}

// noteLoginProviders adds the login providers of the rules' gateways to a map that Index.verifiers accepts. Those
// providers are not enforced, so that a login does not change how a port treats the Authorization header.
func (ix *Index) noteLoginProviders(enforced map[string]bool, rules []Rule) {
	for i := range rules {
		for _, g := range rules[i].Callers.Gateways {
			if name := ix.loginProvider(g); name != "" && !rules[i].shadow && !enforced[name] {
				enforced[name] = false
			}
		}
	}
}

// entrance returns the Entrance of the request's caller, or false if the caller is not one of the port's gateways.
func (e *evaluation) entrance() (Entrance, bool) {
	if !e.caller.gateway {
		return Entrance{}, false
	}
	all := e.index.entrances(e.callee, e.port, e.index.gatewayRules(e.callee, e.port))
	i := slices.IndexFunc(all, func(o Entrance) bool { return o.Gateway == e.caller.workload && o.Connects })
	if i < 0 {
		return Entrance{}, false
	}
	return all[i], true
}

// defaultAuthority returns the authority of a request that does not specify one.
func (e *evaluation) defaultAuthority() string {
	if e.callee == nil || !e.caller.gateway {
		return e.acceptedHosts[0]
	}
	if l := e.request.Token.Login; l != nil && l.Host != "" {
		return l.Host
	}
	if own, _ := e.entrance(); own.Hosts != nil {
		return own.Hosts[0]
	}
	return e.acceptedHosts[0]
}

// checkLogin denies a request whose login token was issued for another gateway, host or service. A port that no grant
// opens to a gateway ignores login tokens, and so does a TCP connection from a workload.
func (e *evaluation) checkLogin() *Decision {
	t := e.request.Token
	own, entered := e.entrance()
	switch {
	case e.caller.gateway && e.caller.workload == t.Login.Gateway && !entered:
		return nil // no grant matches, and checkGrants explains why
	case e.request.TCP && !e.caller.gateway, e.index.gatewayRules(e.callee, e.port) == nil:
		e.request.Token = Token{}
		return nil
	case t.State != TokenValid:
		return deny(ReasonToken, "the login token is invalid or has expired; log in again")
	case !entered || own.Gateway != t.Login.Gateway:
		return deny(ReasonToken, fmt.Sprintf("the login token is valid only in requests from the gateway %s", t.Login.Gateway))
	case own.LoginProvider != t.Provider:
		return deny(ReasonToken, fmt.Sprintf("the gateway %s has no login with provider %s", own.Gateway, t.Provider))
	case t.Login.Host == "":
		return nil
	case !slices.Contains(own.Hosts, t.Login.Host) && (e.request.TCP || !e.request.isOpen()): // see checkHost
		return deny(ReasonToken, fmt.Sprintf("the login token is for the host %s, which does not lead to port %s of %s", t.Login.Host, e.port.Name, e.callee.ref))
	case !e.request.TCP && !strings.EqualFold(bareHost(e.request.Authority), t.Login.Host):
		return deny(ReasonToken, fmt.Sprintf("the login token is for the host %s, not %q", t.Login.Host, e.request.Authority))
	}
	return nil
}

// bearerProviders returns the providers that may verify the request's bearer token.
func (e *evaluation) bearerProviders() []Provider {
	switch {
	case !e.request.TCP && e.prepared != nil:
		return e.prepared.providers
	case !e.request.TCP:
		return e.index.Providers(e.callee.ref)
	case e.caller.gateway:
		return e.index.verifiers(e.index.tunnelProviders(e.index.gatewayRules(e.callee, e.port)))
	}
	return nil
}

// The ingress method adds everything that depends on the listeners and the login of a gateway.
func (d *delta) ingress(gateway spec.Ref) {
	d.callees[gateway] = true
	for _, side := range d.sides() {
		walk(side.byCaller, []byte(gatewayTerm(gateway)), func(g *grant) bool {
			for _, ref := range side.namesOf(g) {
				d.callees[ref] = true
			}
			d.edgesOf(side, g, nil)
			return true
		})
	}
}

// renamed adds the workloads whose rules list a name that has become a gateway or has ceased to be one. See
// withoutGateways.
func (d *delta) renamed(ref spec.Ref) {
	for _, side := range d.sides() {
		side.grantsFrom(principal{workload: ref, domain: side.trustDomain}, func(g *grant) {
			if g.callers.Workloads != nil || g.callers.IDs != nil {
				for _, callee := range side.namesOf(g) {
					d.callees[callee] = true
				}
			}
		})
	}
	if d.old.segments.byWorkload[ref] != nil || d.now.segments.byWorkload[ref] != nil {
		d.segments(ref)
	}
}

// gatewaysTo calls f with each gateway whose configuration may depend on a workload or a Service.
func (ix *Index) gatewaysTo(service spec.Ref, f func(spec.Ref)) {
	note := func(g *grant) bool {
		for _, ref := range g.callers.Gateways {
			f(ref)
		}
		return true
	}
	if c, ok := ix.callee(service); ok {
		ix.grantsTo(c, note)
	}
	walk(ix.byService, key(service), note)
	walk(ix.routesByService, key(service), func(r *route) bool {
		for _, ref := range r.gateways {
			f(ref)
		}
		return true
	})
}
