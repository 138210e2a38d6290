package why

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/internal/reported"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// entersMesh reports whether the call arrives through an EdgeGateway. If a non-mesh caller dials a gateway's host, entersMesh
// makes that gateway the caller.
func (w *trace) entersMesh() bool {
	if all := w.Index.GatewaysFor(w.target.host); w.nonMesh.IsValid() && len(all) == 1 && w.target.service == "" && w.target.method != "TCP" && !w.bypasses(all[0]) {
		w.caller, w.nonMesh = all[0], netip.Addr{}
	}
	return w.Index.IsGateway(w.caller)
}

// bypasses reports whether a non-mesh caller dials another workload's address or Kubernetes Service, which a gateway matches only
// because it listens for every host.
func (w *trace) bypasses(gateway spec.Ref) bool {
	g, _ := w.Index.Gateway(gateway)
	for _, plain := range []bool{false, true} {
		if l, listens := g.WithScheme(plain).Listener(w.target.host); listens && l.Host != hostpattern.Any {
			return false
		}
	}
	isGateway := func(i *Instance) bool { return i.workload() == gateway }
	dialed, isAddress := w.target.address()
	named, _ := w.kubernetesService(nil, w.target.host)
	for _, s := range w.Network.Services {
		if a := dialed.Addr().String(); s == named || isAddress && (s.Address == a || s.SecondAddress == a) {
			return !slices.ContainsFunc(w.podsOf(s), isGateway)
		}
	}
	if !isAddress {
		return false
	}
	there, _ := w.instancesAt(nil, dialed.Addr())
	sharesHost := slices.ContainsFunc(there, isGateway)
	return slices.ContainsFunc(there, func(i *Instance) bool {
		return !sharesHost || w.portNumbered(i.workload(), uint32(dialed.Port())) != ""
	})
}

// followIngress checks each step from a client outside the mesh, through the calling gateway, to the application.
func (w *trace) followIngress() error {
	g, _ := w.Index.Gateway(w.caller)
	if !g.HasListeners() {
		w.add("listener", wrong, "add a listener to the gateway", "EdgeGateway %s has no listeners, so no request enters the mesh through it", w.caller)
		return nil
	}
	var paths []path
	var err error
	if w.target.service != "" || w.target.isMeshName() || w.target.method == "TCP" {
		paths, err = w.enterByName()
	} else {
		paths, err = w.enterByURL(g)
	}
	if err != nil {
		return err
	}
	w.checkLogin()
	w.callers = w.instancesOf(w.caller)
	w.checkProxies("gateway", w.caller, w.callers)
	w.listProxies("gateway", w.callers)
	blocked := w.hasProblem()
	branches := make([]branch, len(paths))
	for i, p := range paths {
		branches[i] = branch{p, w.callers}
	}
	return w.mergeAll(branches, func(one *trace) error {
		return one.followEntered(blocked)
	})
}

// enterByURL checks the listener, the certificate and the route of a public URL. It returns a path for each backend.
func (w *trace) enterByURL(g *policy.Gateway) (paths []path, err error) {
	public := policy.PublicRequest{
		Method: w.target.method, Host: w.target.host, Port: uint32(w.target.port), Path: "/" + strings.TrimPrefix(w.target.path, "/"),
		Plain: w.target.scheme == "http" || w.target.scheme == "ws",
	}
	v, err := w.Index.Visit(w.caller, public, w.clientTest(), w.Now)
	if err != nil {
		return nil, err
	}
	if v.Reason == policy.ReasonListener {
		w.addDenial("listener", v.Hints)
		return nil, nil
	}
	l, _ := g.WithScheme(v.PlainHTTP).Listener(public.Host)
	w.add("listener", ok, "", "the %s %s of %s accepts the host at port %d", spec.ListenerNoun(v.PlainHTTP), l.Host, w.caller, l.PublicPort)
	if w.plainHTTP = v.PlainHTTP; !v.PlainHTTP && w.Index.ServesHost(w.caller, public.Host) {
		w.checkCertificate(l, public.Host)
	}
	rule := ruleText(spec.KindEdgeRoute, v.Route, v.Rule, v.RuleName)
	for _, s := range v.Statuses {
		w.add("route", wrong, statusHint, "%s", statusText(rule, s.Percent, s.Status))
	}
	switch {
	case v.Location != "":
		w.add("route", note, "run the command again with that URL", "the gateway redirects the request to %s with status %d", v.Location, v.Status)
	case v.Reason == policy.ReasonGateway:
		w.add("route", ok, "", "the gateway responds to the request itself")
	case v.Rewritten != "":
		w.add("route", ok, "", "%s rewrites the path to %s", rule, v.Rewritten)
	case v.Backends == nil && v.Reason != policy.ReasonStatus:
		w.addDenial("route", v.Hints)
	}
	var backends []xds.Backend
	for _, b := range v.Backends { // all of them have a positive weight
		backends = append(backends, xds.Backend{Service: b.Service.String(), Port: b.Port, Weight: 1, Subset: b.Subset, Without: b.Without})
	}
	for i, b := range v.Backends {
		w.add("route", ok, "", "%s sends %.4g%% of these requests to %s%s:%s", rule, b.Percent, prefixed("the subset ", b.Subset, " of "), b.Service, b.Port)
		p := to(explicit, b.Service, b.Port)
		p.entered, p.backend = &b, backend{subset: b.Subset, without: b.Without, moved: w.isMoved(backends[i], backends)}
		p.cluster = backends[i].Cluster()
		paths = append(paths, p)
	}
	return paths, nil
}

// enterByName returns the path of a call that names a service instead of a public host, as a tunnel does.
func (w *trace) enterByName() ([]path, error) {
	p := w.findEntered()
	if p.service == (spec.Ref{}) {
		w.report(p.route)
		return nil, nil
	}
	t := w.clientTest()
	t.Request = w.testOf(p, nil).Request
	r, err := w.Index.RequestOf(w.Namespace, t, w.Now)
	if err != nil {
		return nil, err
	}
	p.entered = &policy.BackendVisit{Request: r}
	if p.entered.Decision, err = policy.Can(w.Index, w.Namespace, t, w.Now); err != nil {
		return nil, err
	}
	g, _ := w.Index.Gateway(w.caller)
	if r.TCP && !g.OffersTunnels() {
		w.add("route", wrong, "declare an EdgeGateway for the tunnels, and name it in a Grant's from.gateways",
			"%s comes from the Gateway API, so it cannot reach the TCP port %s:%s", w.caller, p.service, p.portName)
		return nil, nil
	}
	if r.TCP {
		w.add("route", ok, "", "clients open a tunnel with \"ztctl connect %s.%s%s\", which needs no route", p.service.Name, p.service.Namespace, spec.HostSuffix)
		if l, hasLogin := w.Index.Login(w.caller); hasLogin {
			listener, _ := g.Listener(l.Host)
			w.checkCertificate(listener, l.Host)
		}
	} else {
		w.checkRouted(p)
	}
	return []path{p}, nil
}

// findEntered returns the path to the service that a call names, either as in the spec or by its mesh name.
func (w *trace) findEntered() path {
	if w.target.service != "" {
		return w.findService()
	}
	labels := strings.Split(strings.TrimSuffix(w.target.host, spec.HostSuffix), ".")
	if !w.target.isMeshName() || len(labels) != 2 {
		return unknownName("describe the call as an https URL, or as \"TCP SERVICE.NAMESPACE.mesh:PORT\"", "%s is not the mesh name of a service", w.target.host)
	}
	service, named := spec.Ref{Namespace: labels[1], Name: labels[0]}, *w
	named.target.service = service.String() + prefixed(":", w.portNumbered(service, uint32(w.target.port)), "")
	if e, external := w.Index.External(service); external && e.HasPort(uint32(w.target.port)) {
		return named.findService()
	}
	if w.target.port != 0 && named.target.service == service.String() && w.Index.Resolve(service) != nil {
		return unknownName("run \"ztctl what-can "+w.caller.String()+"\" to list the ports", "%s has no port %d", service, w.target.port)
	}
	return named.findService()
}

// checkRouted checks that a route leads from the gateway to the HTTP port at the end of a path.
func (w *trace) checkRouted(p path) {
	var hosts []string
	for _, site := range w.Index.Inbound(w.caller).Ingress.Sites {
		for _, r := range site.Rules {
			if slices.ContainsFunc(r.Backends, func(b policy.RouteBackend) bool {
				return b.Port == p.portName && (b.Service == p.service || slices.Contains(w.Index.Resolve(b.Service), p.service))
			}) {
				hosts = append(hosts, site.Hosts[0].Address())
			}
		}
	}
	if hosts == nil {
		w.add("route", wrong, "add an EdgeRoute to namespace "+p.service.Namespace, "no EdgeRoute of %s leads to %s:%s", w.caller, p.service, p.portName)
		return
	}
	w.add("route", unknown, "describe the call by its public URL", "the host %s leads to %s:%s, but its rules and its certificate were not checked", hosts[0], p.service, p.portName)
}

// clientTest returns the call as a test with the gateway as its caller.
func (w *trace) clientTest() *ztv1.Test {
	t := w.testOf(path{}, nil)
	t.As = &ztv1.Subject{Gateway: w.caller.String(), User: t.As.GetUser()}
	return t
}

// addDenial reports a denial whose first hint is its cause.
func (w *trace) addDenial(part string, hints []string) {
	w.add(part, wrong, strings.Join(hints[1:], "; "), "%s", hints[0])
}

// checkCertificate checks that the gateway has a valid certificate for a host of a listener.
func (w *trace) checkCertificate(l policy.Listener, host string) {
	name := cmp.Or(l.Certificate.Name, host)
	if c, declared := w.Index.Credential(l.Certificate); declared && spec.CertificateFits(c.Hosts, l.Host) && !spec.CertificateCovers(c.Hosts, host) {
		w.add("certificate", wrong, "add the host to the certificate and to the Credential's hosts",
			"clients reject the certificate %s, because it does not cover %s", l.Certificate, host)
		return
	}
	if w.Credential != nil && l.Certificate != (spec.Ref{}) {
		if status := w.Credential(l.Certificate); slices.Contains(status.GetUnboundHosts(), l.Host) {
			w.add("certificate", wrong, status.Hint, "TLS handshakes for %s fail, because %s", host, status.Problem)
			return
		}
	}
	var all []*ztv1.GatewayCertificate
	if w.Certificates != nil {
		all = w.Certificates()
	}
	i := slices.IndexFunc(all, func(c *ztv1.GatewayCertificate) bool { return c.Gateway == w.caller.String() && c.Name == name })
	if i < 0 {
		w.add("certificate", unknown, "run \"ztctl status\" to list the certificates", "could not check the certificate for %s", host)
		return
	}
	switch c := all[i]; {
	case c.NotAfter == nil:
		w.add("certificate", wrong, c.Hint, "TLS handshakes fail, because the gateway has no certificate for %s%s", host, prefixed(": ", c.Problem, ""))
	case !c.NotAfter.AsTime().After(w.Now):
		w.add("certificate", wrong, c.Hint, "the certificate for %s expired at %s%s", host, c.NotAfter.AsTime().Format(time.RFC3339), prefixed(": ", c.Problem, ""))
	default:
		w.add("certificate", ok, "", "the certificate for %s is valid until %s", host, c.NotAfter.AsTime().Format(time.RFC3339))
	}
}

// checkLogin checks that people can log in at the gateway. A problem is only a note unless the call's user needs the login.
func (w *trace) checkLogin() {
	provider := w.Test.GetAs().GetUser().GetProvider()
	if w.plainHTTP {
		if provider != "" {
			w.add("login", note, "use an https URL", "the call has no user, because it uses plain HTTP")
		}
		return
	}
	l, hasLogin := w.Index.Login(w.caller)
	if !hasLogin || provider != "" && provider != l.Provider {
		if provider != "" {
			w.add("login", note, "", "%s has no login with provider %s, so the client must send a bearer token", w.caller, provider)
		}
		return
	}
	var status *ztv1.CredentialStatus
	if l.Credential != (spec.Ref{}) && w.Credential != nil {
		status = w.Credential(l.Credential)
	}
	switch {
	case l.Credential != (spec.Ref{}) && status == nil:
		w.add("login", unknown, "ask an editor of namespace "+w.caller.Namespace, "could not check the Credential %s", l.Credential)
	case status != nil && status.Version == 0:
		c := w.add("login", note, cmp.Or(status.Hint, fmt.Sprintf("set the client's secret with \"ztctl credential set %s\"", l.Credential)),
			"logins fail, because the Credential %s has no usable value%s", l.Credential, prefixed(": ", status.Problem, ""))
		w.needLogin = func() { c.State = wrong }
	default:
		address := l.Host
		gateway, _ := w.Index.Gateway(w.caller)
		if listener, _ := gateway.Listener(l.Host); listener.PublicPort != 443 {
			address = fmt.Sprintf("%s:%d", l.Host, listener.PublicPort)
		}
		c := w.add("login", ok, "", "people log in with provider %s, which must have the redirect address https://%s/.ztmesh/callback", l.Provider, address)
		checked := w.ProviderProblem == nil // a route can have many backends
		w.needLogin = func() {
			if !checked {
				checked = true
				w.checkProvider(c, l.Provider)
			}
		}
	}
	if provider != "" && w.needLogin != nil {
		w.needLogin()
	}
}

// checkProvider turns the login's check into a problem if the servers cannot use the identity provider.
func (w *trace) checkProvider(c *ztv1.WayCheck, provider string) {
	problem, reserved := w.ProviderProblem(w.caller)
	if problem == "" {
		return
	}
	c.State, c.Message = wrong, fmt.Sprintf("logins fail, because the servers cannot use provider %s: %s", provider, problem)
	c.Hint = "check the issuer and jwks.ca of the IdentityProvider, and that the servers can reach the provider"
	if reserved {
		c.Hint = fmt.Sprintf("add an Exception to namespace %[1]s with \"finding: reserved-address\", \"subject: %[1]s/%[2]s\", "+
			"and the provider's address in peers", spec.MeshNamespace, provider)
	}
}

// followEntered checks the steps after the gateway. The blocked parameter is true if an earlier step has a problem.
func (w *trace) followEntered(blocked bool) error {
	if w.findExternal(); w.external != nil {
		if err := w.compileCaller(); err != nil {
			return err
		}
	}
	w.findCallees()
	w.checkEnteredPolicy()
	if w.allowed {
		w.readProxies()
		w.checkTarget()
	}
	w.checkClocks()
	w.checkRules()
	w.checkCallees()
	if w.allowed && !blocked && !w.hasProblem() {
		w.checkDelivery()
	}
	w.checkFailedCalls()
	for _, c := range w.callees {
		w.listProxies("callee", c.instances)
	}
	return nil
}

// findExternal sets w.external if the call goes to an external service.
func (w *trace) findExternal() {
	if w.external, _ = w.Index.External(w.service); w.external != nil && w.Index.IsGateway(w.caller) {
		direct := *w.external
		direct.Via = spec.Ref{} // the calling gateway connects to the service itself
		w.external = &direct
	}
}

// checkTarget checks what a gateway needs to connect its clients to an external service.
func (w *trace) checkTarget() {
	if w.external == nil {
		return
	}
	w.checkEach("gateway", w.caller, w.callers, func(i *Instance) fault {
		if i.Connected && !ReachesTargets(i.Proxy) {
			return faultf(codeExternalUnreachable, "run the gateway's proxy with the current version of ztagent",
				"denies all access to external services, because it has no agent or an old agent")
		}
		return fault{}
	}, func(int) {})
	if w.checkResolved() {
		w.showLookups()
	}
	w.checkCredential()
}

var reachesTargets = reported.Named("reaches_targets")

// ReachesTargets reports whether a gateway's instance can connect its clients to external services.
func ReachesTargets(p *ztv1.Proxy) bool { return reachesTargets.In(p) }

// checkEnteredPolicy reports the callee's decision about a call through a gateway.
func (w *trace) checkEnteredPolicy() {
	d, r := w.entered.Decision, w.entered.Request
	granted := w.mayCall(w.service)
	switch hint := strings.Join(d.Hints, "; "); {
	case d.Allowed:
		w.allowed = true
		w.add("policy", ok, "", "%s allows the call by %s", w.service, strings.Replace(d.Reason, ":", " ", 1))
	case d.Reason != policy.ReasonDefault:
		w.add("policy", wrong, hint, "%s denies the call (%s)", w.service, d.Reason)
	case d.Undecided:
		w.addUndecided(hint)
	case w.Test.GetSource() == "" && w.allowsSomeClient():
		w.allowed = true
		w.add("policy", unknown, "pass --source ADDRESS to check a client", "%s allows the call only from some client addresses", w.service)
	case r.Token.State == policy.TokenNone && !r.PlainHTTP && w.grantsNeedUser():
		if w.allowed = true; w.needLogin != nil {
			w.needLogin()
		}
		w.add("policy", unknown, "pass --user PROVIDER:SUBJECT and --claim to check a user",
			"%s requires a user, so the gateway sends a browser to the login, and responds to other clients with status 401", w.service)
	default:
		c := w.add("policy", wrong, hint, "no grant allows the call to %s", w.service)
		if grant, _ := w.Index.ProposeGrant(r, ""); grant != nil && !granted {
			c.Grant = spec.YAML(grant)
		}
	}
}

// allowsSomeClient reports whether a grant would allow the call through a gateway from some client address.
func (w *trace) allowsSomeClient() bool {
	r := w.entered.Request
	for _, r.Service = range w.Index.Resolve(r.Service) {
		for _, rule := range w.Index.RulesFor(r.CallerID, r.Service, w.portName) {
			if rule.Sources == nil {
				continue
			}
			if r.Source = rule.Sources[0].Addr(); w.Index.Decide(r).Allowed {
				return true
			}
		}
	}
	return false
}

// grantsNeedUser reports whether a grant would allow the call through a gateway for some user.
func (w *trace) grantsNeedUser() bool {
	who, err := policy.WhoCan(w.Index, "", w.entered.Request.Text(), w.Now, func() error { return nil })
	return err == nil && slices.ContainsFunc(who.Callers, func(c *ztv1.CallerAccess) bool {
		return c.Caller == w.caller.String() && slices.ContainsFunc(c.By, func(a *ztv1.Access) bool { return !a.Anonymous })
	})
}
