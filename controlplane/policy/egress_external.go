package policy

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/net/wellknown"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// External is a service outside the mesh. The caller's own proxy authorizes calls to it.
type External struct {
	Service           spec.Ref
	Hosts             []string       // lowercase and sorted; an entry may start with "*."
	Addresses         []netip.Prefix // an alternative to Hosts; sorted
	Port              uint32         // the port for a request that names none of Ports
	Ports             []uint32       // every port that is listed by its number, sorted
	PortRanges        names.PortSet  // further ports; TCP only
	Passthrough       bool           // applications may use TLS themselves
	ServerFirst       bool           // the server sends data first; TCP only
	Credential        spec.Ref       // zero if requests get no credential
	ClientCertificate spec.Ref       // the Credential that the proxy presents when it adds TLS, or zero
	Via               spec.Ref       // the EdgeGateway through which calls leave, or zero
	Protocol          string
	CA                string   // PEM; empty means the public root CAs
	Plaintext         bool     // called without TLS, which requires an Exception
	EncodedSlashes    bool     // paths may contain encoded slashes; unused for TCP
	ProtectedHeaders  []string // see protectedHeaders; unused for TCP
	Limits
	Rules       []Rule // unused for TCP, where grants only determine whether the service may be called
	ShadowRules []Rule // the rules that would apply if shadow grants were enforced; nil if they equal Rules
	Blocks      []Block

	// These fields are set only in the results for one caller.
	Foreign      bool // the service is not in the caller's namespace
	ExplicitOnly bool // the caller has not accepted the service, which therefore receives no intercepted calls
	// ConnectionGrant names a grant that allows connections that the proxy cannot inspect. It is zero if there is no
	// such grant, or if the service is neither a TCP service nor a passthrough service.
	ConnectionGrant spec.Ref
	// ViaProblem explains why the gateway in Via cannot be used, in which case all calls are denied.
	ViaProblem string
	// AllowedAddresses lists the reserved addresses that Exceptions allow. A caller that uses a gateway gets them only if the
	// service HasPatterns.
	AllowedAddresses []netip.Prefix

	local bool // the declared service is a TCP service that tcpCalls can list
}

// newExternal parses an external service. It returns nil if the service has no destination that a proxy could use. The
// error is the reason why CA omits part of the document's tls.ca field.
func newExternal(ref spec.Ref, d *ztv1.External) (e *External, caProblem error) {
	e = &External{Service: ref, Ports: spec.ExternalPorts(d), Protocol: spec.ExternalProtocol(d), Plaintext: d.GetTls().GetDisabled(), Limits: limitsOf(d)}
	if e.Protocol == TCP && d.GetTls().GetClientCertificate() == "" {
		e.PortRanges = spec.ExternalPortRanges(d)
	}
	e.Port = e.defaultPort()
	e.EncodedSlashes = e.Protocol != TCP && d.GetEncodedSlashes() != refuseSlashes
	e.ServerFirst = e.Protocol == TCP && (d.GetServerFirst() || e.PortRanges == nil && !slices.ContainsFunc(e.Ports, func(p uint32) bool { return !wellknown.ServerFirst(p) }))
	if name := d.GetCredential(); name != "" {
		e.Credential = spec.Ref{Namespace: ref.Namespace, Name: name}
	}
	if name := d.GetTls().GetClientCertificate(); name != "" && !e.Plaintext {
		e.ClientCertificate = spec.Ref{Namespace: ref.Namespace, Name: name}
	}
	e.Passthrough = d.GetTls().GetPassthrough() && e.Credentials() == nil
	if via := references([]string{d.GetVia()}, ref.Namespace); len(via) > 0 {
		e.Via = via[0]
	}
	for _, h := range d.GetHosts() {
		e.Hosts = append(e.Hosts, strings.ToLower(h))
	}
	e.Hosts = sortedSet(e.Hosts)
	for _, s := range d.GetAddresses() {
		if p, err := spec.ParseAddresses(s); err == nil && e.Hosts == nil && e.Protocol == TCP && (e.Passthrough || e.Plaintext) {
			e.Addresses = append(e.Addresses, p)
		}
	}
	slices.SortFunc(e.Addresses, comparePrefix)
	e.Addresses, e.local = slices.Compact(e.Addresses), e.Protocol == TCP && e.oneServer()
	if e.unreachable() || len(e.Ports)+len(e.PortRanges) == 0 {
		return nil, nil
	}
	e.CA, caProblem = safeCAs(d.GetTls().GetCa())
	return e, caProblem
}

// Credentials returns the Credentials that the service names.
func (e *External) Credentials() (out []spec.Ref) {
	for _, ref := range [...]spec.Ref{e.Credential, e.ClientCertificate} {
		if ref != (spec.Ref{}) {
			out = append(out, ref)
		}
	}
	return out
}

// allowsConnection reports whether a rule of the service allows a connection that the proxy cannot inspect.
func (e *External) allowsConnection(r *Rule) bool {
	return e.Protocol == TCP || e.Passthrough && r.unrestricted
}

// External returns an external service by name.
func (ix *Index) External(ref spec.Ref) (*External, bool) {
	s, ok := ix.externalService(ref)
	if !ok {
		return nil, false
	}
	e := *s.external
	return &e, true
}

// externalService returns the parsed Service document of an external service.
func (ix *Index) externalService(ref spec.Ref) (*service, bool) {
	s, ok := ix.serviceOf(ref)
	if !ok || s.external == nil {
		return nil, false
	}
	if w, ok := ix.Workload(ref); ok && len(w.Ports) > 0 {
		return nil, false
	}
	return s, true
}

// Externals returns the external services that an enforced grant allows a workload to call, sorted. Each
// result lists only the hosts that route to that service for this workload.
func (ix *Index) Externals(caller spec.Ref) []External {
	return withoutConflicts(ix.externalsFor(caller, false))
}

// ShadowExternals returns the external services that a workload may call under either enforced or shadow
// grants.
func (ix *Index) ShadowExternals(caller spec.Ref) []External { return ix.externalsFor(caller, true) }

func (ix *Index) externalsFor(caller spec.Ref, shadow bool) []External {
	p := principal{workload: caller, domain: ix.trustDomain}
	if !ix.declared(p) {
		return nil
	}
	var out []External
	for _, ref := range ix.externalsNamedFor(p) {
		if e, ok := ix.externalFor(p, ref, shadow); ok {
			out = append(out, e)
		}
	}
	return out
}

// externalsNamedFor returns the external services that p's grants target, sorted.
func (ix *Index) externalsNamedFor(p principal) []spec.Ref {
	var out []spec.Ref
	if ix.services.Len() == 0 {
		return nil
	}
	ix.grantsFrom(p, func(g *grant) {
		for _, ref := range g.services {
			if _, ok := ix.externalService(ref); ok {
				out = append(out, ref)
			}
		}
	})
	return sortedRefs(out)
}

// externalFor returns an external service with only the hosts, rules and Blocks that apply to caller p. This
// is the form that p's proxy receives. It returns false if p may not call the service, if the service is
// withheld, or if all of the service's hosts are reserved for other uses.
func (ix *Index) externalFor(p principal, ref spec.Ref, shadow bool) (External, bool) {
	e, granted := ix.grantedExternal(p, ref, shadow)
	if !granted {
		return External{}, false
	}
	return ix.asOfferedTo(p, e)
}

// asOfferedTo is the part of externalFor that does not depend on grants.
func (ix *Index) asOfferedTo(p principal, e External) (External, bool) {
	if ix.withheld(p.workload, &e) {
		return External{}, false
	}
	e.Foreign = e.Service.Namespace != p.workload.Namespace
	if !ix.accepts(p.workload, e.Service) {
		e.restrictToExplicit()
	}
	usable := ix.usableHosts(p.workload, &e)
	switch {
	case e.local: // the service stays available through a local port
		e.ExplicitOnly = e.ExplicitOnly || len(usable) == 0
	case e.ExplicitOnly && e.Protocol == TCP:
		return External{}, false
	default:
		e.Hosts = usable
	}
	if e.unreachable() {
		return External{}, false
	}
	if e.HasPatterns() || e.Via == (spec.Ref{}) {
		e.AllowedAddresses = ix.serviceAddresses(&e)
	}
	return e, true
}

// grantedExternal is like externalFor, but considers only grants, Blocks and Exceptions.
func (ix *Index) grantedExternal(p principal, ref spec.Ref, shadow bool) (External, bool) {
	s, ok := ix.externalService(ref)
	if !ok || s.external.Plaintext && !ix.excepted(spec.FindingPlaintextEgress, ref, time.Time{}) {
		return External{}, false
	}
	rules := ix.externalRulesFor(p, s, false)
	all := rules
	if ix.shadows.Len() > 0 {
		all = ix.externalRulesFor(p, s, true)
	}
	if len(rules) == 0 && !(shadow && len(all) > 0) {
		return External{}, false
	}
	e := *s.external
	e.ViaProblem, _ = ix.ViaProblem(ref)
	if i := slices.IndexFunc(rules, func(r Rule) bool { return e.allowsConnection(&r) }); i >= 0 {
		e.ConnectionGrant = rules[i].Grant
	}
	if e.Protocol != TCP {
		e.Rules, e.ProtectedHeaders = rules, protectedHeaders(rules)
		if len(all) > len(rules) {
			e.ShadowRules = all
		}
	}
	for _, b := range ix.blocksAt(s.target()) {
		if b.Users == nil && b.denies(p) {
			b.Callers = nil
			e.Blocks = append(e.Blocks, b.forProxies())
		}
	}
	return e, true
}

// externalRulesFor returns the rules that allow a workload to call an external service.
func (ix *Index) externalRulesFor(p principal, s *service, shadow bool) []Rule {
	var out []Rule
	for _, r := range ix.externalRules(s, shadow) {
		if r.Callers.contains(p) && !ix.endsWebSockets(&r) {
			r.Callers = Callers{Workloads: []spec.Ref{p.workload}}
			out = append(out, r)
		}
	}
	return out
}

// endsWebSockets reports whether a rule is about upgrades and belongs to a grant that has expired. Proxies check the
// expiration only during the handshake, so they must lose the rule in order to end its open WebSockets.
func (ix *Index) endsWebSockets(r *Rule) bool {
	if r.Upgrades == nil {
		return false
	}
	g, found := ix.grants.Get(key(r.Grant))
	return found && g.lapsed
}

// signedWebSockets warns if a grant allows WebSockets to an external service whose requests are signed for AWS.
func (l *linter) signedWebSockets(g *grant) {
	for _, service := range g.services {
		s, external := l.ix.externalService(service)
		if use, _ := l.ix.CredentialUse(service); !external || use.Type != spec.CredentialAWS {
			continue
		}
		if slices.ContainsFunc(l.ix.externalRules(s, true), func(r Rule) bool { return r.Grant == g.ref && r.Upgrades != nil }) {
			l.add(spec.WarnSignedUpgrade, spec.KindGrant, g.ref, "spec.to.upgrades",
				fmt.Sprintf("WebSockets to %s do not open, because the proxy cannot sign their handshake for AWS", service),
				"Declare the WebSocket host in a Service with passthrough, and let the application sign the handshake.")
		}
	}
}

// externalHosts returns the hosts or address ranges through which a caller reaches an external service. A conflict
// between services can leave none even though a grant allows the call. In that case, externalHosts also returns an
// explanation of the conflict.
func (ix *Index) externalHosts(p principal, s *service) (hosts []string, why string) {
	if _, called := ix.grantedExternal(p, s.ref, false); !called {
		return s.external.Destinations(), ""
	}
	reached := ix.Externals(p.workload)
	if i := slices.IndexFunc(reached, func(e External) bool { return e.Service == s.ref }); i >= 0 {
		return reached[i].Destinations(), ""
	}
	if s.external.Protocol == TCP && !ix.accepts(p.workload, s.ref) {
		return nil, notAccepted(p.workload, s.ref)
	}
	if ix.withheld(p.workload, s.external) {
		return nil, whyWithheld(p.workload, s.ref)
	}
	first := s.external.Destinations()[0]
	var instead spec.Ref
	for i := range reached {
		if e := &reached[i]; e.competes(s.external) && (e.coversHost(first) || s.external.Hosts == nil && e.coversRange(s.external.Addresses[0])) {
			instead = e.Service
		}
	}
	return nil, ix.whyNotRouted(p.workload, s.ref, first, instead)
}

// Destinations returns the service's hosts, or its address ranges if it has no hosts.
func (e *External) Destinations() []string {
	if len(e.Addresses) > 0 {
		return stringsOf(e.Addresses, netip.Prefix.String)
	}
	return e.Hosts
}

// whyNotRouted explains why a caller's requests for a host do not reach an external service that declares the
// host. The last parameter is the external service that receives the requests instead, or the zero Ref.
func (ix *Index) whyNotRouted(caller, service spec.Ref, host string, instead spec.Ref) string {
	var why string
	switch reserved := ix.reservation(caller, service, host); {
	case instead != spec.Ref{}:
		why = fmt.Sprintf("calls from %s to %s are routed to %s, which declares the same host", caller, host, instead)
	case reserved != "":
		why = fmt.Sprintf("%s cannot call %s with the host %s, because %s", caller, service, host, reserved)
	default:
		why = fmt.Sprintf("%s cannot call %s because several namespaces route that host to different servers; declare the host in namespace %s as well", caller, host, caller.Namespace)
	}
	named, isName := ix.meshServiceNamed(caller.Namespace, host)
	isOwn := isName && named.Namespace == caller.Namespace || instead.Namespace == caller.Namespace
	if !isOwn && ix.Unaccepted(caller, service) { // accepting the service does not override the caller's own namespace
		why += "; " + AcceptHint(caller, service)
	}
	return why
}

// ExternalHost is a host name that the control plane resolves to addresses.
type ExternalHost struct {
	Subject spec.Key // the Service or IdentityProvider
	Host    string
	Port    uint32
	Allowed []netip.Prefix // reserved addresses that an Exception allows; sorted
}

// Hosts returns the hosts outside the mesh for which proxies need addresses. The result includes hosts that
// are literal IP addresses, and is sorted by Subject and Host.
func (ix *Index) Hosts() []ExternalHost {
	var out []ExternalHost
	add := func(subject spec.Key, host string, port uint32, allowed []netip.Prefix) {
		out = append(out, ExternalHost{Subject: subject, Host: host, Port: port, Allowed: allowed})
	}
	walk(ix.providers, nil, func(p *Provider) bool {
		subject := spec.Key{Kind: spec.KindIdentityProvider, Namespace: spec.MeshNamespace, Name: p.Name}
		if usable, ok := ix.Provider(p.Name); ok {
			if host, port, ok := usable.jwksHost(); ok {
				add(subject, host, port, ix.AllowedAddresses(spec.Ref{Namespace: subject.Namespace, Name: subject.Name}))
			}
		}
		return true
	})
	walk(ix.services, nil, func(s *service) bool {
		if e, ok := ix.externalService(s.ref); ok {
			for _, host := range e.external.Hosts {
				if !spec.IsWildcard(host) {
					add(spec.Key{Kind: spec.KindService, Namespace: s.ref.Namespace, Name: s.ref.Name}, host, e.external.Port, ix.serviceAddresses(e.external))
				}
			}
		}
		return true
	})
	return out
}
