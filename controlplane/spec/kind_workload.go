package spec

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/identity/names"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	// DefaultIdleTimeout is the default idleTimeout of a Port or an External. The timeout can be long because
	// it is not needed to detect dead peers. Pings and TCP keepalives detect them much sooner.
	DefaultIdleTimeout = 24 * time.Hour
	// DefaultTCPIdleTimeout is the default idleTimeout of a TCP port. It is a full week because pooled
	// database connections can be idle for a whole weekend.
	DefaultTCPIdleTimeout = 7 * 24 * time.Hour
	// DefaultAuthorizerTimeout is the default value of ExternalAuthorizer.timeout.
	DefaultAuthorizerTimeout = 200 * time.Millisecond
)

// workloadKind implements kindRules for Workload documents.
type workloadKind struct{}

func (workloadKind) validate(r *documentChecker, d *Document) { r.checkWorkload(d.GetWorkload()) }

func (workloadKind) index(c *setChecker, d *Document) {
	c.workloads[d.Ref()] = d
	c.namespaces[d.Ref().Namespace] = true
	c.addHosts(d)
	c.addMachines(d)
	c.addEntry(d)
}

func (workloadKind) check(c *setChecker, d *Document) { c.checkWorkload(d, d.GetWorkload()) }

func (workloadKind) mentions(m *mentions, d *Document) {
	m.add(MentionName, d.Ref().String())
	for _, c := range d.GetWorkload().GetTcpCalls() {
		m.name(c.GetService())
	}
	m.hosts(d.GetWorkload().GetAliases())
	for _, accepted := range machinesOf(d) {
		for _, key := range accepted.takes {
			m.add(MentionMachines, key)
		}
	}
	if e := entryName(d); e != "" {
		m.add(MentionEntry, e)
	}
}

func (workloadKind) dependents(k Key, before, after *Document) ([]Mention, []Key) {
	// The validity of other documents depends only on whether the workload exists, on its ports and on
	// oauth2ProxyHeaders. An edit that leaves those unchanged therefore has no dependents to check.
	samePort := func(a, b *ztv1.Port) bool { return proto.Equal(a, b) }
	if before != nil && after != nil && slices.EqualFunc(before.GetWorkload().GetServes(), after.GetWorkload().GetServes(), samePort) &&
		before.GetWorkload().GetOauth2ProxyHeaders() == after.GetWorkload().GetOauth2ProxyHeaders() {
		return nil, nil
	}
	return []Mention{{MentionName, Ref{k.Namespace, k.Name}.String()}, {MentionNamespace, k.Namespace}, {MentionAll, ""}}, nil
}

func (workloadKind) canonicalize(d *ztv1.Document) {
	slices.SortFunc(d.GetWorkload().GetTcpCalls(), func(a, b *ztv1.TCPCall) int {
		return cmp.Or(cmp.Compare(a.GetLocalPort(), b.GetLocalPort()), cmp.Compare(a.GetService(), b.GetService()))
	})
}

func (workloadKind) summary(d *Document, _ time.Time) string {
	var ports []string
	for _, p := range d.GetWorkload().GetServes() {
		ports = append(ports, fmt.Sprintf("%s %d/%s", p.GetName(), p.GetPort(), p.GetProtocol()))
	}
	for _, c := range d.GetWorkload().GetTcpCalls() {
		ports = append(ports, fmt.Sprintf("calls %s at %d", c.GetService(), c.GetLocalPort()))
	}
	return shortList(append(ports, accessLogWords(d.GetWorkload().GetAccessLog())...))
}

func (workloadKind) trustChanges(before, after *Document) []string {
	return changedFields(before.GetWorkload(), after.GetWorkload(), "acceptAddresses", "acceptExternal", "addresses", "attest", "dnsServers", "instanceCA", "otherUDP", "terminateTLS", "udpDestinations")
}

func (r *documentChecker) checkWorkload(w *ztv1.Workload) {
	r.checkAcceptExternal(w.GetAcceptExternal())
	r.checkAcceptAddresses(w.GetAcceptAddresses())
	r.checkHostAddresses("spec.addresses", w.GetAddresses())
	names, numbers, targets := map[string]int{}, map[uint32]int{}, map[uint32]string{}
	for i, p := range w.GetServes() {
		path := itemPath("spec.serves", i)
		if first, twice := names[p.GetName()]; twice && p.GetName() != "" {
			r.report(codePortNameTwice, path+".name", "", "port name %s is already used by entry %d of \"serves\"", quote(p.GetName()), first+1)
		} else {
			names[p.GetName()] = i
		}
		if first, twice := numbers[p.GetPort()]; twice && p.GetPort() != 0 {
			r.report(codePortNumberTwice, path+".port", "", "port number %d is already used by entry %d of \"serves\"", p.GetPort(), first+1)
		} else {
			numbers[p.GetPort()] = i
		}
		if p.GetPort() == EgressPort {
			r.report(codeReservedPort, path+".port", "", "port %d is reserved for the proxy", EgressPort)
		}
		target, at := p.GetPort(), path+".port"
		r.checkPortOptions(path, p)
		if p.GetTarget() != "" {
			at = path + ".target"
			addr, ok := loopback(p.GetTarget())
			if !ok {
				r.report(codeTarget, at, "", "target %s is not a loopback address and port", quote(p.GetTarget()))
				continue
			}
			target = uint32(addr.Port())
			if target == EgressPort {
				r.report(codeReservedPort, at, "", "target port %d is reserved for the proxy", EgressPort)
			}
		}
		targets[target] = at
	}
	r.checkTCPCalls(w, targets)
	r.checkSPIREEvidence(w.GetAttest().GetSpire())
	r.checkCIDRs("spec.addressCIDRs", w.GetAddressCidrs())
	r.checkAliases(w.GetAliases())
	r.checkOAuth2Proxy(w)
	if len(w.GetAliases()) > 0 && len(w.GetServes()) == 0 {
		r.report(codeNoUse, "spec.aliases", "", "aliases have no effect, because the workload serves no ports")
	}
	if w.GetOtherDestinations() != "" && w.GetIntercept() != "all" {
		r.report(codeNoUse, "spec.otherDestinations", "Set \"intercept: all\", or remove otherDestinations.", "otherDestinations has no effect without \"intercept: all\"")
	}
	r.checkDNSServers(w)
	r.checkUDP(w)
	r.checkTLSTermination(w)
	if a := w.GetExternalAuthorizer(); a != nil {
		r.checkAuthorizer(w, a)
	}
	r.checkAttest("spec.attest", w.GetAttest())
	r.checkInPods(w)
}

// checkTCPCalls validates a workload's tcpCalls. Among other rules, a call's local port must not be a port on
// which the application listens. The given map lists the application's ports, each with the path of the field
// that declares it.
func (r *documentChecker) checkTCPCalls(w *ztv1.Workload, targets map[uint32]string) {
	locals := map[uint32]int{}
	for i, c := range w.GetTcpCalls() {
		path := itemPath("spec.tcpCalls", i)
		if _, _, err := ParseServicePort(c.GetService(), r.namespace); err != nil {
			r.report(codeReference, path+".service", "", "%v", err)
		}
		local := c.GetLocalPort()
		if first, twice := locals[local]; twice && local != 0 {
			r.report(codeLocalPortTwice, path+".localPort", "", "local port %d is already used by entry %d of \"tcpCalls\"", local, first+1)
		} else {
			locals[local] = i
		}
		if local == EgressPort {
			r.report(codeReservedPort, path+".localPort", "", "port %d is reserved for the proxy", EgressPort)
		}
		if at, clash := targets[local]; clash && local != 0 {
			r.report(codeTargetLoop, path+".localPort", "", "local port %d is also the application port that %s forwards to", local, at)
		}
	}
}

// checkPortOptions checks that the port's protocol supports each option that is set.
func (r *documentChecker) checkPortOptions(path string, p *ztv1.Port) {
	protocol := p.GetProtocol()
	unfit := func(field string) {
		r.report(codePortOption, path+"."+field, "", "%s is not allowed for protocol %s", field, quote(protocol))
	}
	if p.GetHealthPath() != "" && protocol != "http" && protocol != "http2" {
		unfit("healthPath")
	} else if p.GetHealthPath() != "" && !isVisiblePath(p.GetHealthPath()) {
		r.report(codeHealthPath, path+".healthPath", "", "%s is not a valid path", quote(p.GetHealthPath()))
	}
	r.checkUpgrades(path+".upgrades", p.GetUpgrades())
	if len(p.GetUpgrades()) > 0 && protocol != "http" {
		unfit("upgrades")
	}
	if p.GetServerFirst() && protocol != "tcp" {
		unfit("serverFirst")
	}
	if p.GetTimeout() != nil && protocol == "tcp" {
		unfit("timeout")
	}
	if p.GetAllowEncodedPaths() && protocol != "http" && protocol != "http2" {
		unfit("allowEncodedPaths")
	}
	if p.GetEncodedSlashes() != "" && protocol == "tcp" {
		unfit("encodedSlashes")
	}
	if p.GetPerConnection() && protocol == "tcp" {
		unfit("perConnection")
	}
	if p.GetContinuous() && protocol == "tcp" {
		unfit("continuous")
	}
	if p.GetAuthorizeOnce() && protocol == "tcp" {
		unfit("authorizeOnce")
	} else if p.GetAuthorizeOnce() && p.GetContinuous() {
		r.report(codePortOption, path+".authorizeOnce", "", "authorizeOnce contradicts continuous")
	}
	if len(p.GetHosts()) > 0 && protocol == "tcp" {
		unfit("hosts")
	} else {
		r.checkPortHosts(path+".hosts", p.GetHosts())
	}
	r.checkPortGRPC(path+".grpc", p)
	r.checkAffinity(path+".affinity", p)
}

// checkPortGRPC checks that a port can serve gRPC in addition to HTTP/1.1.
func (r *documentChecker) checkPortGRPC(path string, p *ztv1.Port) {
	switch {
	case !p.GetGrpc():
	case p.GetProtocol() != "http":
		r.report(codePortOption, path, "Remove grpc. Only an http port needs the field to carry gRPC calls.", "grpc is not allowed for protocol %s", quote(p.GetProtocol()))
	case p.GetPerConnection():
		r.report(codePortOption, path, "Remove one of the fields, or serve gRPC on another port.", "grpc cannot be combined with perConnection, because proxies call such a port over HTTP/1.1")
	}
}

// isVisiblePath reports whether s is valid as the path and query of an HTTP request line.
func isVisiblePath(s string) bool {
	return strings.HasPrefix(s, "/") && strings.IndexFunc(s, func(c rune) bool { return c <= ' ' || c > '~' || c == '#' }) < 0
}

func (r *documentChecker) checkAuthorizer(w *ztv1.Workload, a *ztv1.ExternalAuthorizer) {
	const path = "spec.externalAuthorizer"
	if !slices.ContainsFunc(w.GetServes(), func(p *ztv1.Port) bool { return p.GetProtocol() != "tcp" }) {
		r.report(codeAuthorizer, path, "", "externalAuthorizer requires an HTTP or gRPC port, but the workload serves none")
	}
	addr, ok := loopback(a.GetTarget())
	switch {
	case !ok:
		r.report(codeTarget, path+".target", "", "target %s is not a loopback address and port", quote(a.GetTarget()))
	case addr.Port() == EgressPort:
		r.report(codeReservedPort, path+".target", "", "target port %d is reserved for the proxy", EgressPort)
	case slices.ContainsFunc(w.GetTcpCalls(), func(c *ztv1.TCPCall) bool { return c.GetLocalPort() == uint32(addr.Port()) }):
		r.report(codeTargetLoop, path+".target", "", "target port %d is also the localPort of a tcpCalls entry", addr.Port())
	}
	for i, h := range a.GetHeaders() {
		if why := headerProblem(h, true); why != "" {
			r.report(codeHeader, itemPath(path+".headers", i), "", "%s %s", quote(h), why)
		}
	}
}

// loopback parses a loopback address and port in canonical form.
func loopback(s string) (addr netip.AddrPort, ok bool) {
	addr, err := netip.ParseAddrPort(s)
	ip := addr.Addr()
	return addr, err == nil && ip.IsLoopback() && !ip.Is4In6() && ip.Zone() == "" && addr.Port() != 0 && addr.String() == s
}

func (c *setChecker) checkWorkload(d *Document, w *ztv1.Workload) {
	c.checkAttest(d, "spec.attest", w.GetAttest())
	c.checkWorkloadSPIRE(d, w)
	c.checkPods(d)
	c.checkNotVirtual(d)
	for i, call := range w.GetTcpCalls() {
		c.checkTCPCall(d, itemPath("spec.tcpCalls", i)+".service", call.GetService())
	}
	for i, h := range w.GetExternalAuthorizer().GetHeaders() {
		if p := c.forwarded[h]; p != nil {
			c.report(d, codeForwardedHeader, itemPath("spec.externalAuthorizer.headers", i), "", "header %s is reserved for a verified claim that %s forwards", quote(h), p.Key())
		}
	}
}

func (c *setChecker) checkTCPCall(d *Document, path, s string) {
	ref, name, err := ParseServicePort(s, d.Ref().Namespace)
	if err != nil {
		return
	}
	called, known := c.findService(d, path, ref)
	if !known {
		return
	}
	if called.external {
		c.checkLocalPortCall(d, path, ref)
	}
	if name != "" {
		switch p := called.port(name); {
		case p == nil:
			c.report(d, codeNoPort, path, portHint(name, called.ports), "service %s has no port %s", ref, quote(name))
		case p.GetProtocol() != "tcp":
			c.report(d, codeCallNotTCP, path, "", "port %s of %s has the protocol %s, which does not support this type of call", name, ref, p.GetProtocol())
		}
		return
	}
	tcp := slices.DeleteFunc(slices.Clone(called.ports), func(p *ztv1.Port) bool { return p.GetProtocol() != "tcp" })
	switch {
	case len(tcp) == 0:
		c.report(d, codeCallNotTCP, path, "", "service %s has no TCP port", ref)
	case len(tcp) > 1:
		c.report(d, codeCallPortRequired, path, "", "a port must be specified, because service %s has several TCP ports: %s", ref, strings.Join(portNames(tcp), ", "))
	}
}

// checkPortHosts validates the hosts field of an HTTP port.
func (r *documentChecker) checkPortHosts(path string, hosts []string) {
	for i, h := range hosts {
		if hint, valid := checkHostPattern(h); !valid {
			r.report(codePortHost, itemPath(path, i), hint, "%s is not a valid entry in hosts", quote(h))
		}
	}
}

// checkHostPattern reports whether h is a valid entry in a port's hosts. For common mistakes, it also returns
// a hint.
func checkHostPattern(h string) (hint string, valid bool) {
	if a, err := netip.ParseAddr(strings.Trim(h, "[]")); err == nil {
		want := a.WithZone("").String()
		if a.Is6() {
			want = "[" + want + "]"
		}
		return "Write the address as " + quote(want) + ".", h == want
	}
	bare, _, _ := strings.Cut(strings.ToLower(h[strings.LastIndex(h, "/")+1:]), ":")
	bare = strings.TrimSuffix(bare, ".")
	_, err := netip.ParsePrefix(h)
	switch {
	case h == "*":
		return `To accept any Host header, remove the hosts field and set "routing: address" in the Mesh.`, false
	case err == nil:
		return "List the addresses one by one, or use " + quote(names.AnyAddress) + " to accept every IP address.", false
	case bare != h && names.HostPattern(bare):
		return "Use " + quote(bare) + ". An entry matches in any letter case and with any port.", false
	}
	return "", names.HostPattern(h) && !names.IPv6Host(h)
}

// unstableHeaders lists the headers that cannot identify a session, because proxies replace or remove them.
var unstableHeaders = []string{
	"connection", "content-length", "host", "keep-alive", "te", "transfer-encoding", "upgrade", "x-forwarded-client-cert", "x-request-id",
}

// checkAffinity validates the affinity field of a port.
func (r *documentChecker) checkAffinity(path string, p *ztv1.Port) {
	a := p.GetAffinity()
	if a == nil {
		return
	}
	cookie, header := a.GetCookie(), strings.ToLower(a.GetHeader())
	r.requireOne(codeAffinity, path, false, field{"cookie", cookie != ""}, field{"header", header != ""}, field{"caller", a.GetCaller()})
	if a.GetOpaque() && cookie == "" {
		r.report(codeAffinity, path+".opaque", "Remove opaque. Only affinity by cookie reveals an address.", "opaque requires cookie")
	}
	const useCaller = `Use "affinity: {caller: true}" instead.`
	switch {
	case cookie == "" && header == "":
	case p.GetProtocol() == "tcp":
		r.report(codeAffinity, path, useCaller, "a TCP port supports only affinity by caller, because its connections have no cookies or headers")
	case p.GetPerConnection():
		r.report(codeAffinity, path, useCaller, "affinity by cookie or header cannot be combined with perConnection, because the caller's proxy chooses an instance before it reads a request")
	case cookie != "" && !names.Token(cookie):
		r.report(codeAffinity, path+".cookie", "Use only the cookie's name, such as JSESSIONID.", "%s is not a valid cookie name", quote(cookie))
	case header != "" && !names.Token(header):
		r.report(codeAffinity, path+".header", "Use only the header's name, such as x-session-id.", "%s is not a valid header name", quote(a.GetHeader()))
	case slices.Contains(unstableHeaders, header) || strings.HasPrefix(header, "x-envoy-") || strings.HasPrefix(header, "x-ztmesh-"):
		r.report(codeAffinity, path+".header", "Use a header that the application sets, such as x-session-id.", "header %s cannot identify a session, because it is reserved for proxies and protocols", quote(header))
	}
}

// checkDNSServers validates a workload's dnsServers field.
func (r *documentChecker) checkDNSServers(w *ztv1.Workload) {
	const path = "spec.dnsServers"
	for i, s := range w.GetDnsServers() {
		switch a, err := netip.ParseAddr(s); {
		case err != nil || a.Zone() != "" || a.IsUnspecified() || a.IsMulticast():
			r.report(codeDNSServer, itemPath(path, i), "", "%s is not the IP address of a server", quote(s))
		case a.Unmap().String() != s:
			r.report(codeDNSServer, itemPath(path, i), "", "%s is not in canonical form; use %s", quote(s), a.Unmap())
		}
	}
	if len(w.GetDnsServers()) > 0 && w.GetOtherDestinations() != "refuse" {
		r.report(codeNoUse, path, `Set "otherDestinations: refuse", or remove dnsServers.`, "dnsServers has no effect, because the workload may query any DNS server")
	}
}

// sessionConflict returns the name of a field that makes two ports handle calls differently, or "" if there
// is none. Callers balance across all workloads of a Service, so these fields must agree.
func sessionConflict(p, o *ztv1.Port) string {
	a, b := p.GetAffinity(), o.GetAffinity()
	switch {
	case p.GetPerConnection() != o.GetPerConnection():
		return "perConnection"
	case p.GetGrpc() != o.GetGrpc():
		return "grpc"
	case a.GetCookie() != b.GetCookie() || !strings.EqualFold(a.GetHeader(), b.GetHeader()) || a.GetCaller() != b.GetCaller() || a.GetOpaque() != b.GetOpaque():
		return "affinity"
	}
	return ""
}

// checkUDP validates a workload's otherUDP and udpDestinations fields.
func (r *documentChecker) checkUDP(w *ztv1.Workload) {
	const path = "spec.udpDestinations"
	for i, s := range w.GetUdpDestinations() {
		if _, _, ok := names.RangeAndPort(s); !ok {
			r.report(codeUDPDestination, itemPath(path, i), "", "%s is not an IP address or a CIDR range that is followed by a port", quote(s))
		}
	}
	refuses, lists := w.GetOtherDestinations() == "refuse", len(w.GetUdpDestinations()) > 0
	if w.GetOtherUdp() != "" && !refuses {
		r.report(codeNoUse, "spec.otherUDP", `Set "otherDestinations: refuse", or remove otherUDP.`, `otherUDP has no effect without "otherDestinations: refuse"`)
	}
	switch {
	case lists && !refuses:
		r.report(codeNoUse, path, `Set "otherDestinations: refuse", or remove udpDestinations.`, `udpDestinations has no effect without "otherDestinations: refuse"`)
	case lists && w.GetOtherUdp() == "pass":
		r.report(codeNoUse, path, `Set "otherUDP: refuse", or remove udpDestinations.`, "udpDestinations has no effect, because the workload may send UDP packets to any destination")
	}
}

// checkAcceptExternal checks the form of the acceptExternal field of a Workload or the Mesh. The services do
// not have to exist, because deleting a service must not invalidate the documents of another namespace.
func (r *documentChecker) checkAcceptExternal(services []string) {
	for i, s := range services {
		if ns, name, _ := strings.Cut(s, "/"); !isLabel(ns) || name != "*" && !isLabel(name) {
			r.report(codeReference, itemPath("spec.acceptExternal", i), "Use the form namespace/name or namespace/*.", "%s does not name an external service", quote(s))
		}
	}
}

// checkTLSTermination checks the fields instanceCA and terminateTLS. As in acceptExternal, the services do not have to
// exist.
func (r *documentChecker) checkTLSTermination(w *ztv1.Workload) {
	if roots := w.GetInstanceCa().GetAdditionalRoots(); roots != "" {
		r.checkCA("spec.instanceCA.additionalRoots", roots)
	}
	for i, s := range w.GetTerminateTls() {
		if _, err := ParseRef(s, r.namespace); err != nil {
			r.report(codeReference, itemPath("spec.terminateTLS", i), "List each external service as name or namespace/name.", "%v", err)
		}
	}
	if len(w.GetTerminateTls()) > 0 && w.GetInstanceCa() == nil {
		r.report(codeNoUse, "spec.terminateTLS", `Apply "instanceCA: {}" first, restart the applications so that they trust the CA, and then add terminateTLS.`,
			"terminateTLS requires instanceCA")
	}
}

func (r *documentChecker) checkAttest(path string, a *ztv1.Attest) {
	for i, c := range a.GetX509() {
		at := itemPath(path+".x509", i)
		r.checkCA(at+".ca", c.GetCa())
		r.rejectEmpty(at+".names", c.GetNames())
	}
	for i, t := range a.GetTokens() {
		at := itemPath(path+".tokens", i) + ".users"
		r.checkUsers(at, t.GetUsers())
		if len(t.GetUsers().GetSubjects())+len(t.GetUsers().GetClaims()) == 0 {
			r.report(codeOpenProvider, at, "", "the users field must set subjects or claims; otherwise, it matches every user of the provider")
		}
	}
	for i, e := range a.GetAws() {
		at := itemPath(path+".aws", i)
		r.rejectEmpty(at+".regions", e.GetRegions())
		if e.GetCertificates() != "" {
			if err := certificatesProblem(e.GetCertificates(), false); err != nil {
				r.report(codeCA, at+".certificates", "Provide only PEM-encoded certificates.", "%v", err)
			}
		}
	}
	if a.GetNoJoinTokens() && len(a.GetX509())+len(a.GetTokens())+len(a.GetAws()) == 0 && a.GetSpire() == nil && a.GetKubernetes() == nil {
		r.report(codeNoAttestation, path+".noJoinTokens", "", "noJoinTokens is set, but the workload has no other attestation method")
	}
}

// checkAttest checks the providers and claims in attest.tokens. It also reports each entry that would accept
// a JWT that anyone can obtain.
func (c *setChecker) checkAttest(d *Document, at string, a *ztv1.Attest) {
	for i, t := range a.GetTokens() {
		path := itemPath(at+".tokens", i)
		c.checkUsers(d, path+".users", t.GetUsers())
		c.checkPublicIssuer(d, path+".users", t.GetUsers())
		p := c.providers[t.GetUsers().GetProvider()]
		if name := t.GetInstanceClaim(); name != "" && name != "sub" && p != nil && !p.hasProblemNear("spec.claims") {
			c.findClaim(d, path+".instanceClaim", p, name)
		}
	}
}

// publicIssuers lists the JWT issuers from which anyone can obtain a token. It maps each issuer to the claims
// that tie a token to a single customer's account.
//
// The azp and job_workflow_ref claims are deliberately not listed, because outsiders can obtain tokens with
// the same values as the customer. The azp claim names an OAuth client, and anyone can log in to a public
// client. The job_workflow_ref claim names a workflow, and anyone can call a public workflow.
var publicIssuers = map[string][]string{
	"accounts.google.com": { // Google's tokens may omit https:// from the issuer
		"email", "hd", "google.compute_engine.instance_id", "google.compute_engine.project_id", "google.compute_engine.project_number",
	},
	"token.actions.githubusercontent.com": {
		"enterprise", "enterprise_id", "repository", "repository_id", "repository_owner", "repository_owner_id", "workflow_ref",
	},
	"gitlab.com": {"namespace_id", "namespace_path", "project_id", "project_path", "user_email", "user_id", "user_login"},
}

// checkPublicIssuer reports a users selector that any customer of a public provider could match.
func (c *setChecker) checkPublicIssuer(d *Document, path string, u *ztv1.Users) {
	provider := c.providers[u.GetProvider()]
	if provider == nil {
		return
	}
	p := provider.GetIdentityProvider()
	binding, public := publicIssuers[strings.TrimPrefix(p.GetIssuer(), "https://")]
	if !public || len(u.GetSubjects()) > 0 || slices.ContainsFunc(p.GetClaims(), func(claim *ztv1.Claim) bool {
		return u.GetClaims()[claim.GetName()] != nil && slices.Contains(binding, strings.Join(ClaimPath(claim), "."))
	}) {
		return
	}
	c.report(d, codeOpenProvider, path, "Add subjects, or require one of these claims: "+strings.Join(binding, ", ")+".",
		"%s issues tokens to anyone, and the listed claims do not restrict the tokens to your own account", p.GetIssuer())
}

// The machines type describes a set of machines that may enroll as a workload for one Unix user. It is used
// to detect two workloads that accept the same machine. The "takes" list holds keys that identify this set,
// and the "excludes" list holds the keys of the sets that would overlap it. Two workloads therefore conflict
// if one takes a key that the other excludes.
type machines struct{ takes, excludes []string }

// machinesOf returns the sets of machines that may enroll as workload d. The sets are used to detect two
// workloads that accept the same machine. Some overlaps go undetected, because attestation rules that test
// different attributes cannot be compared. Even then, a machine enrolls as only one workload of a namespace.
//
// Each key includes the namespace, because a namespace could otherwise make another namespace's applies fail by
// naming its machines first. An overlap between namespaces is harmless, because an enrollment names its workload.
func machinesOf(d *Document) []machines {
	var out []machines
	scope := d.Ref().Namespace + "\n"
	if account, ok := d.ServiceAccount(); ok {
		key := []string{scope + "kubernetes\n" + account.String()}
		out = append(out, machines{key, key})
	}
	a := d.AsWorkload().GetAttest()
	name := func(parts ...string) string { return scope + strings.Join(append(parts, a.GetUser()), "\n") }
	same := func(parts ...string) {
		key := []string{name(parts...)}
		out = append(out, machines{key, key})
	}
	for _, e := range a.GetX509() {
		for _, pattern := range e.GetNames() {
			same("x509", pattern)
		}
	}
	for _, t := range a.GetTokens() {
		u := t.GetUsers()
		conditions := map[string][]string{}
		for claim, values := range u.GetClaims() {
			conditions["claims "+claim] = values.GetValues()
		}
		for field, values := range map[string][]string{"subjects": u.GetSubjects(), "acr": u.GetAcr(), "amr": u.GetAmr()} {
			if len(values) > 0 {
				conditions[field] = values
			}
		}
		all := []string{"token", u.GetProvider()}
		for _, condition := range sortedKeys(conditions) {
			values := slices.Sorted(slices.Values(conditions[condition]))
			if len(conditions) == 1 {
				for _, v := range values {
					same("token", u.GetProvider(), condition, v)
				}
			}
			all = append(append(all, condition), values...)
		}
		if len(conditions) > 1 {
			same(all...)
		}
	}
	for _, e := range a.GetAws() {
		for _, account := range e.GetAccounts() {
			some, every := name("aws", account, "some"), name("aws", account, "every")
			m := machines{[]string{some, every}, []string{some}}
			if len(e.GetRegions()) > 0 {
				m = machines{[]string{some}, []string{every}}
			}
			for _, region := range e.GetRegions() {
				key := name("aws", account, "in "+region)
				m.takes, m.excludes = append(m.takes, key), append(m.excludes, key)
			}
			out = append(out, m)
		}
	}
	return out
}

// addMachines indexes the machines that a workload accepts. It reports a conflict if another workload in its
// namespace accepts the same machines for the same Unix user.
func (c *setChecker) addMachines(d *Document) {
	for _, m := range machinesOf(d) {
		for _, key := range m.excludes {
			if other := c.machines[key]; other != nil && other != d {
				change, keep := c.resolveClash(d, other)
				c.add(change, change.newProblem(codeSameMachines, "spec.attest", "", "the attest settings of %s already match the same machines and the same Unix user", keep.Key()))
				return
			}
		}
		for _, key := range m.takes {
			if c.machines[key] == nil {
				c.machines[key] = d
			}
		}
	}
}

// checkOAuth2Proxy requires a workload to choose whose users its headers of oauth2-proxy name. A default would depend on
// the Grants, so a new Grant could take the headers from the current users, or hand their accounts to another provider.
func (r *documentChecker) checkOAuth2Proxy(w *ztv1.Workload) {
	switch headers, provider := w.GetOauth2ProxyHeaders(), w.GetOauth2ProxyProvider(); {
	case headers != "" && provider == "":
		r.report(codeMissing, "spec.oauth2ProxyHeaders", "Set oauth2ProxyProvider to the name of the IdentityProvider that has the application's users.",
			"oauth2ProxyHeaders needs oauth2ProxyProvider, because the users of two providers can have the same names")
	case headers == "" && provider != "":
		r.report(codeMissing, "spec.oauth2ProxyProvider", "Set oauth2ProxyHeaders to x-forwarded or x-auth-request, or remove the field.",
			"oauth2ProxyProvider has no effect without oauth2ProxyHeaders")
	case provider != "":
		r.checkLabel("spec.oauth2ProxyProvider", provider)
	}
}
