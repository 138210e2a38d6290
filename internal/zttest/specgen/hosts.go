package specgen

import (
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// addHostListeners sometimes gives a gateway a listener for hosts of several labels, and one for plain HTTP.
func (m *maker) addHostListeners(g *ztv1.EdgeGateway) {
	if m.oneIn(2) {
		g.Listeners = append(g.Listeners, &ztv1.GatewayListener{Host: "**" + publicSuffix, Namespaces: []string{"*"}, Certificate: certificateName})
	}
	if m.oneIn(2) {
		g.Listeners = append(g.Listeners, &ztv1.GatewayListener{Host: "*", Scheme: "http", Port: 9080, Namespaces: []string{"*"}})
	}
}

// varyHosts sometimes adds a wildcard below a route's first host, and plain HTTP, if all of the route's gateways admit them.
func (m *maker) varyHosts(r *ztv1.EdgeRoute, ref spec.Ref, gateways []ingress) {
	admit := func(host string, plain bool) bool {
		return !slices.ContainsFunc(gateways, func(g ingress) bool { return !g.listeners.WithScheme(plain).ServesAny(host, ref.Namespace) })
	}
	if wildcard := m.pick([]string{"*.", "**."}) + r.Hosts[0]; m.oneIn(2) && admit(wildcard, false) {
		r.Hosts = append(r.Hosts, wildcard)
	}
	if !m.oneIn(2) || slices.ContainsFunc(r.Hosts, func(host string) bool { return !admit(host, true) }) {
		return
	}
	if r.Schemes = []string{"http", "https"}; m.rarely(3) {
		r.Schemes = r.Schemes[:1]
	}
	for _, rule := range r.Rules {
		if rule.Redirect != nil {
			rule.Redirect.Scheme = m.pick([]string{"", "http", "https"})
		}
	}
}
