package policy

import (
	"fmt"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// ReasonNotInspectable is the reason for denying a connection to an external HTTP service that allows the caller only
// plain requests. The proxy cannot see the requests in a connection that the application encrypts.
const ReasonNotInspectable = "not-inspectable"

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
	case e.caller.gateway:
		return *deny(ReasonDefault, fmt.Sprintf("%s is a gateway, and requests that enter the mesh cannot go to an external service", e.caller))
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
		return e.first(e.checkTunnelAccepted, e.checkBlocks, e.checkInspectable, e.checkGrants)
	}
	return e.first(
		e.checkForm,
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
	unrestrictOrCallPlain = "make the application call http:// instead of https:// so that the proxy adds TLS, or add a grant without methods, paths, and conditions"
)

// needsPlainRequests explains why an HTTP service without passthrough accepts no connections.
func needsPlainRequests(e *External) string {
	const cause = "the proxy cannot inspect a connection that the application encrypts"
	switch {
	case e.Plaintext:
		return fmt.Sprintf("%s, and %s does not use TLS: make the application call http://", cause, e.Service)
	case e.Credential != spec.Ref{}:
		return fmt.Sprintf("%s, so it cannot add the credential of %s: make the application call http:// instead of https:// so that the proxy adds TLS", cause, e.Service)
	}
	return fmt.Sprintf("%s, and %s does not allow passthrough: set \"tls: {passthrough: true}\" in the Service, "+
		"or make the application call http:// instead of https:// so that the proxy adds TLS", cause, e.Service)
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
	if d.port.Protocol == TCP && d.external.external.Protocol != TCP && ix.explicitOnly(p, d.external) {
		return nil
	}
	hosts, _ := ix.externalHosts(p, d.external)
	return hosts
}
