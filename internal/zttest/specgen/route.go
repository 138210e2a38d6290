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

// addRoute adds an EdgeRoute that leads to a port, and sometimes also to other ports in the namespace. The route has a
// host that no route for another port has.
func (m *maker) addRoute(service spec.Ref, port string) {
	ref := spec.Ref{Namespace: service.Namespace, Name: service.Name + "-" + port}
	gateways := m.admitting(ref.Namespace)
	if len(gateways) == 0 {
		return
	}
	if m.rarely(6) {
		gateways = gateways[:1]
	}
	r := &ztv1.EdgeRoute{Gateways: gatewayNames(gateways), Hosts: []string{ref.Name + "-" + ref.Namespace + publicSuffix}}
	if host := m.pick(contestedHosts); m.oneIn(2) && gateways[0].listeners.AdmitAt(host, ref.Namespace) {
		r.Hosts = append(r.Hosts, host)
	}
	own := &ztv1.RouteBackend{Service: service.Name, Port: port}
	if len(m.ports[service]) == 1 && m.oneIn(2) {
		own.Port = ""
	}
	// Each rule matches some request that the earlier rules do not.
	if m.oneIn(4) {
		rule := &ztv1.RouteRule{Headers: map[string]*ztv1.Strings{m.pick(headers): {Values: m.some(values)}}, To: m.backends(service, own)}
		rule.RequestHeaders, rule.ResponseHeaders = m.headerChanges(), m.headerChanges()
		r.Rules = append(r.Rules, rule)
	}
	r.Rules = append(r.Rules, m.rewritingRules(func() []*ztv1.RouteBackend { return m.backends(service, own) })...)
	if m.oneIn(4) {
		r.Rules = append(r.Rules, &ztv1.RouteRule{Paths: []string{"/b/**"}, Redirect: &ztv1.RouteRedirect{
			Host: m.pick([]string{"", "elsewhere.test:8443"}), Path: "/a", Status: rapid.SampledFrom([]uint32{0, 301, 308}).Draw(m.t, "status"),
		}})
		if to := r.Rules[len(r.Rules)-1].Redirect; to.Host == "" && to.Status != 0 {
			to.Port = map[uint32]uint32{301: 443, 308: 8443}[to.Status]
		}
	}
	if m.oneIn(3) {
		rule := &ztv1.RouteRule{Paths: m.some(slices.DeleteFunc(slices.Clone(paths), func(p string) bool { return p == "/**" })), To: m.backends(service, own)}
		if m.oneIn(3) {
			rule.Methods, rule.RequestsPerMinute, rule.MaxBodyBytes = m.some(methods), 1_000_000, 4096
			rule.Name, rule.To = "limited", append(rule.To, &ztv1.RouteBackend{Status: 500})
		}
		r.Rules = append(r.Rules, rule)
	}
	if len(r.Rules) == 0 || !m.rarely(4) {
		r.Rules = append(r.Rules, &ztv1.RouteRule{To: m.backends(service, own)})
	}
	if m.oneIn(6) {
		r.RequestsPerMinute, r.MaxBodyBytes, r.Cors, r.ApiHosts = 2_000_000, 8192, m.cors(), portHosts[:1:1]
	}
	m.varyHosts(r, ref, gateways)
	m.add(spec.KindEdgeRoute, ref, &ztv1.Document{Spec: &ztv1.Document_EdgeRoute{EdgeRoute: r}})
	m.addSharingRoutes(ref, r, service, own)
}

// backends returns a copy of a backend, and sometimes a second backend with another service of the namespace.
func (m *maker) backends(service spec.Ref, own *ztv1.RouteBackend) []*ztv1.RouteBackend {
	out := []*ztv1.RouteBackend{{Service: own.Service, Port: own.Port}}
	other := spec.Ref{Namespace: service.Namespace, Name: m.pick(names)}
	if ports := m.ports[other]; other != service && len(ports) > 0 && ports[0].Protocol != policy.TCP && m.oneIn(2) {
		out = append(out, &ztv1.RouteBackend{Service: other.Name, Port: ports[0].Name, Weight: new(uint32(rapid.IntRange(0, 2).Draw(m.t, "weight")))})
	}
	return out
}

func (m *maker) headerChanges() *ztv1.HeaderChanges {
	if !m.oneIn(2) {
		return nil
	}
	return &ztv1.HeaderChanges{Set: map[string]string{"x-set": m.pick(values)}, Add: map[string]string{"x-add": "100%"}, Remove: []string{"x-remove"}}
}

func (m *maker) cors() *ztv1.CORS {
	if m.oneIn(3) {
		return &ztv1.CORS{Origins: []string{"*"}}
	}
	return &ztv1.CORS{
		Origins: []string{"https://" + portHosts[0]}, Methods: m.some(methods), Headers: m.some(headers), ExposeHeaders: m.some(headers),
		Credentials: m.oneIn(2), MaxAge: durationpb.New(time.Minute),
	}
}
