package spec

import (
	"cmp"
	"fmt"
	"net/netip"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/internal/ingress"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// DefaultGatewayPort is the default value of EdgeGateway.egress.port.
const DefaultGatewayPort = 15443

// everyNamespace is the entry of a gateway's lists of namespaces that admits all namespaces.
const everyNamespace = "*"

// gatewayKind implements kindRules for EdgeGateway documents.
type gatewayKind struct{}

func (gatewayKind) validate(r *documentChecker, d *Document) {
	w := d.AsWorkload()
	r.checkAttest("spec.attest", w.GetAttest())
	r.checkSPIREEvidence(w.GetAttest().GetSpire())
	r.checkCIDRs("spec.addressCIDRs", w.GetAddressCidrs())
	r.checkInPods(w)
	g := d.GetEdgeGateway()
	if e := g.GetEgress(); e != nil {
		r.checkAdmittedNamespaces("spec.egress.namespaces", e.GetNamespaces())
		r.checkGatewayPort("spec.egress.port", e.GetPort())
		r.checkDestinations("spec.egress.destinations", e.GetDestinations())
	} else if len(g.GetListeners()) == 0 && !d.IsDerived() && !d.hasProblemNear(listenersPath) {
		r.report(codeMissing, "spec.egress", "Add listeners for requests that enter the mesh, or \"egress: {}\" for calls that leave it.", "an EdgeGateway requires listeners, egress or both")
	}
	r.checkIngress(g)
}

func (gatewayKind) index(c *setChecker, d *Document) {
	c.gateways[d.Ref()], c.gatewayNamespaces[d.Ref().Namespace] = d, true
	c.listeners[d.Ref()] = NewListeners(d.Ref(), d.GetEdgeGateway().GetListeners()).WithLogin(d.GetEdgeGateway().GetLogin())
	c.addMachines(d)
	c.addEntry(d)
}

func (gatewayKind) check(c *setChecker, d *Document) {
	c.checkAttest(d, "spec.attest", d.AsWorkload().GetAttest())
	c.checkWorkloadSPIRE(d, d.AsWorkload())
	c.checkPods(d)
	c.checkIngress(d, d.GetEdgeGateway())
	for _, other := range []*Document{c.workloads[d.Ref()], c.services[d.Ref()]} {
		if other != nil {
			change, keep := c.resolveClash(d, other)
			c.report(change, codeGatewayName, "metadata.name", "", "an EdgeGateway cannot share its name with a Workload or a Service; the name is also used by %s", keep.Key())
		}
	}
}

func (gatewayKind) mentions(m *mentions, d *Document) {
	workloadKind{}.mentions(m, d)
	for _, l := range d.GetEdgeGateway().GetListeners() {
		m.name(l.GetCertificate())
	}
	m.name(d.GetEdgeGateway().GetLogin().GetCredential())
}

func (gatewayKind) dependents(k Key, _, after *Document) ([]Mention, []Key) {
	out := []Mention{{MentionName, Ref{k.Namespace, k.Name}.String()}}
	if after == nil { // a Segment or a Block may name a namespace that contains only the gateway
		out = append(out, Mention{MentionNamespace, k.Namespace})
	}
	return out, nil
}

func (gatewayKind) canonicalize(d *ztv1.Document) {
	slices.SortStableFunc(d.GetEdgeGateway().GetListeners(), func(a, b *ztv1.GatewayListener) int {
		return cmp.Or(cmp.Compare(a.GetHost(), b.GetHost()), cmp.Compare(Scheme(IsPlainListener(b)), Scheme(IsPlainListener(a))))
	})
	if g := d.GetEdgeGateway(); g != nil {
		g.Destinations = canonicalDestinations(g.Destinations)
		if e := g.Egress; e != nil {
			e.Destinations = canonicalDestinations(e.Destinations)
		}
	}
}

func (gatewayKind) summary(d *Document, _ time.Time) string {
	g := d.GetEdgeGateway()
	var roles, hosts []string
	for _, l := range g.GetListeners() {
		if IsPlainListener(l) {
			hosts = append(hosts, "http://"+l.GetHost())
		} else {
			hosts = append(hosts, l.GetHost())
		}
	}
	if hosts != nil {
		roles = append(roles, "listens for "+shortList(hosts))
	}
	if login := g.GetLogin(); login != nil {
		roles = append(roles, "login with "+login.GetProvider())
	}
	if list := g.GetDestinations(); len(list) > 0 {
		roles = append(roles, "reaches "+destinationsSummary(list))
	}
	if e := g.GetEgress(); e != nil {
		roles = append(roles, egressSummary(d, e))
	}
	return strings.Join(roles, "; ")
}

func egressSummary(d *Document, e *ztv1.GatewayEgress) string {
	served := "all namespaces"
	if !slices.Contains(e.GetNamespaces(), everyNamespace) {
		served = shortList(slices.Compact(slices.Sorted(slices.Values(append([]string{d.Ref().Namespace}, e.GetNamespaces()...)))))
	}
	if list := e.GetDestinations(); len(list) > 0 {
		served += ", only to " + destinationsSummary(list)
	}
	return fmt.Sprintf("egress on port %d for %s", GatewayPort(e), served)
}

func (gatewayKind) trustChanges(before, after *Document) []string {
	was, is := before.GetEdgeGateway(), after.GetEdgeGateway()
	changed := changedFields(was, is, "acme", "allAddresses", "attest", "destinations", "listeners", "login")
	if changedFields(was.GetEgress(), is.GetEgress(), "destinations") != nil {
		changed = append(changed, "egress.destinations")
	}
	return changed
}

// AsWorkload returns the settings with which the instances of a Workload or an EdgeGateway enroll and run. A gateway
// is a workload that serves no ports of its own and whose host is not intercepted. The result is nil for other kinds.
func (d *Document) AsWorkload() *ztv1.Workload {
	g := d.GetEdgeGateway()
	if g == nil {
		return d.GetWorkload()
	}
	return &ztv1.Workload{Attest: g.GetAttest(), AddressCidrs: g.GetAddressCidrs(), Intercept: "off"}
}

// HasInstances reports whether documents of a kind declare an identity as which machines can enroll.
func HasInstances(kind string) bool { return kind == KindWorkload || kind == KindEdgeGateway }

// GatewayPort returns the port on which an egress gateway accepts calls from the mesh.
func GatewayPort(e *ztv1.GatewayEgress) uint32 { return cmp.Or(e.GetPort(), DefaultGatewayPort) }

// GatewayAdmits reports whether the external services of a namespace may use an egress gateway.
func GatewayAdmits(gateway Ref, e *ztv1.GatewayEgress, namespace string) bool {
	return e != nil && (namespace == gateway.Namespace || slices.Contains(e.GetNamespaces(), namespace) || slices.Contains(e.GetNamespaces(), everyNamespace))
}

func (r *documentChecker) checkAdmittedNamespaces(path string, list []string) {
	for i, ns := range list {
		if ns != everyNamespace {
			r.checkLabel(itemPath(path, i), ns)
		}
	}
}

func (r *documentChecker) checkGatewayPort(path string, port uint32) {
	if port == EgressPort || slices.Contains(SidecarPorts, port) {
		r.report(codeReservedPort, path, "Use a different port.", "port %d is reserved for the proxy", port)
	}
}

// checkVia checks the gateway that an external service names. It does not report a malformed reference, which the
// validation of the document has already found. The Service must mention the gateway.
func (c *setChecker) checkVia(d *Document, e *ztv1.External) {
	const path = "spec.external.via"
	namespace := d.Ref().Namespace
	ref, err := ParseRef(e.GetVia(), namespace)
	if err != nil {
		return
	}
	switch g := c.gateways[ref]; {
	case g == nil:
		c.report(d, codeNoGateway, path, c.similarName(ref, c.gateways), "EdgeGateway %s does not exist", ref)
	case g.hasProblemNear("spec"):
	case !GatewayAdmits(ref, g.GetEdgeGateway().GetEgress(), namespace):
		c.report(d, codeGatewayClosed, path, "", "EdgeGateway %s does not admit the services of namespace %s", ref, namespace)
	case !d.hasProblemNear(externalPath):
		c.checkViaDestinations(d, path, g)
	}
}

// gatewayHint returns the hint for a reference that names a gateway where a caller or a service is expected. It returns
// "" if no gateway has the name.
func (c *setChecker) gatewayHint(ref Ref) string {
	if c.gateways[ref] == nil {
		return ""
	}
	return ref.String() + " is an EdgeGateway, which is neither a workload nor a service. To select the requests that enter the mesh through it, use \"gateways\" (\"gateway\" in a test)."
}

// The defaults of an EdgeGateway's listeners and login.
const (
	DefaultListenerPort  = 443
	DefaultHTTPPort      = 80
	DefaultLoginLifetime = 8 * time.Hour
	DefaultLoginRecheck  = 4 * time.Minute
)

const listenersPath = "spec.listeners"

// ListenerPort returns the port on which a listener accepts connections.
func ListenerPort(l *ztv1.GatewayListener) uint32 {
	return cmp.Or(l.GetPort(), SchemePort(IsPlainListener(l)))
}

// LoadBalancers returns the sorted ranges from which a listener accepts connections, or nil if it accepts all.
func LoadBalancers(l *ztv1.GatewayListener) []string {
	return slices.Compact(slices.Sorted(slices.Values(l.GetLoadBalancerCidrs())))
}

// HTTPPort returns the port on which a gateway redirects to HTTPS and answers ACME challenges, or 0 if there is none.
func HTTPPort(g *ztv1.EdgeGateway) uint32 {
	switch {
	case !slices.ContainsFunc(g.GetListeners(), isHTTPSListener):
		return 0
	case g.HttpPort == nil:
		return DefaultHTTPPort
	}
	return g.GetHttpPort()
}

// Listeners is an index of an EdgeGateway's listeners. It is immutable.
type Listeners = ingress.Listeners

// NewListeners indexes the listeners of a gateway. If two listeners have the same host and scheme, the first one is used.
func NewListeners(gateway Ref, list []*ztv1.GatewayListener) Listeners {
	return ingress.NewListeners(gateway.Namespace, list)
}

// wildcardFor returns the wildcard that matches a host in a certificate, or "" if there is none.
func wildcardFor(host string) string {
	if label, parent, ok := strings.Cut(host, "."); ok && label != "" {
		return "*." + parent
	}
	return ""
}

// CertificateCovers reports whether the hosts of a certificate include a listener's host. As in TLS, a wildcard
// matches one label. The host "*" of a derived Credential matches everything.
func CertificateCovers(hosts []string, host string) bool {
	return slices.Contains(hosts, host) || slices.Contains(hosts, wildcardFor(host)) || slices.Contains(hosts, hostpattern.Any)
}

// isPublicWildcard reports whether s is a wildcard for one label.
func isPublicWildcard(s string) bool {
	name, wildcard := strings.CutPrefix(s, "*.")
	return wildcard && isExternalHost("a."+name) && (strings.Contains(name, ".") || isLocalName(name))
}

// checkPublicHost reports a host that clients outside the mesh cannot use. It returns true if the host is valid.
func (r *documentChecker) checkPublicHost(path, host string, wildcards bool) bool {
	_, notAddress := netip.ParseAddr(strings.Trim(host, "[]"))
	plain := strings.TrimSuffix(strings.ToLower(host), ".")
	switch {
	case isExternalHost(host), wildcards && isPublicWildcard(host):
		return true
	case notAddress == nil:
		r.report(codePublicHost, path, "Use a DNS name that resolves to the address.", "%s is an IP address, but clients select a certificate by name", quote(host))
	case strings.Contains(host, "*") && !wildcards:
		r.report(codePublicHost, path, "Use an exact name. Only listeners and the hosts of routes can have wildcards.", "%s must not be a wildcard", quote(host))
	case isExternalHost(plain), isPublicWildcard(plain):
		r.report(codePublicHost, path, "Use "+quote(plain)+".", "host %s must be lowercase and must not end in a dot", quote(host))
	case strings.HasSuffix("."+plain, HostSuffix):
		r.report(codePublicHost, path, "Use a public name. People reach TCP services by their mesh names without a listener or a route.",
			"%s is a name inside the mesh", quote(host))
	case strings.Contains(host, "*"):
		r.report(codePublicHost, path, "Write \"*.\" followed by at least two labels, as in \"*.corp.example\".", "%s is not a valid wildcard", quote(host))
	case strings.ContainsAny(host, ":/"):
		r.report(codePublicHost, path, "Write only the host name, without a scheme, port or path. Set the port in the gateway's listener.", "%s is not a valid host name", quote(host))
	default:
		r.report(codePublicHost, path, "", "%s is not a valid host name", quote(host))
	}
	return false
}

// checkIngress validates the fields with which a gateway accepts requests from outside the mesh.
func (r *documentChecker) checkIngress(g *ztv1.EdgeGateway) {
	if len(g.GetListeners()) == 0 {
		for _, f := range []field{{"acme", g.GetAcme() != nil}, {"login", g.GetLogin() != nil}, {"httpPort", g.HttpPort != nil}, {"allAddresses", g.GetAllAddresses()}, {"destinations", len(g.GetDestinations()) > 0}} {
			if f.set && !r.document.hasProblemNear(listenersPath) && (f.name != "httpPort" || !r.document.IsDerived()) {
				hint := "Add listeners, or remove " + f.name + "."
				if f.name == "destinations" && g.GetEgress() != nil {
					hint += " To restrict the calls of workloads, move the list to egress.destinations."
				}
				r.report(codeNoUse, "spec."+f.name, hint, "%s has no effect, because the gateway has no listeners", f.name)
			}
		}
		return
	}
	byScheme := map[bool]map[string]int{false: {}, true: {}}
	for i, l := range g.GetListeners() {
		path, hosts := itemPath(listenersPath, i), byScheme[IsPlainListener(l)]
		if first, twice := hosts[l.GetHost()]; twice {
			r.report(codeListenerTwice, path+".host", "", "host %s is already used by entry %d of \"listeners\"", l.GetHost(), first+1)
		} else if r.checkHostOrWildcard(path+".host", l.GetHost()) {
			hosts[l.GetHost()] = i
		}
		r.checkAdmittedNamespaces(path+".namespaces", l.GetNamespaces())
		r.checkListenerCertificate(path, g, l)
		r.checkCIDRs(path+".loadBalancerCIDRs", l.GetLoadBalancerCidrs())
		if len(l.GetLoadBalancerCidrs()) > 0 && !l.GetProxyProtocol() && l.GetTrustedHops() == 0 {
			r.report(codeNoUse, path+".loadBalancerCIDRs", "Set proxyProtocol or trustedHops, or remove loadBalancerCIDRs.",
				"loadBalancerCIDRs has no effect, because the listener does not take the client's address from a load balancer")
		}
	}
	r.checkListenerPorts(g)
	r.checkOnlyPlain(g)
	r.checkDestinations("spec.destinations", g.GetDestinations())
	if a := g.GetAcme(); a != nil {
		r.checkACME(a)
	}
	if l := g.GetLogin(); l != nil {
		r.checkLogin(l, NewListeners(r.document.Ref(), g.GetListeners()))
	}
}

func (r *documentChecker) checkListenerCertificate(path string, g *ztv1.EdgeGateway, l *ztv1.GatewayListener) {
	switch {
	case r.document.hasProblemNear(path + ".certificate"), r.document.hasProblemNear(path + ".acme"), r.document.hasProblemNear(path + ".scheme"):
	case IsPlainListener(l):
		r.checkPlainListener(path, l)
	case !r.requireOne(codeListenerCertificate, path, false, field{"certificate", l.GetCertificate() != ""}, field{"acme", l.GetAcme()}):
	case !l.GetAcme():
		r.checkCredentialName(path+".certificate", l.GetCertificate())
	case g.GetAcme() == nil && !r.document.hasProblemNear("spec.acme"):
		r.report(codeACME, path+".acme", "", "the listener uses ACME, but the gateway names no certificate authority")
	case HTTPPort(g) == 0:
		r.report(codeACME, path+".acme", "Remove \"httpPort: 0\", or use a certificate Credential.",
			"the listener uses ACME, but the gateway cannot answer challenges, because its HTTP port is disabled")
	}
}

// checkCredentialName validates a gateway's reference to a Credential.
func (r *documentChecker) checkCredentialName(path, name string) {
	if strings.Contains(name, "/") {
		r.report(codeReference, path, "Write only the name. A gateway can use only the Credentials of its own namespace.", "credential %s must not include a namespace", quote(name))
	} else {
		r.checkLabel(path, name)
	}
}

// checkListenerPorts reports ports that have two uses, and listeners that disagree about the port that they share.
func (r *documentChecker) checkListenerPorts(g *ztv1.EdgeGateway) {
	egress, http := uint32(0), HTTPPort(g)
	if g.GetEgress() != nil {
		egress = GatewayPort(g.GetEgress())
	}
	if r.checkGatewayPort("spec.httpPort", http); http != 0 && http == egress {
		r.report(codeListenerPort, "spec.httpPort", "", "port %d is both the gateway's HTTP port and its egress port", http)
	}
	firstOn := map[uint32]int{}
	for i, l := range g.GetListeners() {
		path, port := itemPath(listenersPath, i), ListenerPort(l)
		r.rejectZero(path+".port", l.GetPort())
		r.rejectZero(path+".publicPort", l.GetPublicPort())
		r.checkGatewayPort(path+".port", port)
		switch {
		case port == http && !IsPlainListener(l):
			r.report(codeListenerPort, path+".port", "Use another port, change httpPort, or set \"scheme: http\" for plain HTTP.", "port %d is also the gateway's HTTP port", port)
		case port == egress:
			r.report(codeListenerPort, path+".port", "", "port %d is also the gateway's egress port", port)
		}
		first, shared := firstOn[port]
		if !shared {
			if firstOn[port] = i; port == http && IsPlainListener(l) {
				r.checkOnHTTPPort(path, g, l)
			}
			continue
		}
		other := g.GetListeners()[first]
		for _, f := range []field{
			{"scheme", IsPlainListener(l) != IsPlainListener(other) && port != http},
			{"proxyProtocol", l.GetProxyProtocol() != other.GetProxyProtocol()},
			{"trustedHops", l.GetTrustedHops() != other.GetTrustedHops()},
			{"loadBalancerCIDRs", !slices.Equal(LoadBalancers(l), LoadBalancers(other))},
		} {
			if f.set {
				r.report(codeListenerSettings, path+"."+f.name, "", "%s differs from entry %d of \"listeners\", which also uses port %d", f.name, first+1, port)
			}
		}
	}
}

// rejectZero reports a number that is explicitly set to 0, which would silently select the default.
func (r *documentChecker) rejectZero(path string, value uint32) {
	if value == 0 && r.document.hasValueAt(path) && !r.document.hasProblemNear(path) {
		r.report(codeBadValue, path, "Use a positive number, or remove the field to get the default.", "%s cannot be 0", lastName(path))
	}
}

func (r *documentChecker) checkACME(a *ztv1.ACME) {
	const path = "spec.acme"
	switch _, err := parseURL(a.GetDirectory()); {
	case err != nil:
		r.report(codeURL, path+".directory", "", "%v", err)
	case isPlain(a.GetDirectory()):
		r.report(codeURL, path+".directory", "Use https. If a private CA issued the server's certificate, also set acme.ca.", "the ACME directory uses plain HTTP")
	}
	if email := a.GetEmail(); email != "" {
		if user, domain, _ := strings.Cut(email, "@"); !isHeaderValue(user) || strings.ContainsAny(user, " ,:?<>\"") || !isExternalHost(strings.ToLower(domain)) {
			r.report(codeBadValue, path+".email", "Use one address, such as ops@corp.example.", "%s is not a valid email address", quote(email))
		}
	}
	if a.GetCa() != "" {
		r.checkCA(path+".ca", a.GetCa())
	}
}

func (r *documentChecker) checkLogin(l *ztv1.GatewayLogin, listeners Listeners) {
	const path = "spec.login"
	r.checkLabel(path+".provider", l.GetProvider())
	if r.checkPublicHost(path+".host", l.GetHost(), false) && listeners.For(l.GetHost()) == nil && !r.document.hasProblemNear(listenersPath) {
		r.report(codeNoListener, path+".host", "Add an HTTPS listener for the host, or use a host that such a listener matches.", "no listener matches the login host %s", l.GetHost())
	}
	if !isHeaderValue(l.GetClient()) {
		r.report(codeBadValue, path+".client", "Use the client ID exactly as the provider shows it.", "%s is not a valid client ID", quote(l.GetClient()))
	}
	if l.GetCredential() != "" {
		r.checkCredentialName(path+".credential", l.GetCredential())
	}
	r.checkScopes(path+".scopes", l.GetScopes())
	limit, recheck := l.GetMaxUnchecked().AsDuration(), cmp.Or(l.GetRecheck().AsDuration(), DefaultLoginRecheck)
	if limit != 0 && limit < 2*recheck && !r.document.hasProblemNear(path+".maxUnchecked") && !r.document.hasProblemNear(path+".recheck") {
		r.report(codeLoginLimit, path+".maxUnchecked", "", "maxUnchecked is %s, which is less than twice the recheck interval of %s",
			FormatDuration(limit), FormatDuration(recheck))
	}
}

// checkIngress checks a gateway's listeners, ACME server and login against other documents.
func (c *setChecker) checkIngress(d *Document, g *ztv1.EdgeGateway) {
	for i, l := range g.GetListeners() {
		path := itemPath(listenersPath, i)
		used := c.findCredential(d, path+".certificate", l.GetCertificate(), CredentialCertificate)
		if used != nil && !d.hasProblemNear(path+".host") && !CertificateFits(used.GetHosts(), l.GetHost()) {
			c.report(d, codeCredentialHost, path+".certificate", "Add the host to the Credential's hosts, or use another certificate. A wildcard matches only one label.",
				"credential %s/%s does not list the host %s", d.Ref().Namespace, l.GetCertificate(), quote(l.GetHost()))
		}
	}
	c.checkAddress(d, "spec.acme.directory", g.GetAcme().GetDirectory())
	login := g.GetLogin()
	if login == nil {
		return
	}
	c.findCredential(d, "spec.login.credential", login.GetCredential(), CredentialLoginClient)
	if p := c.findProvider(d, "spec.login.provider", login.GetProvider()); p != nil && !p.hasProblemNear("spec.issuer") {
		if _, err := parseURL(p.GetIdentityProvider().GetIssuer()); err != nil {
			c.report(d, codeLoginProvider, "spec.login.provider", "", "provider %s cannot be used for a login, because its issuer is not a URL", login.GetProvider())
		}
	}
}

// hasReservedHost reports whether a URL's host is known to be a reserved address.
func hasReservedHost(address string) bool {
	u, err := url.Parse(address)
	if err != nil {
		return false
	}
	addr, err := netip.ParseAddr(u.Hostname())
	return isLocalName(u.Hostname()) || err == nil && Reserved(addr)
}
