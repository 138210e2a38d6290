package specgen

import (
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// All gateways listen for the same hosts, so that only the gateway's name distinguishes their login tokens.
const (
	publicSuffix = ".pub.test"
	// The names of the Credentials in a gateway's namespace.
	certificateName, loginClientName = "cert", "client"
)

var (
	// contestedHosts can have listeners of their own, and any route can list them. Ports can list the second host too.
	contestedHosts = []string{"www" + publicSuffix, portHosts[0]}
	gatewayGrants  = []string{"m", "n", "o", "u", "v"}
)

// ingress is a gateway that has listeners.
type ingress struct {
	ref       spec.Ref
	listeners spec.Listeners
	provider  string // the provider of the login; may be empty
}

// ingressRefs returns the gateways that can have listeners. The first can also be the egress gateway.
func ingressRefs() []spec.Ref {
	return []spec.Ref{gateway(), {Namespace: namespaces[2], Name: "in"}}
}

// assumeIngresses lets documents refer to gateways that admit everything.
func (m *maker) assumeIngresses() {
	all := []*ztv1.GatewayListener{{Host: "*" + publicSuffix, Namespaces: []string{"*"}}, {Host: contestedHosts[1], Namespaces: []string{"*"}}}
	for _, ref := range ingressRefs() {
		m.ingresses = append(m.ingresses, ingress{ref: ref, listeners: spec.NewListeners(ref, all)})
	}
}

// addIngress gives a gateway listeners, and adds the Credentials that it needs. It adds the gateway if necessary.
func (m *maker) addIngress(ref spec.Ref) {
	g := &ztv1.EdgeGateway{}
	if i := slices.IndexFunc(m.docs, func(d *spec.Document) bool { return d.Ref() == ref }); i >= 0 {
		g = m.docs[i].GetEdgeGateway()
	} else {
		m.add(spec.KindEdgeGateway, ref, &ztv1.Document{Spec: &ztv1.Document_EdgeGateway{EdgeGateway: g}})
	}
	g.Listeners = []*ztv1.GatewayListener{m.listener("*"+publicSuffix, 0)}
	for i, host := range contestedHosts {
		if m.oneIn(3) {
			g.Listeners = append(g.Listeners, m.listener(host, uint32(9443*i)))
		}
	}
	if slices.ContainsFunc(g.Listeners, (*ztv1.GatewayListener).GetAcme) {
		g.Acme = &ztv1.ACME{Directory: "https://ca.ext.test/directory", Email: m.pick([]string{"", "ops@pub.test"})}
		if m.oneIn(4) {
			g.Acme.Ca, _, _ = ForeignCA()
		}
	}
	m.addHostListeners(g)
	if m.oneIn(4) {
		g.AllAddresses = true
		if g.HttpPort = new(uint32(9080)); g.Acme == nil && m.oneIn(2) {
			*g.HttpPort = 0
		}
	}
	if len(m.providers) > 0 && !m.rarely(8) {
		g.Login = m.login()
	}
	if !m.rarely(4) {
		g.Destinations = m.destinations()
	}
	m.ingresses = append(m.ingresses, ingress{ref, spec.NewListeners(ref, g.Listeners).WithLogin(g.Login), g.Login.GetProvider()})
	if slices.ContainsFunc(g.Listeners, func(l *ztv1.GatewayListener) bool { return l.Certificate != "" }) {
		m.addCertificate(ref.Namespace)
	}
	if g.Login.GetCredential() != "" {
		c := &ztv1.Credential{Hosts: []string{g.Login.Provider + ".example"}, LoginClient: &ztv1.LoginClientCredential{}}
		m.add(spec.KindCredential, spec.Ref{Namespace: ref.Namespace, Name: loginClientName}, &ztv1.Document{Spec: &ztv1.Document_Credential{Credential: c}})
	}
}

// wideDestination returns an entry that covers most external services.
func wideDestination() *ztv1.GatewayDestination {
	return &ztv1.GatewayDestination{
		Hosts: slices.Concat(hosts, patternHosts), Addresses: patternRanges, Ports: []uint32{80, 443, 5432, 8443}, Namespaces: []string{"*"},
	}
}

// destinations returns a wideDestination, sometimes for only a few namespaces.
func (m *maker) destinations() []*ztv1.GatewayDestination {
	d := wideDestination()
	if m.rarely(4) {
		d.Namespaces = m.some(namespaces)
	}
	return []*ztv1.GatewayDestination{d}
}

// rarely is like oneIn, but is less likely, because rapid favors the small numbers for which oneIn returns true.
func (m *maker) rarely(n int) bool { return rapid.IntRange(1, n).Draw(m.t, "chance") == n }

func (m *maker) listener(host string, port uint32) *ztv1.GatewayListener {
	l := &ztv1.GatewayListener{Host: host, Port: port, Namespaces: []string{"*"}, Acme: m.rarely(4)}
	if m.rarely(3) {
		l.Namespaces = m.some(namespaces)[1:]
	}
	if !l.Acme {
		l.Certificate = certificateName
	}
	if port != 0 && m.oneIn(2) { // no other listener has this port
		l.ProxyProtocol, l.TrustedHops, l.PublicPort = m.oneIn(2), uint32(rapid.IntRange(0, 1).Draw(m.t, "hops")), 443
		if l.ProxyProtocol && l.TrustedHops > 0 {
			l.LoadBalancerCidrs = []string{"127.0.0.0/8", "::1/128"}
		}
	}
	return l
}

func (m *maker) addCertificate(ns string) {
	c := &ztv1.Credential{Hosts: []string{"*" + publicSuffix, contestedHosts[1]}, Certificate: &ztv1.CertificateCredential{}}
	m.add(spec.KindCredential, spec.Ref{Namespace: ns, Name: certificateName}, &ztv1.Document{Spec: &ztv1.Document_Credential{Credential: c}})
}

func (m *maker) login() *ztv1.GatewayLogin {
	l := &ztv1.GatewayLogin{Provider: m.pick(m.providers), Host: m.pick([]string{"login" + publicSuffix, contestedHosts[0]}), Client: "edge"}
	if m.oneIn(4) {
		l.Credential, l.Scopes, l.Lifetime, l.Recheck = loginClientName, m.some([]string{"email", "groups"}), m.ttl(), durationpb.New(time.Minute)
		l.MaxUnchecked, l.AllowUnchecked, l.RevealPortNames = durationpb.New(time.Hour), true, true
	}
	return l
}

// admitting returns the gateways that a namespace's documents may name.
func (m *maker) admitting(namespace string) []ingress {
	return slices.DeleteFunc(slices.Clone(m.ingresses), func(in ingress) bool { return !in.listeners.Admit(namespace) })
}

// gatewayNames returns references to the given gateways.
func gatewayNames(list []ingress) []string {
	var out []string
	for _, in := range list {
		out = append(out, in.ref.String())
	}
	return out
}

// addGatewayGrant adds a grant for gateways. It usually also adds a route that leads to the grant's port.
func (m *maker) addGatewayGrant() {
	targets := m.rarely(3)
	usable := slices.DeleteFunc(slices.Clone(m.called), func(ref spec.Ref) bool { return len(m.admitting(ref.Namespace)) == 0 })
	targets = targets && slices.ContainsFunc(usable, func(ref spec.Ref) bool { return m.external[ref] })
	usable = slices.DeleteFunc(usable, func(ref spec.Ref) bool { return m.external[ref] != targets })
	service, port := m.ref(names), &ztv1.Port{Name: m.pick(portNames), Protocol: m.pick(protocols)}
	if len(m.entered) > 0 && m.oneIn(3) { // let several grants and gateways meet at one service
		usable = m.entered
	}
	if len(usable) > 0 {
		service = rapid.SampledFrom(usable).Draw(m.t, "service")
		port = rapid.SampledFrom(m.ports[service]).Draw(m.t, "port")
		m.entered = append(m.entered, service)
	}
	gateways := m.admitting(service.Namespace)
	if len(gateways) == 0 {
		gateways = m.ingresses
	}
	ref := spec.Ref{Namespace: service.Namespace, Name: m.pick(gatewayGrants)}
	g := &ztv1.Grant{
		From: &ztv1.Caller{Gateways: m.some(gatewayNames(gateways))},
		To:   &ztv1.Target{Services: []string{service.Name}, Ports: []string{port.Name}},
	}
	if m.rarely(8) {
		ref.Namespace, g.To.Services = spec.MeshNamespace, nil
		if g.To.AllServices = m.oneIn(2); !g.To.AllServices {
			g.To.Namespaces = []string{service.Namespace}
		}
	}
	m.addGatewayConditions(g, port, gateways)
	m.add(spec.KindGrant, ref, &ztv1.Document{Spec: &ztv1.Document_Grant{Grant: g}})
	if port.Protocol != policy.TCP && !m.rarely(8) {
		m.addRoute(service, port.Name)
	}
}

// addGatewayConditions decides whom a grant for gateways allows, and when.
func (m *maker) addGatewayConditions(g *ztv1.Grant, port *ztv1.Port, gateways []ingress) {
	// A tunnel is authorized before the application is dialed, so a server-first port supports all conditions.
	m.addConditions(g, &ztv1.Port{Protocol: port.Protocol, Upgrades: port.Upgrades}, false)
	if g.From.Users == nil && len(m.providers) > 0 && !m.rarely(3) {
		providers := m.providers
		if login := gateways[0].provider; login != "" && !m.rarely(4) {
			m.providers = []string{login}
		}
		g.From.Users, m.providers = m.users(), providers
	}
	g.From.Anonymous = g.From.Users == nil
	switch {
	case !g.From.Anonymous && m.rarely(3):
		g.OnRequest = &ztv1.OnRequest{Approvers: m.users()}
		if m.oneIn(2) {
			g.OnRequest.MaxDuration = m.ttl()
		}
	case m.rarely(6):
		g.Mode = "shadow"
	}
}

// Approved returns a spec together with the grants that approvals would create for some of its grants with onRequest.
// It also turns some gateways and routes into derived ones. Only the servers can create such documents,
// so the result cannot be applied or parsed.
func Approved(t *rapid.T, docs []*spec.Document) []*spec.Document {
	m := newMaker(t)
	out := m.withGatewayAPI(docs)
	for _, d := range docs {
		if d.GetGrant().GetOnRequest() == nil {
			continue
		}
		for _, subject := range m.some(subjects) {
			until := future
			if m.rarely(4) {
				until = past
			}
			// An error means that the grant does not apply to the subject.
			if approved, err := policy.ApprovedGrant(d, d.Ref().Name+"-"+subject, subject, until, "1", "corp/boss"); err == nil {
				out = append(out, approved)
			}
		}
	}
	return distinct(out)
}
