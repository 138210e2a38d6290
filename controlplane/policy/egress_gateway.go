package policy

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// Forwarding is the policy that an egress gateway enforces on the calls that leave the mesh through it.
type Forwarding struct {
	Port     uint32
	Services []Forwarded // sorted by name
}

// Forwarded is an external service as its gateway sees it. Its rules and Blocks apply to all callers.
type Forwarded struct {
	External
	// Requesters and Connectors are the sorted SPIFFE IDs that may connect to the gateway in order to send requests to
	// the service, and in order to open connections that the gateway cannot inspect.
	Requesters, Connectors []string
	// ConnectionRules are the rules that allow those connections.
	ConnectionRules []Rule
	// Excluded lists the other services of the namespace that take hosts or addresses away from a wildcard or range of
	// this service, sorted. Only the name, the protocol, those destinations and the shared ports are set.
	Excluded []External

	credentials []CredentialUse // makes Touched notice a change
}

// tunnelSuffix marks the gateway port that carries a service's connections instead of its requests.
const tunnelSuffix = "/tunnel"

// GatewayPort returns the name under which a gateway serves the requests or the tunnels of an external service. Each
// such port has its own gate, although all of them share one port number. Admits accepts these names, and Pair uses them.
func GatewayPort(service spec.Ref, tunnel bool) string {
	if tunnel {
		return service.String() + tunnelSuffix
	}
	return service.String()
}

// ParseGatewayPort is the inverse of GatewayPort.
func ParseGatewayPort(port string) (service spec.Ref, tunnel, ok bool) {
	name, tunnel := strings.CutSuffix(port, tunnelSuffix)
	if tunnel && !strings.Contains(name, "/") { // the service itself is named "tunnel"
		name, tunnel = port, false
	}
	service, err := spec.ParseRef(name, "")
	return service, tunnel, err == nil && strings.Contains(name, "/")
}

// GatewayOf returns the gateway that forwards the calls to an external service. It returns false if the service has no
// gateway, or has one that it cannot use (see ViaProblem).
func (ix *Index) GatewayOf(service spec.Ref) (*Gateway, bool) {
	s, ok := ix.externalService(service)
	if !ok {
		return nil, false
	}
	g, ok := ix.Gateway(s.external.Via)
	if !ok || !spec.GatewayAdmits(g.Ref, g.egress, service.Namespace) || ix.lacksProxyCredential(g.Ref, s.external) {
		return nil, false
	}
	if problem, _ := g.forwardsTo.ViaProblem(service, s.document); problem != "" {
		return nil, false
	}
	return g, true
}

// ViaProblem explains why an external service cannot use the gateway that it names, in which case all of its calls
// are denied. The result is empty if the service can use its gateway or names none. A stored spec can have this problem,
// because the owner of a gateway may delete it, or withdraw a namespace or a destination, at any time.
func (ix *Index) ViaProblem(service spec.Ref) (problem, hint string) {
	s, ok := ix.externalService(service)
	if !ok || s.external.Via == (spec.Ref{}) {
		return "", ""
	}
	via := s.external.Via
	g, exists := ix.Gateway(via)
	switch _, usable := ix.GatewayOf(service); {
	case usable:
		return "", ""
	case !exists:
		return fmt.Sprintf("EdgeGateway %s does not exist", via), fmt.Sprintf("declare the gateway, or change the via field of Service %s", service)
	case ix.lacksProxyCredential(via, s.external):
		return notHolder("its gateway "+via.String(), service), fmt.Sprintf("ask an admin to list %s there, or change the via field of Service %s", via, service)
	case !spec.GatewayAdmits(via, g.egress, service.Namespace):
		return fmt.Sprintf("EdgeGateway %s does not admit the services of namespace %s", via, service.Namespace),
			fmt.Sprintf("ask its owners to add %s to egress.namespaces, or change the via field of Service %s", service.Namespace, service)
	}
	return g.forwardsTo.ViaProblem(service, s.document)
}

// withoutGateway returns the hint for the calls to an external service that cannot use its gateway, or "".
func (ix *Index) withoutGateway(s *service) string {
	if problem, hint := ix.ViaProblem(s.ref); problem != "" {
		return problem + "; " + hint
	}
	return ""
}

// GatewayServices returns the external services whose calls a gateway forwards, sorted. It omits a service that no
// workload may call, so that the gateway holds the service's credential only while a grant needs it.
func (ix *Index) GatewayServices(gateway spec.Ref) []Forwarded {
	var out []Forwarded
	walk(ix.byGateway, key(gateway), func(ref spec.Ref) bool {
		s, ok := ix.forwardedBy(gateway, ref)
		if !ok {
			return true
		}
		f := Forwarded{External: *s.external}
		f.credentials, f.AllowedAddresses = ix.credentialUses(ref), ix.serviceAddresses(s.external)
		if f.HasPatterns() {
			f.Excluded = ix.exclusions(s.external)
		}
		rules := ix.externalRules(s, false)
		if f.Protocol != TCP {
			f.Rules, f.ProtectedHeaders, f.Requesters = rules, protectedHeaders(rules), ix.Callers(rules)
			if all := ix.externalRules(s, true); len(all) > len(rules) {
				f.ShadowRules = all
			}
		}
		f.ConnectionRules = connectionRules(s.external, rules)
		f.Connectors, f.Blocks = ix.Callers(f.ConnectionRules), ix.blocksForPort(s.target(), rules, TCP)
		if f.Requesters != nil || f.Connectors != nil {
			out = append(out, f)
		}
		return true
	})
	return out
}

// exclusions returns the value of Forwarded.Excluded. It ignores the services of other namespaces, because they must not
// restrict this namespace's calls.
func (ix *Index) exclusions(e *External) (out []External) {
	for _, s := range ix.externalsIn(e.Service.Namespace) {
		x := External{Service: s.Service, Protocol: s.Protocol}
		x.Ports, x.PortRanges = s.sharedPorts(e)
		x.Hosts = slices.DeleteFunc(slices.Clone(s.Hosts), func(host string) bool { return !e.coversHost(host) || slices.Contains(e.Hosts, host) })
		x.Addresses = slices.DeleteFunc(slices.Clone(s.Addresses), func(p netip.Prefix) bool { return !e.coversRange(p) || slices.Contains(e.Addresses, p) })
		if len(x.Ports)+len(x.PortRanges) > 0 && !x.unreachable() {
			if x.Port = x.defaultPort(); len(x.Ports) > 0 {
				x.Port = x.Ports[0]
			}
			out = append(out, x)
		}
	}
	return out
}

// ShadowRulesOf returns the rules that an external service would have if shadow grants were enforced.
func (ix *Index) ShadowRulesOf(service spec.Ref) []Rule {
	if s, ok := ix.externalService(service); ok {
		return ix.externalRules(s, true)
	}
	return nil
}

// forwardedBy returns an external service if the given gateway forwards its calls.
func (ix *Index) forwardedBy(gateway, ref spec.Ref) (*service, bool) {
	g, ok := ix.GatewayOf(ref)
	if !ok || g.Ref != gateway {
		return nil, false
	}
	s, _ := ix.externalService(ref)
	return s, !s.external.Plaintext || ix.excepted(spec.FindingPlaintextEgress, ref, time.Time{})
}

// forwarding returns the policy of an egress gateway, or nil if ref is not such a gateway.
func (ix *Index) forwarding(ref spec.Ref) *Forwarding {
	g, ok := ix.Gateway(ref)
	if !ok || g.egress == nil {
		return nil
	}
	return &Forwarding{Port: g.EgressPort, Services: ix.GatewayServices(ref)}
}

// gatewayAdmission is like admission, for a port that GatewayPort has named.
func (ix *Index) gatewayAdmission(gateway spec.Ref, port string, caller principal, now time.Time, active func(Conditions) bool) (granted, blocked bool) {
	ref, tunnel, _ := ParseGatewayPort(port)
	s, ok := ix.forwardedBy(gateway, ref)
	if !ok || !tunnel && s.external.Protocol == TCP {
		return false, false
	}
	rules := ix.externalRules(s, false)
	if tunnel {
		rules = connectionRules(s.external, rules)
	}
	granted = slices.ContainsFunc(rules, func(r Rule) bool { return r.Callers.contains(caller) && active(r.Conditions) })
	return granted, granted && ix.blocksAll(s.target(), caller, now)
}

// blocksGateway reports whether b stops the gateway of an external service. Such a Block names the gateway, or
// isolates the gateway's whole namespace. A Block on a namespace's calls to some services is only about its workloads.
func (ix *Index) blocksGateway(b *block, service spec.Ref) bool {
	if ix.gateways.Len() == 0 {
		return false
	}
	g, ok := ix.GatewayOf(service)
	if !ok || !slices.Contains([]string{spec.MeshNamespace, g.Ref.Namespace, service.Namespace}, b.ref.Namespace) {
		return false
	}
	callers := ix.callersOf(b)
	isolates := !b.hasServices && (b.ref.Namespace == spec.MeshNamespace || b.ref.Namespace == g.Ref.Namespace)
	return slices.Contains(callers.Workloads, g.Ref) || isolates && callers.contains(principal{workload: g.Ref})
}

// addGateways adds the gateways of the services that are already in the delta. An egress gateway enforces the grants
// and Blocks of its external services. A gateway with listeners depends on the ports and grants of its backends.
func (d *delta) addGateways() {
	if d.old.gateways.Len()+d.now.gateways.Len() == 0 {
		return
	}
	services := sortedKeys(d.callees)
	for _, set := range d.edges {
		services = append(services, set.callees...)
	}
	services = sortedRefs(services)
	for _, side := range d.sides() {
		hasIngress := side.routes.Len() > 0 || isListed(side.byCaller, gatewayTermPrefix)
		for _, ref := range services {
			if hasIngress {
				add := func(gateway spec.Ref) { d.callees[gateway] = true }
				side.gatewaysTo(ref, add)
				walk(side.memberships, key(ref), func(s *service) bool { // see Site.Forwarded
					side.gatewaysTo(s.ref, add)
					return true
				})
			}
			if g, ok := side.GatewayOf(ref); ok {
				d.callees[g.Ref] = true
			}
		}
	}
}

// openEgress warns about a gateway whose destinations seem to restrict its egress.
func (l *linter) openEgress(g *Gateway) {
	if g.HasEgress() && len(g.egress.GetDestinations()) == 0 && len(g.document.GetDestinations()) > 0 {
		l.add(spec.WarnOpenEgress, spec.KindEdgeGateway, g.Ref, "spec.egress",
			"destinations restricts only the clients of the listeners, so a Service with via can send workloads to any server that the gateway can reach",
			"List the servers that workloads may call in egress.destinations.")
	}
}
