package policy

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// ReasonNotInspectable is the reason for denying a connection to an external HTTP service that allows the caller only
// plain requests. The proxy cannot see the requests in a connection that the application encrypts.
const ReasonNotInspectable = reason.NotInspectable

// decideExternal evaluates a call to a service outside the mesh. At run time, the caller's own proxy performs
// these checks.
func (ix *Index) decideExternal(r Request, s *service) Decision {
	r.Token = Token{} // proxies do not verify JWTs on outbound calls
	e := &evaluation{index: ix, request: r, target: s.target(), external: s, port: externalPort(s.external)}
	var known bool
	switch e.caller, known = ix.principal(r.CallerID); {
	case !known || !e.caller.isWorkload():
		return *deny(ReasonTransport, ix.transportHint(r.CallerID))
	case r.Port != "" && r.Port != spec.ExternalPort:
		return *deny(ReasonDefault, fmt.Sprintf("%s is an external service, and its only port is named %s", r.Service, spec.ExternalPort))
	case !ix.declared(e.caller):
		return *deny(ReasonDefault, fmt.Sprintf("workload %s is not declared", e.caller))
	case s.external.Plaintext && !ix.excepted(spec.FindingPlaintextEgress, s.ref, r.Time):
		return *deny(ReasonDefault, noTLS(s))
	case ix.withoutGateway(s) != "":
		return *deny(ReasonDefault, ix.withoutGateway(s))
	case s.external.Via == spec.Ref{} && ix.lacksProxyCredential(e.caller.workload, s.external):
		return *deny(ReasonDefault, notHolder(e.caller.String(), s.ref)+"; "+notHolderHint)
	}
	var why string
	if e.acceptedHosts, why = ix.externalHosts(e.caller, s); e.acceptedHosts == nil {
		return *deny(ReasonDefault, why)
	}
	if r.TCP && s.external.Protocol != TCP {
		e.port = connectionPort(s.external)
		return e.explainTermination(e.first(e.checkTunnelAccepted, e.checkBlocks, e.checkInspectable, e.checkGrants))
	}
	return e.first(
		e.checkWellFormed,
		e.checkBlocks,
		e.checkMethod,
		e.checkGrants,
		e.checkHost,
		e.checkCededHosts,
	)
}

// connectionPort returns the port of an external service as a connection sees it, regardless of the service's protocol.
func connectionPort(e *External) *Port {
	return &Port{Name: spec.ExternalPort, Number: e.Port, Protocol: TCP, ServerFirst: true} // see externalPort
}

// connectionRules returns the rules of an external service that allow connections that a proxy cannot inspect.
func connectionRules(e *External, rules []Rule) (out []Rule) {
	for i := range rules {
		if e.allowsConnection(&rules[i]) {
			out = append(out, rules[i])
		}
	}
	return out
}

// explicitOnly reports whether a caller has a grant for an external service that receives none of its intercepted calls.
func (ix *Index) explicitOnly(p principal, s *service) bool {
	return slices.ContainsFunc(ix.Externals(p.workload), func(e External) bool { return e.Service == s.ref && e.ExplicitOnly })
}

// checkTunnelAccepted denies a connection to an HTTP service that receives only requests to the proxy's port.
func (e *evaluation) checkTunnelAccepted() *Decision {
	switch caller := e.caller.workload; {
	case !e.index.explicitOnly(e.caller, e.external):
		return nil
	case e.index.accepts(caller, e.target.ref):
		return deny(ReasonNotAccepted, fmt.Sprintf("connections from %s go to a TCP service in its own namespace that has the same host and port as %s", caller, e.target.ref))
	default:
		return deny(ReasonNotAccepted, notAccepted(caller, e.target.ref))
	}
}

// checkInspectable denies a connection to an HTTP service if the caller's grants allow only plain requests.
func (e *evaluation) checkInspectable() *Decision {
	service := e.external.external
	rules := e.index.externalRulesFor(e.caller, e.external, false)
	if len(rules) == 0 && !service.Passthrough {
		return deny(ReasonDefault, fmt.Sprintf("no grant allows %s to call %s: add a grant in namespace %s", e.caller, e.target.ref, e.target.ref.Namespace), needsPlainRequests(service))
	}
	if len(rules) == 0 || connectionRules(service, rules) != nil {
		return nil
	}
	if !service.Passthrough {
		return deny(ReasonNotInspectable, needsPlainRequests(service))
	}
	var hints []string
	for _, r := range rules[:min(len(rules), maxHints)] {
		hints = append(hints, fmt.Sprintf("grant %s %s: %s", r.Grant, restrictsRequests, unrestrictOrCallPlain))
	}
	return deny(ReasonNotInspectable, hints...)
}

// The parts of the hint about a grant that does not allow connections to a passthrough service.
const (
	restrictsRequests     = "has methods, paths, or conditions, which the proxy cannot check because it cannot inspect a connection that the application encrypts"
	unrestrictOrCallPlain = "list the service in terminateTLS of the caller's Workload, make the application call http:// instead of https://, or add a grant without methods, paths, and conditions"
)

// needsPlainRequests explains why an HTTP service without passthrough accepts no connections.
func needsPlainRequests(e *External) string {
	const cause = "the proxy cannot inspect a connection that the application encrypts"
	switch {
	case e.Plaintext:
		return fmt.Sprintf("%s, and %s does not use TLS: make the application call http://", cause, e.Service)
	case len(e.Credentials()) > 0:
		return fmt.Sprintf("%s, so it cannot add the credential of %s: %s", cause, e.Service, terminateHint(e.Service))
	}
	return fmt.Sprintf("%s, and %s does not allow passthrough: set \"tls: {passthrough: true}\" in the Service, %s", cause, e.Service, terminateHint(e.Service))
}

// cededHost is an entry of another service that takes some of the names that a wildcard matches.
type cededHost struct {
	to    spec.Ref
	entry string
	kept  []string // the entries of the wildcard's own service that are more specific still
}

// match returns the requests that go to the other service.
func (c cededHost) match() Match {
	m := Match{stringClause(FieldHost, c.entry)}
	if c.kept != nil {
		m = append(m, stringClause(FieldHost, c.kept...).negated())
	}
	return m
}

// cededHosts returns the names that the wildcards among the given hosts of an HTTP service match, but whose requests a
// caller's proxy sends to another service on every port.
func (ix *Index) cededHosts(p principal, s *service, hosts []string) (out []cededHost) {
	if s.external.Protocol == TCP || !slices.ContainsFunc(hosts, spec.IsWildcard) {
		return nil
	}
	own := External{Hosts: hosts}
	for _, other := range ix.knownExternals(p.workload) {
		if other.Service == s.ref || other.Protocol == TCP || slices.ContainsFunc(s.external.Ports, func(port uint32) bool { return !slices.Contains(other.Ports, port) }) {
			continue
		}
		for _, entry := range other.Hosts {
			if own.coversHost(entry) && !slices.Contains(hosts, entry) {
				c := cededHost{to: other.Service, entry: entry}
				for _, h := range hosts {
					if spec.HostCovers(entry, h) {
						c.kept = append(c.kept, h)
					}
				}
				out = append(out, c)
			}
		}
	}
	return out
}

// checkCededHosts denies a request that matches one of the service's wildcards but goes to a more specific service.
func (e *evaluation) checkCededHosts() *Decision {
	for _, c := range e.index.cededHosts(e.caller, e.external, e.acceptedHosts) {
		if authority := e.request.Authority; hasHost([]string{c.entry}, authority) && !hasHost(c.kept, authority) {
			return deny(ReasonDefault, fmt.Sprintf("calls from %s to %s are routed to %s, which declares a more specific host than %s", e.caller, bareHost(authority), c.to, e.target.ref))
		}
	}
	return nil
}

// forConnections returns the port on which an external HTTP service evaluates the connections that it passes through.
// The result is false if the service has no passthrough or is a TCP service.
func (d guardedPort) forConnections() (guardedPort, bool) {
	if d.external == nil || d.port.Protocol == TCP || !d.external.external.Passthrough {
		return d, false
	}
	d.port, d.rules = connectionPort(d.external.external), connectionRules(d.external.external, d.rules)
	return d, true
}

// hostsAt is like externalHosts for one port of an external service. The result is nil if the caller's calls do not
// reach that port.
func (ix *Index) hostsAt(p principal, d *guardedPort) []string {
	if p.gateway {
		return d.hosts
	}
	if d.port.Protocol == TCP && d.external.external.Protocol != TCP && ix.explicitOnly(p, d.external) {
		return nil
	}
	hosts, _ := ix.externalHosts(p, d.external)
	return hosts
}

// These reasons apply to intercepted calls that select no service. Only DecideDial returns them.
const (
	ReasonPassed  = reason.Passed  // allowed: the caller does not refuse other destinations
	ReasonRefused = reason.Refused // denied: the caller sets "otherDestinations: refuse"
)

// ConnectionHint explains a reason that only a proxy can find, because it depends on the contents or the address of a
// connection to an external service. It returns "" for any other reason.
func ConnectionHint(kind string) string {
	switch kind {
	case reason.SNIMismatch:
		return "the application's TLS server name differs from the host of its tunnel or request; correct the application's settings"
	case reason.ForbiddenAddress:
		return "the service's range contains the address, but the address is reserved or belongs to a server of the mesh; " +
			"if the application needs it, add an Exception with \"finding: reserved-address\" to the namespace whose machine connects"
	}
	return ""
}

// The values of Dial.Protocol, in addition to HTTP and TCP.
const (
	TLS = "tls"
	UDP = "udp"
)

// Dial is a destination outside the mesh as an application dialed it.
type Dial struct {
	Host     string // a name in lowercase, or "" if Address is set
	Address  netip.Addr
	Port     uint32
	Protocol string // what the application sent: TLS, HTTP, UDP, or TCP for anything else

	// These fields describe a recorded call, and do not affect decisions. See ztv1.DialedDestination.
	SentFirst                                  string
	HTTP2, Unresolved, ChosenSource, OtherHost bool
}

// The values of Dial.SentFirst. It is empty if the sender is unknown.
const (
	SentByServer      = "server"
	SentByClient      = "client"
	SentByClientShort = "client-short"
)

// DialOf converts a recorded destination. The result is zero if the record has none.
func DialOf(d *ztv1.DialedDestination) Dial {
	address, _ := netip.ParseAddr(d.GetAddress()) // zero if the destination has a name
	return Dial{
		Host: d.GetHost(), Address: address, Port: d.GetPort(), Protocol: d.GetProtocol(),
		SentFirst: d.GetSentFirst(), HTTP2: d.GetHttp2(), Unresolved: d.GetUnresolved(), ChosenSource: d.GetChosenSource(), OtherHost: d.GetOtherHost(),
	}
}

// Proto is the inverse of DialOf.
func (d Dial) Proto() *ztv1.DialedDestination {
	if d == (Dial{}) {
		return nil
	}
	out := &ztv1.DialedDestination{
		Host: d.Host, Port: d.Port, Protocol: d.Protocol,
		SentFirst: d.SentFirst, Http2: d.HTTP2, Unresolved: d.Unresolved, ChosenSource: d.ChosenSource, OtherHost: d.OtherHost,
	}
	if d.Address.IsValid() {
		out.Address = d.Address.String()
	}
	return out
}

// Bare returns the destination without the fields that describe a recorded call.
func (d Dial) Bare() Dial {
	return Dial{Host: d.Host, Address: d.Address, Port: d.Port, Protocol: d.Protocol}
}

// Server returns the destination's name, or its address if it has no name.
func (d Dial) Server() string {
	if d.Host != "" {
		return d.Host
	}
	return d.Address.String()
}

// String returns the server and the port, as in "api.pay.example:443".
func (d Dial) String() string {
	server := d.Server()
	if strings.Contains(server, ":") {
		server = "[" + server + "]"
	}
	return server + ":" + strconv.Itoa(int(d.Port))
}

// Covers reports whether the service lists a destination's name or address, regardless of the port.
func (e *External) Covers(d Dial) bool { return e.specificity(d.Server()) > 0 }

// ExternalDialed returns the external service that a caller's call to a destination is meant for. The port 0 matches
// every port. Unlike ExternalAt, it also finds a service of another namespace for which the caller lacks either the grant
// or the entry in acceptExternal. It ignores a service for which both are missing, because any namespace can declare
// any host.
func (ix *Index) ExternalDialed(caller spec.Ref, d Dial) (spec.Ref, bool) {
	if d.Protocol == UDP || ix.byHost.Len() == 0 {
		return spec.Ref{}, false
	}
	known := ix.knownExternals(caller)
	accepted := func(all []External) []External {
		return slices.DeleteFunc(all, func(e External) bool { return !ix.accepts(caller, e.Service) })
	}
	for _, services := range [][]External{accepted(slices.Clone(known)), ix.externalsIn(caller.Namespace), accepted(ix.externalsMatching(d.Server())), known} {
		e := mostSpecific(services, d.Server(), func(e *External) bool { return d.Port == 0 || e.HasPort(d.Port) })
		if e == nil && d.Protocol == HTTP && d.Port == 80 {
			e = serviceOfRequest(services, d.Server(), 0)
		}
		if e == nil {
			continue
		}
		if _, external := ix.externalService(e.Service); external { // the host may be an alias that a wildcard matches
			return e.Service, true
		}
		break
	}
	return spec.Ref{}, false
}

// PassesDial reports whether a caller's intercepted call leaves unchanged. The service is the result of
// ExternalDialed.
func (ix *Index) PassesDial(caller, service spec.Ref) bool {
	switch {
	case ix.interception(caller).RefuseOthers:
		return false
	case service == (spec.Ref{}), !ix.RoutesByAddress(), ix.interception(caller).Mode == InterceptOff, ix.Unaccepted(caller, service):
		return true
	}
	return service.Namespace != caller.Namespace && !slices.ContainsFunc(ix.Externals(caller), func(e External) bool { return e.Service == service })
}

// DecideDial evaluates an intercepted TCP call to a destination outside the mesh, and returns the service that the call
// selects. The request supplies the time, and the method, path and upgrade of a plain HTTP call.
func (ix *Index) DecideDial(caller spec.Ref, d Dial, r Request) (spec.Ref, Decision) {
	service, _ := ix.ExternalDialed(caller, d)
	if ix.PassesDial(caller, service) {
		return service, Decision{Allowed: true, Reason: ReasonPassed}
	}
	return service, ix.decideSelected(caller, service, d, r)
}

// decideSelected evaluates a call that does not pass.
func (ix *Index) decideSelected(caller, service spec.Ref, d Dial, r Request) Decision {
	e, found := ix.External(service)
	switch {
	case !found:
		return *deny(ReasonRefused, ix.declareHint(caller, d))
	case ix.Unaccepted(caller, service):
		return *deny(ReasonNotAccepted, fmt.Sprintf("%s has not accepted the external service %s; %s", caller, service, AcceptHint(caller, service)))
	}
	call := Request{CallerID: ID(ix.trustDomain, caller), Service: service, Port: spec.ExternalPort, Time: r.Time, TCP: true}
	if d.Protocol == HTTP && e.Protocol != TCP || d.Protocol == TLS && ix.TerminatesTLS(caller, service) {
		call.TCP, call.Method, call.Path, call.Upgrade = false, cmp.Or(r.Method, "GET"), cmp.Or(r.Path, "/"), r.Upgrade
	}
	return ix.Decide(call)
}

// RemedyDial returns hints for a recorded call to a destination outside the mesh that was denied or passed. They
// describe what the current spec lacks in order to allow the call even if other destinations are refused.
func (ix *Index) RemedyDial(caller spec.Ref, d Dial, r Request) []string {
	service, _ := ix.ExternalDialed(caller, d)
	decision := ix.decideSelected(caller, service, d, r)
	if decision.Allowed {
		return []string{"the current spec allows this call through " + decision.Reason}
	}
	return decision.Hints
}

// declareHint explains how to allow the calls to a destination that no service lists.
func (ix *Index) declareHint(caller spec.Ref, d Dial) string {
	if why := ix.WhyNotDeclarable(caller, d); why != "" {
		return why
	}
	suggest := fmt.Sprintf("\"ztctl suggest --denied -n %s\"", caller.Namespace)
	if d.Protocol == UDP {
		return fmt.Sprintf("add %q to udpDestinations in Workload %s, or run %s", d.String(), caller, suggest)
	}
	return fmt.Sprintf("no service lists this destination; run %s to generate an external Service and a Grant", suggest)
}

// WhyNotDeclarable explains why a destination should not simply be added to the spec, and what to do instead. It returns
// "" for an ordinary destination.
func (ix *Index) WhyNotDeclarable(caller spec.Ref, d Dial) string {
	_, inKubernetes := kubernetesNamespace(d.Host, caller.Namespace)
	named, inMesh := ix.meshServiceNamed(caller.Namespace, d.Host)
	switch {
	case d.Protocol == UDP && d.Port == 53:
		return fmt.Sprintf("if %s is a DNS server that the application needs, add it to dnsServers in Workload %s", d.Address, caller)
	case d.Protocol == UDP && d.Port == 443:
		return "UDP port 443 carries HTTP/3, and clients fall back to TCP, so no change is needed"
	case ix.VirtualRange().Contains(d.Address):
		return fmt.Sprintf("%s is a virtual address of the mesh; check the name that the application resolves, and add a Grant for that service", d.Address)
	case d.Address.IsValid() && spec.Reserved(d.Address) && d.Protocol == UDP:
		return fmt.Sprintf("%s is a reserved address; if the application needs it, add %q to udpDestinations in Workload %s", d.Address, d.String(), caller)
	case d.Address.IsValid() && spec.Reserved(d.Address):
		return fmt.Sprintf("%s is a reserved address, such as that of a cloud metadata service; if the application needs it, "+
			"write an external Service, a Grant and an Exception with \"finding: reserved-address\"", d.Address)
	case inMesh:
		return fmt.Sprintf("%s is a name of %s, so add a Grant for that service and call one of its ports", d.Host, named)
	case inKubernetes, strings.HasSuffix(d.Host, spec.HostSuffix):
		return d.Host + " is a name inside the mesh or its Kubernetes cluster; add a Grant for the workload behind the name"
	}
	return ""
}
