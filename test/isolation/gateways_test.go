package isolation

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/xds"
)

// egressName is the name of the gateway through which calls leave. Every namespace uses the same name.
const egressName = "out"

// gateway returns an EdgeGateway. Each namespace admits the others, so that they can share it. The attestation rules
// accept the same machines in every namespace.
func (g *generator) gateway(name string) string {
	if name == ingressName {
		return g.ingress()
	}
	admitted := g.pick(`"*"`, `"*"`, shop, g.rivals[0])
	return mapping("egress: {namespaces: ["+admitted+"]}", g.maybe(30, `attest: {user: gateway, x509: [{ca: $CA, names: ["*.corp.example"]}]}`))
}

// shareEgress adds a gateway of "pay", and lets every namespace send services with the same names through it.
func (g *generator) shareEgress(namespaces []string) {
	g.actAs(pay)
	g.apply(document{spec.Key{Kind: spec.KindEdgeGateway, Namespace: pay, Name: egressName}, `{egress: {namespaces: ["*"]}}`})
	for _, namespace := range namespaces {
		g.actAs(namespace)
		g.write(spec.KindCredential, "key")
		for _, name := range []string{"feed", "queue"} {
			g.write(spec.KindService, name)
			g.apply(document{spec.Key{Kind: spec.KindGrant, Namespace: namespace, Name: name}, "{from: {namespaces: [shop]}, to: {services: [" + name + "]}}"})
			g.apply(document{spec.Key{Kind: spec.KindException, Namespace: namespace, Name: name}, g.reservedAddress(namespace + "/" + g.pick(name, name, "key"))})
		}
	}
}

// via returns the field that sends an external service through an existing gateway, or "". The rival uses any
// gateway. A trusted namespace uses only the gateways of trusted namespaces, because it depends on their owners.
func (g *generator) via() string {
	k, ok := pickFrom(g, g.documents, func(k spec.Key) bool {
		return k.Kind == spec.KindEdgeGateway && k.Name != ingressName && (g.rival || k.Namespace == shop || k.Namespace == pay)
	})
	if !ok || !g.chance(70) {
		return ""
	}
	return "via: " + g.claim(claimEgress, k.Namespace+"/"+k.Name)
}

// reservedAddress returns an Exception that allows loopback addresses. The rival's range is the wider one.
func (g *generator) reservedAddress(subject string) string {
	peers := "127.0.0.1/32"
	if g.rival {
		peers = "127.0.0.0/8"
	}
	return mapping("finding: "+spec.FindingReservedAddress, "subject: "+subject, "peers: ["+peers+"]", `owner: test, reason: test, until: "$TOMORROW"`)
}

// gateway records the configuration of a trusted gateway.
func (o *observer) gateway(ref spec.Ref) error {
	c, err := compile.Workload(o.view.Index, nil, ref)
	if err != nil {
		return err
	}
	resources, err := xds.Build(c, xds.Instance{
		ID: "test", Address: "192.0.2.2", Egress: "127.0.0.1", Secrets: xds.FromAgent, Features: xds.Features{InternalListeners: true},
	})
	if err != nil {
		return err
	}
	if c.Ingress() != nil {
		o.ingress(ref, c)
	} else {
		o.add(validity, c.Workload, "listener", "", resources.Get(xds.ListenerType, xds.InboundListener(xds.EgressGatewayPort)).Version)
	}
	var connected []xds.Egress
	for _, s := range c.Forwarded() {
		if connected = append(connected, s.Egress); !o.isRival(s.Service) {
			o.forwarded(c.Workload, s, resources)
		}
	}
	o.reach(ref, connected)
	return nil
}

// forwarded records how a gateway serves the trusted callers of a trusted service: their verdicts, the destinations, the
// credential and the clusters.
func (o *observer) forwarded(gateway string, s xds.ForwardedService, resources *xds.Resources) {
	ofRival := func(g xds.GateEntry) bool { return o.isRivalID(g.ID) }
	s.RequestGate, s.TunnelGate = slices.DeleteFunc(s.RequestGate, ofRival), slices.DeleteFunc(s.TunnelGate, ofRival)
	if len(s.RequestGate)+len(s.TunnelGate) == 0 {
		return
	}
	for _, r := range slices.Concat(s.Rules, s.TunnelRules) {
		if o.keepTrusted(&r.Callers) {
			o.add(forwarding, gateway, s.Service+", Grant "+r.Grant, "", r)
		}
	}
	o.blocks(gateway, s.Service, s.Blocks)
	clusters := map[string]string{}
	for name, cluster := range (*resources)[xds.ClusterType] {
		if strings.HasPrefix(name, "ext/"+s.Service+"/") {
			clusters[name] = cluster.Version
		}
	}
	gates := fmt.Sprint(s.RequestGate, s.TunnelGate)
	s.Rules, s.Blocks, s.Shadow, s.ProtectedHeaders, s.CA = nil, nil, nil, nil, fmt.Sprintf("%.4x", hash(s.CA))
	o.add(forwarding, gateway, s.Service, "", s.Egress, s.Excluded, gates, clusters)
}

// reach records the reserved addresses to which the machines of a workload or gateway may connect, given the external
// services that their proxies call directly.
func (o *observer) reach(holder spec.Ref, services []xds.Egress) {
	ix, name := o.view.Index, holder.String()
	o.add(reach, name, "by default", "", "none")
	for _, e := range services {
		if e.Gateway != nil || e.ExplicitOnly && e.Protocol == xds.TCP { // only the workload's own tcpCalls can select the latter
			continue
		}
		if e.AllowedAddresses != nil {
			o.add(reach, name, "the patterns of "+e.Service, e.Service, e.AllowedAddresses)
		}
		for _, h := range ix.Hosts() {
			if h.Subject.Namespace+"/"+h.Subject.Name == e.Service && slices.Contains(e.Hosts, h.Host) && h.Allowed != nil {
				o.add(reach, name, h.Host+" of "+e.Service, e.Service, h.Allowed)
			}
		}
	}
	for _, use := range slices.CompactFunc(ix.CredentialNeeds(holder, time.Now()), func(a, b policy.CredentialUse) bool { return a.Credential == b.Credential }) {
		if allowed := ix.TokenAddresses(use.Credential, holder); allowed != nil {
			o.add(reach, name, "the tokens of "+use.Credential.String(), use.Credential.String(), allowed)
		}
	}
}

// mayChangeReach reports whether the rival may change the reserved addresses that a machine uses for a service or a
// Credential. The rival's own range must not appear unless the caller has accepted a service of its namespace.
func (r rule) mayChangeReach(s subject, without, with fact) bool {
	v, owner := r.shared.view(), namespaceOf(cmp.Or(with.cause, without.cause))
	ofGateway := strings.HasSuffix(s.workload, "/"+egressName)
	if !strings.Contains(with.text, "127.0.0.0/8") {
		return r.allow("a service with agreed addresses comes or goes", r.isRival(owner) || !ofGateway || with.text == "" || without.text == "")
	}
	return r.allow("the caller accepted the service with its reserved addresses", !ofGateway && r.isRival(owner) &&
		slices.ContainsFunc(kinds[spec.KindService].names, func(name string) bool {
			service := owner + "/" + name
			return accepts(v, s.workload, service) && (with.cause == service || with.cause == owner+"/key")
		}))
}

// TestTenantCannotVetoWithdrawal checks that a gateway's owner can withdraw its consent and then the namespace, although
// a tenant's documents depend on both, and that those documents block nobody's later changes.
func TestTenantCannotVetoWithdrawal(t *testing.T) {
	const (
		exception = `{finding: reserved-address, subject: dev/lab, peers: [127.0.0.1/32], owner: o, reason: r, until: "$TOMORROW"}`
		gateway   = `EdgeGateway pay/out {egress: {namespaces: [dev, shop]}}`
	)
	tenant := []string{
		"Workload dev/web {}", "Exception dev/lab " + exception, "Grant dev/lab {from: {workloads: [web]}, to: {services: [lab]}}",
		"Service dev/lab {external: {addresses: [127.0.0.1], port: 80, tls: {passthrough: true}, via: pay/out}}",
		"Assertion dev/lab {always: [{from: {workloads: [web]}, to: {services: [lab]}}]}",
	}
	w := newLab(t).newWorld()
	defer w.close()
	for _, step := range []struct {
		editor          string
		documents       []string
		warned, reaches bool
	}{
		{pay, []string{gateway}, false, false},
		{rivalEditor, tenant, true, false},
		{pay, []string{gateway, "Exception pay/lab " + exception}, false, true},
		{rivalEditor, tenant, false, true},
		{pay, []string{gateway}, false, false},
		{rivalEditor, tenant, true, false},
		{shop, []string{"Service shop/lab {external: {hosts: [lab.example], port: 443, via: pay/out}}"}, false, false},
		{pay, []string{"EdgeGateway pay/out {egress: {namespaces: [shop]}}"}, false, false},
	} {
		got := w.change(step.editor, false, step.documents...)
		if !strings.HasPrefix(got, "accepted") || strings.Contains(got, spec.WarnNoConsent) != step.warned {
			t.Fatalf("applying %q: got %s, want it accepted, with a warning about consent: %t", step.documents, got, step.warned)
		}
		c, err := compile.Workload(w.view().Index, nil, spec.Ref{Namespace: pay, Name: egressName})
		w.check(err)
		if reaches := slices.ContainsFunc(c.Forwarded(), func(s xds.ForwardedService) bool { return s.AllowedAddresses != nil }); reaches != step.reaches {
			t.Fatalf("after applying %q, the gateway may use its loopback address: %t, want %t", step.documents, reaches, step.reaches)
		}
	}
}
