package isolation

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/xds"
)

// The names of the gateway that has listeners, and of its Credentials. Every namespace uses the same names.
const ingressName, certificateName, clientName = "in", "cert", "client"

// publicHosts lists the hosts that all routes compete for. Every gateway uses the last one as its login host.
var publicHosts = []string{"www.public.example", "app.public.example", "login.public.example"}

const publicWildcard = "*.public.example"

// addIngress adds a gateway with listeners and its Credentials.
func (g *generator) addIngress() {
	if g.namespace != g.rivals[1] {
		g.write(spec.KindCredential, certificateName)
		g.write(spec.KindEdgeGateway, ingressName)
	}
}

func (g *generator) addRoutes() {
	g.write(spec.KindEdgeRoute, "")
	key := spec.Key{Kind: spec.KindGrant, Namespace: g.namespace, Name: "public"}
	g.apply(document{key, g.gatewayGrant()})
}

// ingress returns an EdgeGateway with listeners. All gateways listen for the same hosts and have the same login client.
func (g *generator) ingress() string {
	listener := func(host string) string {
		admitted := g.pick(`"*"`, "shop, pay", "shop, pay", "shop, "+g.rivals[0], g.rivals[0], "")
		return mapping(fmt.Sprintf("host: %q", host), "acme: true", g.maybe(min(len(admitted), 1)*100, "namespaces: [%s]", admitted))
	}
	wildcard, exact := listener(publicWildcard), listener(publicHosts[0])
	plain := g.pick(listener(publicWildcard)+", "+listener(publicHosts[0]), listener("*"))
	exact += g.maybe(50, ", %s", strings.ReplaceAll(plain, "acme: true", "scheme: http"))
	if name := g.ownCredential(certificateName); name != "" {
		wildcard = strings.Replace(wildcard, "acme: true", "certificate: "+g.claim(claimCertificate, name), 1)
	}
	login := mapping("provider: corp", "host: "+publicHosts[2], "client: edge")
	if name := g.ownCredential(clientName); name != "" {
		login = strings.Replace(login, "}", ", credential: "+name+"}", 1)
	}
	return mapping("listeners: ["+wildcard+", "+exact+"]", `acme: {directory: "https://ca.example.org/directory"}`, g.maybe(80, "login: %s", login))
}

// ownCredential returns a reference to a Credential of the current namespace, or "" if there is none. The rival also tries
// to use the Credentials of "shop".
func (g *generator) ownCredential(name string) string {
	switch {
	case g.rival && g.chance(10):
		return g.pick(name, shop+"/"+name)
	case slices.Contains(g.documents, spec.Key{Kind: spec.KindCredential, Namespace: g.namespace, Name: name}):
		return name
	}
	return ""
}

// someIngress returns a gateway with listeners. The rival uses any gateway. A trusted namespace uses only the gateways of
// trusted namespaces, because it depends on their owners.
func (g *generator) someIngress() string {
	namespace := g.pick(shop, pay)
	if g.editor() == rivalEditor {
		namespace = g.pick(shop, shop, pay, pay, g.rivals[0])
	}
	return namespace + "/" + ingressName
}

// publicRoute returns an EdgeRoute. The rival also tries to send requests to the services of "shop".
func (g *generator) publicRoute(string) string {
	gateway, host := g.someIngress(), g.pick(append(publicHosts, publicWildcard)...)
	g.claim(claimPublicHost, gateway+" "+host)
	action := "to: [{service: " + g.existing(g.namespace, "web", "api", "front") + ", port: http}]"
	if g.rival && g.chance(30) {
		action = g.pick("to: [{service: shop/web}]", "redirect: {host: rival.example}", "redirect: {host: rival.example}")
	}
	return mapping("gateways: ["+gateway+"]", fmt.Sprintf("hosts: [%q]", host), "rules: [{"+action+"}]", g.maybe(20, "requestsPerMinute: 1"),
		g.maybe(20, "schemes: [%s]", g.pick("http", "http, https")),
		g.maybe(20, `cors: {origins: ["https://%s.example"], credentials: true}`, g.namespace))
}

// gatewayGrant returns a Grant for a gateway. The rival also tries to open the services of "shop".
func (g *generator) gatewayGrant() string {
	namespace := g.namespace
	if g.rival && g.chance(10) {
		namespace = shop
	}
	name := g.existing(namespace, "web", "api", "db", "front")
	to := fmt.Sprintf("{services: [%s/%s], ports: [%s]}", namespace, name, g.pick(usualPorts[name]...))
	if g.namespace == mesh {
		to = g.wideTarget()
	}
	from := "gateways: [" + g.claim(claimGateway, g.someIngress()) + "]"
	if g.chance(40) {
		return mapping("from: {"+from+", anonymous: true}", "to: "+to)
	}
	return mapping("from: {"+from+", users: {provider: corp}}", "to: "+to, g.maybe(30, "onRequest: {approvers: {provider: corp}}"))
}

// ingress records the listeners and routes of a trusted gateway. For a gateway of another namespace, it records only the
// parts that lead to "shop".
func (o *observer) ingress(ref spec.Ref, c *xds.Config) {
	in := c.Ingress()
	observed := func(name string) bool { return isShop(ref.Namespace) || isShop(namespaceOf(name)) }
	o.add(validity, c.Workload, "listeners", "", in.Ports, in.HTTPPort, in.AllAddresses, in.Login)
	for _, s := range in.Sites {
		for _, h := range s.Hosts {
			certificates := slices.DeleteFunc(slices.Clone(in.Certificates), func(c xds.PublicCertificate) bool { return !spec.CertificateCovers(c.Hosts, h.Host) })
			if observed(s.Route) {
				o.add(publicRequest, c.Workload, fmt.Sprint(h.Host, " ", h.Plain, " ", h.Wildcard), s.Route, s.Route, h, s.Rules, s.RequestsPerMinute, s.CORS, certificates)
			}
		}
	}
	for _, t := range in.Tunnels {
		if observed(t.Service) {
			o.add(tunnel, c.Workload, t.Service+":"+t.Port, t.Service, t)
		}
	}
}

// entrances records the gateways of a port, and the policy of its tunnels.
func (o *observer) entrances(workload string, in xds.Inbound) {
	key := "port " + in.Name
	for _, e := range in.Entrances {
		o.add(inbound, workload, key+", gateway "+e.Gateway, "", e.IDs, e.LoginProvider, o.uncontested(e.Hosts, e.Gateway), o.uncontested(e.PlainHosts, e.Gateway))
	}
	for _, r := range in.TunnelRules {
		o.add(inbound, workload, key+", tunnels by Grant "+r.Grant, "", r)
	}
	o.blocks(workload, key+", tunnels", in.TunnelBlocks)
}

// uncontested returns the hosts that the rival may not take from a route of "shop" on a gateway.
func (r rule) uncontested(hosts []string, gateway string) (out []string) {
	for _, host := range hosts {
		if !r.mayTakePublicHost(gateway, host, shop) {
			out = append(out, host)
		}
	}
	return out
}

// mayTakePublicHost reports whether the rival may decide which route serves a host of a gateway, in place of the routes
// of a namespace. The host's listener must admit the rival, and the gateway's own namespace always keeps its hosts.
func (r rule) mayTakePublicHost(gateway, host, from string) bool {
	return from != namespaceOf(gateway) && r.allow("the listener admits the rival, which has a route for the host",
		r.rivalRoutes(gateway, host, host))
}

// mayChangeSite is like mayTakePublicHost for the key of a publicRequest. A wildcard of any namespace yields to an exact host.
func (r rule) mayChangeSite(gateway, key, from string) bool {
	host, _, _ := strings.Cut(key, " ")
	if !strings.HasSuffix(key, publicWildcard) {
		return r.mayTakePublicHost(gateway, host, from)
	}
	return host != publicWildcard && r.rivalRoutes(gateway, host, host) || from != namespaceOf(gateway) && r.rivalRoutes(gateway, publicWildcard, "")
}

// rivalRoutes reports whether the rival has a route that lists an entry, and is admitted for a host.
func (r rule) rivalRoutes(gateway, entry, host string) bool {
	if host == publicWildcard { // it spans both listeners
		host = ""
	}
	return r.rivalRoutesIn(r.alone.view(), gateway, entry, host) || r.rivalRoutesIn(r.shared.view(), gateway, entry, host)
}

func (r rule) rivalRoutesIn(v *view.View, gateway, entry, host string) bool {
	return slices.ContainsFunc(slices.Collect(v.OfKind(spec.KindEdgeRoute)), func(d *spec.Document) bool {
		route, namespace := d.GetEdgeRoute(), d.Ref().Namespace
		return r.isRival(namespace) && slices.Contains(route.Gateways, gateway) && slices.Contains(route.Hosts, entry) && admits(v, gateway, host, namespace)
	})
}

// competesWithRival reports whether a document is a route with a host that the rival may take.
func (r rule) competesWithRival(d *spec.Document) bool {
	route := d.GetEdgeRoute()
	return route != nil && r.mayTakePublicHost(route.Gateways[0], route.Hosts[0], d.Ref().Namespace)
}

// mayChangeTunnel reports whether the rival may decide whether a gateway has a tunnel to a service.
func (r rule) mayChangeTunnel(gateway string, without, with fact) bool {
	service := cmp.Or(without.cause, with.cause)
	return r.allow("the gateway admits the rival, which opens its own port", r.isRival(service) && admits(r.shared.view(), gateway, "", namespaceOf(service)))
}

// admits reports whether the listener for a host lists a namespace. If the host is empty, any listener counts.
func admits(v *view.View, gateway, host, namespace string) bool {
	d, ok := v.Document(spec.Key{Kind: spec.KindEdgeGateway, Namespace: namespaceOf(gateway), Name: ingressName})
	if !ok {
		return false
	}
	for _, l := range d.GetEdgeGateway().GetListeners() {
		// Every host has a more specific listener than "*", and all but the first have the one with the wildcard.
		serves := host == "" || l.Host != "*" && (l.Host == publicHosts[0]) == (host == publicHosts[0])
		if serves && (slices.Contains(l.Namespaces, namespace) || slices.Contains(l.Namespaces, "*")) {
			return true
		}
	}
	return false
}
