package policy

import (
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
)

// Entrance describes the access of a gateway that a grant names as a caller of a port.
type Entrance struct {
	Gateway spec.Ref
	// Connects is true if the gateway is in the port's gate. It is false if only shadow grants name the gateway. The
	// remaining fields are then empty, because a shadow grant must not change what the port accepts.
	Connects bool
	// Hosts lists the hosts whose login tokens the port accepts from the gateway, sorted. They are the hosts of the
	// HTTPS routes that name an HTTP port, including their wildcards, and the mesh names of a TCP port. Backends with a weight
	// of 0 are included, because a gateway and its backend receive new weights at different times.
	Hosts []string
	// IdleHosts lists those Hosts whose routes name the port with the weight 0, sorted.
	IdleHosts     []string
	LoginProvider string // empty if the gateway has no login
	// AnyPathHosts lists those Hosts and IdleHosts of an HTTP port whose routes do not depend on the path, sorted.
	AnyPathHosts []string
	// PlainHosts is like Hosts and IdleHosts together for the plain HTTP routes, whose hosts have no login tokens.
	PlainHosts, AnyPathPlainHosts []string
	// Namespace is set if Hosts has wildcards. The login tokens for their hosts must name it.
	Namespace string
	// Wildcards replaces Namespace if a wildcard belongs to a route of another namespace. It has the sorted wildcards of
	// Hosts by the namespace of their route, which the login tokens must name.
	Wildcards map[string][]string
	// Anonymous is true if an enforced grant for an HTTP port allows the gateway's requests without a user, other than CORS
	// preflights.
	Anonymous bool
}

// Entrances returns the gateways that grants name as callers of a workload's port, sorted.
func (ix *Index) Entrances(workload spec.Ref, port string) []Entrance {
	c, p := ix.enteredPort(workload, port)
	if p == nil {
		return nil
	}
	return ix.gatewayAccesses(c, p, ix.gatewayRules(c, p))
}

// gatewayRules returns the rules of a port whose callers are gateways. It includes the rules of grants with onRequest,
// and the rules of shadow grants unless the port is a TCP port.
func (ix *Index) gatewayRules(c *callee, p *Port) []Rule {
	if ix.gateways.Len() == 0 {
		return nil
	}
	return ix.rulesOf(c, p, func(g *grant) bool { return g.callers.Gateways != nil && (!g.shadow || p.Protocol != TCP) })
}

// gatewayAccesses returns the Entrances of a port, given the result of gatewayRules.
func (ix *Index) gatewayAccesses(c *callee, p *Port, rules []Rule) []Entrance {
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
			g, _ := ix.Gateway(ref)
			e.Hosts, e.LoginProvider = ix.gatewayAccessHosts(ref, c, p, ix.listedPorts), ix.loginProvider(ref)
			e.IdleHosts = ix.hostsOfRoutes(g, c, p, ix.idlePorts)
			if p.Protocol != TCP {
				e.AnyPathHosts, e.Anonymous = ix.anyPathHosts(g, c, p), admitsAnonymous(rules, ref)
				ix.addWildcardsAndPlain(&e, g, c, p)
			}
		}
		out = append(out, e)
	}
	return out
}

func (ix *Index) gatewayAccessHosts(gateway spec.Ref, c *callee, p *Port, ports func(*route) []servicePort) []string {
	if p.Protocol == TCP {
		return c.hosts(p.Name)
	}
	g, _ := ix.Gateway(gateway)
	return ix.hostsOfRoutes(g, c, p, ports)
}

// addressesOf is like gatewayAccessHosts, but includes the plain HTTP routes unless the last parameter is false.
func (ix *Index) addressesOf(gateway spec.Ref, c *callee, p *Port, anonymous bool) []string {
	out := ix.gatewayAccessHosts(gateway, c, p, ix.backendPorts)
	if g, ok := ix.Gateway(gateway); ok && g.hasPlain && anonymous && p.Protocol != TCP {
		g = g.WithScheme(true)
		out = sortedSet(append(out, stringsOf(ix.hostsOfRoutes(g, c, p, ix.backendPorts), g.address)...))
	}
	return out
}

// hostsOfRoutes returns the entries of the gateway's routes for which the ports function lists a port of a callee. g may be nil.
func (ix *Index) hostsOfRoutes(g *Gateway, c *callee, p *Port, ports func(*route) []servicePort) []string {
	var out []string
	ix.walkEntries(g, c, p, ports, func(_ *route, entry string) { out = append(out, entry) })
	return sortedSet(out)
}

// walkEntries calls f with each result of hostsOfRoutes and its route, possibly more than once.
func (ix *Index) walkEntries(g *Gateway, c *callee, p *Port, ports func(*route) []servicePort, f func(r *route, entry string)) {
	for _, name := range c.names {
		walk(ix.routesByService, key(name), func(r *route) bool {
			if g != nil && slices.Contains(r.gateways, g.Ref) && slices.Contains(ports(r), servicePort{name, p.Name}) {
				for _, entry := range ix.entriesOf(g, r) {
					f(r, entry)
				}
			}
			return true
		})
	}
}

// routedHosts returns the public hosts that an HTTP port accepts.
func (ix *Index) routedHosts(c *callee, port string) []string {
	p := c.workload.port(port)
	if p == nil || p.Protocol == TCP || ix.routes.Len() == 0 {
		return nil
	}
	var out []string
	for _, e := range ix.gatewayAccesses(c, p, ix.gatewayRules(c, p)) {
		out = append(out, stringsOf(slices.Concat(e.Hosts, e.PlainHosts), asHostPattern)...)
	}
	return sortedSet(out)
}

// usableGateways returns the gateways of a grant through which requests may reach a port.
func (ix *Index) usableGateways(g *grant, c *callee, p *Port) []spec.Ref {
	var out []spec.Ref
	for _, ref := range g.callers.Gateways {
		if ix.opensTo(g, c, p, ref) {
			out = append(out, ref)
		}
	}
	return out
}

// mayEnter reports whether a gateway admits a callee's namespace, and whether the callee's Segment admits the gateway. For
// an external service, the gateway's destinations must also cover it.
func (ix *Index) mayEnter(c *callee, gateway spec.Ref) bool {
	g, ok := ix.Gateway(gateway)
	return ok && g.Admits(c.ref.Namespace) && (c.admittedCallers == nil || c.admittedCallers.contains(principal{workload: gateway})) &&
		(c.external == nil || ix.connectsTo(gateway, c))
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

// gatewayAccess returns the Entrance of the request's caller, or false if the caller is not one of the port's gateways.
func (e *evaluation) gatewayAccess() (Entrance, bool) {
	if !e.caller.gateway {
		return Entrance{}, false
	}
	all := e.index.gatewayAccesses(e.callee, e.port, e.index.gatewayRules(e.callee, e.port))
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
	if own, _ := e.gatewayAccess(); own.Hosts != nil {
		return hostpattern.Example(own.Hosts[0], listed(own.Hosts))
	}
	return e.acceptedHosts[0]
}

// checkLogin denies a request whose login token was issued for another gateway, host or service. A port that no grant
// opens to a gateway ignores login tokens, and so does a TCP connection from a workload.
func (e *evaluation) checkLogin() *Decision {
	t := e.request.Token
	own, entered := e.gatewayAccess()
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
	case !own.acceptsLogin(t.Login) && (e.request.TCP || !e.request.isOpen()): // see checkHost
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
		return e.index.providersOf(e.callee)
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

// A gateway with listeners brings callers from outside the mesh, and any editor can declare one. It may therefore enter
// a Segment only if "mesh" has chosen it (see chosenFor).
//
// Earlier releases also let a gateway enter through its namespace. An index cannot tell how old a document is, so it keeps
// such an opening in effect and warns about it, and the servers reject the changes that add to it (see NewOpenings).

// An opening is a port inside a Segment that a grant opens to a gateway that "mesh" has not chosen.
type opening struct {
	gateway *Gateway
	grant   *grant
	callee  *callee
	port    *Port
}

// namesGateway reports whether a Segment lists a gateway by name.
func (ix *Index) namesGateway(gateway spec.Ref) bool { return len(ix.segments.byWorkload[gateway]) > 0 }

// chosenFor reports whether "mesh" has chosen a gateway that a callee's Segment admits. Either a Segment names the
// gateway, or the gateway is in another Segment through a namespace that has no workloads, which can only be listed
// for the sake of its gateways.
func (ix *Index) chosenFor(c *callee, gateway spec.Ref) bool {
	if ix.namesGateway(gateway) {
		return true
	}
	hasWorkloads := false
	walk(ix.workloads, []byte(gateway.Namespace+"\x00"), func(*Workload) bool {
		hasWorkloads = true
		return false
	})
	return !hasWorkloads && !slices.Equal(ix.segments.segmentsOf(gateway), ix.segments.segmentsOf(c.ref))
}

// openings calls f with the openings of a namespace's grants, or of all grants if the name is empty. It skips a grant's
// remaining openings for a gateway when f returns false. A grant in "mesh" has none, because it names its gateways.
func (ix *Index) openings(namespace string, f func(opening) bool) {
	ix.Gateways(func(gateway *Gateway) bool {
		if len(ix.segments.segmentsOf(gateway.Ref)) == 0 || ix.namesGateway(gateway.Ref) {
			return true
		}
		walk(ix.byCaller, []byte(gatewayTerm(gateway.Ref)), func(g *grant) bool {
			if own := g.ref.Namespace; own != spec.MeshNamespace && (namespace == "" || own == namespace) && !g.isApproval() {
				ix.openingsOf(gateway, g, f)
			}
			return true
		})
		return true
	})
}

func (ix *Index) openingsOf(gateway *Gateway, g *grant, f func(opening) bool) {
	for _, ref := range ix.namesOf(g) {
		c, ok := ix.entered(ref)
		if !ok || c.admittedCallers == nil || !ix.mayEnter(c, gateway.Ref) || ix.chosenFor(c, gateway.Ref) {
			continue
		}
		for i := range c.workload.Ports {
			p := &c.workload.Ports[i]
			if _, applies := ix.matchAt(g, c, p); applies && ix.opensTo(g, c, p, gateway.Ref) && !f(opening{gateway, g, c, p}) {
				return
			}
		}
	}
}

// warning describes an opening.
func (o opening) warning(ix *Index, code string) Warning {
	segment, _ := ix.segmentName(o.callee.ref)
	own, _ := ix.segmentName(o.gateway.Ref)
	return Warning{
		Code: code, Key: spec.Key{Kind: spec.KindGrant, Namespace: o.grant.ref.Namespace, Name: o.grant.ref.Name}, Path: "spec.from.gateways",
		Message: fmt.Sprintf("the grant opens %s:%s in segment %s to requests from outside the mesh, but no Segment names EdgeGateway %s", o.callee.ref, o.port.Name, segment, o.gateway.Ref),
		Hint:    fmt.Sprintf("Ask an administrator to add %s to the workloads of Segment %s, or delete the Grant. Until then, the access cannot be added or altered.", o.gateway.Ref, own),
	}
}

// NewOpenings returns a problem for each grant through which a gateway gains access to a Segment since the old index,
// although "mesh" has not chosen the gateway. Any change to such a grant, or to the routes to its ports, counts as a gain.
// It also reports each new gateway that takes a name that a Segment lists.
func (ix *Index) NewOpenings(old *Index) (out []Warning) {
	ix.openings("", func(o opening) bool {
		existed := old.hasOpening(ix, o)
		if !existed {
			out = append(out, o.warning(ix, spec.CodeSegmentGateway))
		}
		return existed
	})
	ix.Gateways(func(g *Gateway) bool {
		if segment, ok := old.segmentName(g.Ref); ok && old.namesGateway(g.Ref) && ix.namesGateway(g.Ref) && !old.IsGateway(g.Ref) {
			out = append(out, Warning{
				Code: spec.CodeSegmentGateway, Key: spec.Key{Kind: spec.KindEdgeGateway, Namespace: g.Ref.Namespace, Name: g.Ref.Name}, Path: "metadata.name",
				Message: fmt.Sprintf("the new gateway would enter segment %s, which listed %s before it was a gateway", segment, g.Ref),
				Hint:    "Choose another name, and ask an administrator to add it to the Segment.",
			})
		}
		return true
	})
	return out
}

// hasOpening reports whether ix already allows everything that an opening of a later index allows.
func (ix *Index) hasOpening(later *Index, o opening) bool {
	ref := o.gateway.Ref
	g, _ := ix.grants.Get(key(o.grant.ref))
	c, p := ix.enteredPort(o.callee.ref, o.port.Name)
	if g == nil || p == nil || p.Number != o.port.Number || p.Protocol != o.port.Protocol || !equal(g.asWritten(), o.grant.asWritten()) ||
		!ix.opensTo(g, c, p, ref) || c.admittedCallers == nil || ix.namesGateway(ref) {
		return false
	}
	if _, applied := ix.matchAt(g, c, p); !applied {
		return false
	}
	if (c.external == nil) != (o.callee.external == nil) || c.external != nil && !equal(c.external.external, o.callee.external.external) {
		return false
	}
	before := ix.routesThrough(ref, c, p)
	for host, r := range later.routesThrough(ref, o.callee, o.port) {
		if !equal(r, before[host]) {
			return false
		}
	}
	return true
}

// routesThrough returns the routes of a gateway that lead to a callee's port, by their namespace and the hosts that they serve.
func (ix *Index) routesThrough(gateway spec.Ref, c *callee, p *Port) map[string]*route {
	own, _ := ix.Gateway(gateway)
	out := map[string]*route{}
	for _, g := range own.schemes() {
		ix.walkEntries(g, c, p, ix.backendPorts, func(r *route, entry string) {
			out[r.ref.Namespace+" "+g.address(entry)] = ix.routeAt(g, r.ref.Namespace, entry)
		})
	}
	return out
}
