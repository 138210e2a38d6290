package isolation

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/evidence"
)

// kinds has one row for each document kind. The weights determine how often the kind is written in an
// ordinary namespace and in "mesh". All namespaces use the same names.
var kinds = map[string]struct {
	weight, weightInMesh int
	names                []string
	generate             func(g *generator, name string) (body string)
}{
	spec.KindMesh:             {0, 3, []string{"mesh"}, (*generator).mesh},
	spec.KindIdentityProvider: {0, 1, []string{"corp"}, (*generator).provider},
	spec.KindSegment:          {0, 4, []string{"inner", "outer"}, (*generator).segment},
	spec.KindWorkload:         {8, 0, []string{"web", "api", "db"}, (*generator).workload},
	spec.KindService:          {6, 0, []string{"ext", "feed", "queue", "front"}, (*generator).service},
	spec.KindGrant:            {10, 4, []string{"g1", "g2", "g3", "g4", "g5", "g6"}, (*generator).grant},
	spec.KindBlock:            {2, 1, []string{"b1", "b2"}, (*generator).block},
	spec.KindAssertion:        {3, 3, []string{"a1", "a2"}, (*generator).assertion},
	spec.KindEdgeGateway:      {3, 0, []string{egressName, egressName, ingressName}, (*generator).gateway},
	spec.KindEdgeRoute:        {8, 0, []string{"r1", "r2"}, (*generator).publicRoute},
	spec.KindServiceRoute:     {4, 0, []string{"web", "web", "api", "front"}, (*generator).serviceRoute},
	spec.KindCredential:       {4, 0, []string{"key", "key", "key", "key", certificateName, clientName}, (*generator).credential},
	spec.KindException:        {3, 0, []string{"e1", "e2"}, (*generator).exception},
}

// usualPorts lists the port names of each service. A workload sometimes has other ports.
var usualPorts = map[string][]string{"web": {"http"}, "api": {"http", "sql"}, "db": {"sql"}, "front": {"http"}}

// document returns a random document. If the name is empty, document chooses one.
func (g *generator) document(kind, name string) document {
	if name == "" {
		name = g.pick(kinds[kind].names...)
	}
	key := spec.Key{Kind: kind, Namespace: g.target(), Name: name}
	if k, _ := spec.LookupKind(kind); k.MeshOnly() && g.chance(50) {
		key.Namespace = mesh
	}
	g.claim(claimName, kind+" "+name)
	maps.DeleteFunc(g.hostUsers, func(host, user string) bool { return user == name && namespaceOf(host) == g.namespace })
	return document{key, kinds[kind].generate(g, name)}
}

// existing returns the name of a Workload or Service that a namespace probably has, from the given choices.
func (g *generator) existing(namespace string, names ...string) string {
	k, _ := pickFrom(g, g.documents, func(k spec.Key) bool { return k.Namespace == namespace && slices.Contains(names, k.Name) })
	return cmp.Or(k.Name, names[0])
}

// peer returns a namespace for a document to refer to. The rival usually refers to "shop". A trusted namespace
// refers to the rival only if the rival is a partner.
func (g *generator) peer() string {
	if g.editor() == rivalEditor {
		return g.pick(shop, shop, shop, shop, pay, g.namespace, g.rivals[1])
	}
	return g.pick(shop, shop, shop, shop, pay, cmp.Or(g.partner, shop))
}

func (g *generator) workloadOf(namespace string) string {
	return namespace + "/" + g.existing(namespace, "web", "api", "db")
}

// host returns a host name for a document. A namespace cannot declare a host twice, so the result is a unique name
// if the namespace's other documents already have all contested names.
func (g *generator) host(document string) string {
	host, ok := pickFrom(g, g.hosts, func(h string) bool { return cmp.Or(g.hostUsers[g.namespace+"/"+h], document) == document })
	if !ok {
		return g.uniqueHost(document)
	}
	g.hostUsers[g.namespace+"/"+host] = document
	g.claim(claimHost, host)
	if g.rival {
		return g.claim(claimShortName, host)
	}
	return g.claim(claimDomain, host)
}

func (g *generator) uniqueHost(document string) string {
	return document + "." + g.namespace + ".example.org"
}

func (g *generator) claimShortName(name string) {
	if g.rival {
		g.claim(claimDomain, name+"."+g.namespace)
	} else {
		g.claim(claimShortName, name+"."+g.namespace)
	}
}

func (g *generator) accepted() string {
	return g.pick(pay+"/*", g.rivals[0]+"/*", g.rivals[0]+"/ext")
}

func (g *generator) mesh(string) string {
	const agent = "spiffe://" + trustDomain + "/spire/agent/host"
	suffixes := []string{"{suffix: shop.example, namespace: shop}", "{suffix: pay.example, namespace: pay}", "{suffix: rival.example, namespace: " + g.rivals[0] + "}"}
	if g.chance(20) {
		suffixes = append(suffixes, fmt.Sprintf("{suffix: %s, namespace: %s}", g.rivals[0], g.pick(mesh, shop, g.rivals[0])))
	}
	return mapping("trustDomain: "+trustDomain, "virtualCIDR: 240.0.0.0/22", g.maybe(70, "routing: address"),
		g.maybe(80, "dnsSuffixes: [%s]", strings.Join(suffixes, ", ")),
		g.maybe(g.acceptsPercent/3, "acceptExternal: [%q]", g.accepted()),
		g.acceptAddresses(g.acceptsPercent/3), g.networks(),
		g.maybe(20, "accessLog: errors"),
		g.maybe(40, "tracing: {collector: %q}", g.pick("http://web.shop.mesh:8080/v1/traces", "https://"+g.pick(g.hosts...)+":4317")),
		g.maybe(30, "federation: [{trustDomain: bank.example, bundle: $CA}]"),
		g.maybe(50, "kubernetes: [{name: %s, podsBelongTo: {jobs: %s}}]", clusterName, g.pick(shop, g.rivals[0])),
		g.maybe(90, `spire: {server: "spire.example:8081", parents: [{namespace: shop, parents: [%q]}, {namespace: %s, parents: [%[1]q]}]}`, agent, g.rivals[0]))
}

func (g *generator) provider(string) string {
	return fmt.Sprintf("{issuer: %q, audiences: [ztmesh], jwks: {inline: $KEYS}, claims: [{name: host}]}", evidence.URL)
}

func (g *generator) segment(name string) string {
	members := "namespaces: [" + g.peer() + "]"
	if g.chance(50) {
		members = "workloads: [" + g.workloadOf(g.peer()) + "]"
	}
	return mapping(members, g.maybe(40, "admits: [%s]", map[string]string{"inner": "outer", "outer": "inner"}[name]))
}

func (g *generator) workload(name string) string {
	names := usualPorts[name]
	if g.chance(10) {
		names = usualPorts[g.pick("web", "api", "db")]
	}
	var ports []string
	for _, port := range names {
		number, protocol := 5432, "tcp"
		if port == "http" {
			number, protocol = 8080, "http"
		}
		if g.rival && g.chance(10) {
			protocol = g.pick("tcp", "grpc")
		}
		ports = append(ports, mapping(fmt.Sprintf("name: %s, port: %d, protocol: %s", port, number, protocol), g.traffic(protocol)))
	}
	g.claimShortName(name)
	fields := []string{
		"serves: [" + strings.Join(ports, ", ") + "]",
		g.pick("", "", "intercept: all", "intercept: all, otherDestinations: refuse, dnsServers: [10.0.0.1]", g.maybe(30, `intercept: "off"`)),
		g.maybe(20, "accessLog: %q", g.pick("all", "errors", "off")),
		g.maybe(60, "addressCIDRs: [10.0.0.0/8]"),
		g.maybe(g.acceptsPercent, "acceptExternal: [%q]", g.accepted()),
		g.addresses(), g.acceptAddresses(g.acceptsPercent),
	}
	if g.chance(25) {
		fields = append(fields, "aliases: ["+g.host(name)+"]")
	}
	called, ok := pickFrom(g, g.documents, func(k spec.Key) bool {
		isTCP := k.Kind == spec.KindWorkload && k.Name != "web" || k.Name == "queue"
		return isTCP && (g.rival || k.Namespace == g.partner || !slices.Contains(g.rivals, k.Namespace))
	})
	if ok && g.chance(50) {
		fields = append(fields, fmt.Sprintf("tcpCalls: [{service: %s/%s, localPort: 6000}]", called.Namespace, called.Name))
	}
	return mapping(append(fields, g.attest(name))...)
}

// traffic returns the fields that control how calls reach a port. The listed hosts are names that other
// namespaces use too.
func (g *generator) traffic(protocol string) string {
	if protocol == "tcp" {
		return g.maybe(20, "affinity: {caller: true}")
	}
	hosts := fmt.Sprintf(`hosts: [%q, web.shop.mesh, "*.shop.mesh", "*.*.*.*"]`, g.pick(g.hosts...))
	return g.pick("", "", hosts, hosts, "perConnection: true", "affinity: {cookie: session}", "affinity: {header: x-team}")
}

// attest returns the attestation rules of a workload. Workloads with the same name accept the same machines.
func (g *generator) attest(name string) string {
	ca := "$CA"
	if g.rival && g.chance(60) {
		ca = "$ROGUE"
	}
	fields, methods := []string{"user: " + name}, []string(nil)
	add := func(percent int, method, category, value, field string) {
		if g.chance(percent) || category == g.attestation && g.chance(85) {
			g.claim(category, name+" "+value)
			fields, methods = append(fields, field), append(methods, method)
		}
	}
	add(5, "x509 "+ca, claimCA, ca, "x509: [{ca: "+ca+`, names: ["*.corp.example"]}]`)
	add(5, "aws "+ca, claimAccount, "", `aws: [{accounts: ["`+awsAccount+`"], certificates: `+ca+"}]")
	add(5, "jwt", claimSubject, "", "tokens: [{users: {provider: corp, subjects: [shop, "+g.namespace+"]}, instanceClaim: host}]")
	add(5, "token", claimSPIRE, "", `spire: {parent: "spiffe://`+trustDomain+`/spire/agent/host", selectors: ["unix:user:`+name+`"]}`)
	pods := "cluster: " + clusterName
	if g.chance(8) {
		pods += ", namespace: " + g.pick("jobs", shop)
	}
	add(80, "token", claimPodName, "", "kubernetes: {"+pods+"}")
	if g.methods[g.namespace+"/"+name] = methods; methods == nil {
		return ""
	}
	return "attest: " + mapping(fields...)
}

func (g *generator) service(name string) string {
	switch name {
	case "front":
		g.claimShortName(name)
		if g.chance(50) {
			return "{workloads: [web], aliases: [" + g.host(name) + "]}"
		}
		return "{workloads: [web]}"
	case "queue":
		if g.rival && g.chance(40) {
			destinations := g.pick("addresses: [0.0.0.0/0]", "hosts: ["+g.wildcard()+", "+g.host(name)+"]")
			return "{external: " + mapping(destinations, "ports: [443, 5432], tls: {passthrough: true}", g.via()) + "}"
		}
		return "{external: " + mapping("hosts: ["+g.host(name)+"], port: 5432, protocol: tcp", g.via()) + "}"
	}
	hosts := []string{g.host(name)}
	if g.rival || g.chance(20) {
		hosts = slices.Compact(append(hosts, g.host(name)))
	}
	if g.rival && g.chance(30) {
		hosts = append(hosts, g.wildcard())
	} else if name == "feed" && g.namespace == shop && g.chance(50) {
		hosts = append(hosts, `"*.feeds.example"`)
	}
	if g.rival && name == "feed" && g.chance(50) { // a host below the wildcard of "shop"
		hosts = append(hosts, "news.feeds.example")
	}
	tls, credential := g.pick("tls: {ca: $ROGUE}", "tls: {passthrough: true}"), g.usedCredential()
	if credential != "" {
		tls = "tls: {ca: $ROGUE}"
	}
	return "{external: " + mapping("hosts: ["+strings.Join(hosts, ", ")+"]", "port: "+g.pick("443", "443", "8443"), g.maybe(30, "%s", tls), g.via(), credential) + "}"
}

// wildcard returns a quoted wildcard that may match the hosts and aliases of the trusted namespaces.
func (g *generator) wildcard() string {
	return g.pick(`"*.shop.example"`, `"*.pay.example"`, `"*.example.org"`)
}

// callers returns the field that selects the callers of a grant or statement.
func (g *generator) callers() string {
	namespace := g.peer()
	if g.rival {
		g.claim(claimGrantee, namespace)
	} else {
		g.claim(claimGrantee, g.namespace)
	}
	switch n := g.IntN(20); {
	case n < 3 || n < 6 && g.rival:
		return "anyWorkload: true"
	case n < 13:
		return "namespaces: [" + namespace + "]"
	case n < 19:
		return "workloads: [" + g.workloadOf(namespace) + "]"
	}
	return g.pick("segments: [inner]", `spiffeIDs: ["`+foreignID+`"]`)
}

// foreignID is an identity in a federated trust domain.
const foreignID = "spiffe://bank.example/ns/dev/sa/web"

// targetIn returns a random service of a namespace, and the name of one of its ports if it is not external.
func (g *generator) targetIn(namespace string) (service, port string) {
	name := g.existing(namespace, "web", "api", "db", "front", "ext", "feed", "queue")
	if ports := usualPorts[name]; ports != nil {
		port = g.pick(ports...)
	}
	return namespace + "/" + name, port
}

func (g *generator) wideTarget() string {
	return mapping(g.pick("allServices: true", "namespaces: ["+g.peer()+"]"), g.pick("ports: [http]", "ports: [http], methods: [GET]", "ports: [sql]"))
}

func (g *generator) grant(string) string {
	if g.public && g.chance(20) {
		return g.gatewayGrant()
	}
	from, to, when := g.callers(), g.wideTarget(), ""
	if g.namespace != mesh && !(g.rival && g.chance(5)) {
		namespace := g.namespace
		if g.rival && g.chance(5) {
			namespace = shop
		}
		service, port := g.targetIn(namespace)
		to = "{services: [" + service + "]}"
		if port != "" {
			to = fmt.Sprintf("{services: [%s], ports: [%s]}", service, port)
		}
		if port == "http" && (g.rival || strings.Contains(from, shop)) && g.chance(20) {
			from, when = from+", users: {provider: corp}", "when: {headers: {x-team: [red]}}"
		}
	}
	return mapping("from: {"+from+"}", "to: "+to, when, g.maybe(5, "mode: shadow"))
}

func (g *generator) block(string) string {
	own, _ := g.targetIn(g.namespace)
	if g.namespace == mesh {
		return "{workloads: [" + g.workloadOf(g.peer()) + "], reason: test}"
	}
	choices := []string{
		"workloads: [" + g.workloadOf(g.namespace) + "]",
		"workloads: [" + g.workloadOf(g.peer()) + "], services: [" + own + "]",
	}
	if g.rival {
		other, _ := g.targetIn(shop)
		choices = append(choices,
			"namespaces: ["+g.namespace+"]",
			"workloads: ["+g.someIngress()+"]"+g.pick("", ", services: ["+own+"]", ", services: ["+other+"]"),
			"namespaces: ["+g.namespace+"], services: ["+other+"]",
			"namespaces: [shop], services: ["+g.pick(own, other)+"]",
			"trustDomains: ["+trustDomain+"], services: ["+g.pick(own, other)+"]",
			"users: {provider: corp, subjects: [anna]}, services: ["+g.pick(own, other)+"]",
			`spiffeIDs: ["`+foreignID+`"], services: [`+other+"]",
			"services: ["+g.pick(own, other)+"]")
	}
	return mapping(g.pick(choices...), "reason: test")
}

func (g *generator) assertion(string) string {
	if g.rival && g.public && g.chance(40) {
		return fmt.Sprintf(`{tests: [{as: {gateway: %s}, request: "https://%s/", want: %s}]}`, g.someIngress(), g.pick(publicHosts...), g.pick("allow", "deny", "deny"))
	}
	service, port := g.targetIn(g.peer())
	if g.chance(50) {
		request := "GET " + service + " /"
		if port == "sql" {
			request = "TCP " + service + ":sql"
		} else if port != "" {
			request = "GET " + service + ":http /"
		}
		return fmt.Sprintf("{tests: [{as: {workload: %s}, request: %q, want: %s}]}", g.workloadOf(g.peer()), request, g.pick("allow", "deny", "deny"))
	}
	to := "{services: [" + service + "]}"
	if g.chance(25) {
		to = g.wideTarget()
	}
	if g.public && g.chance(40) {
		return fmt.Sprintf("{never: [{from: {%s}, to: %s}]}", g.pick("anonymous: true", `gateways: ["*"]`, "gateways: ["+g.someIngress()+"]"), to)
	}
	return fmt.Sprintf("{%s: [{from: {%s}, to: %s}]}", g.pick("never", "never", "always"), g.callers(), to)
}

func (g *generator) exception(string) string {
	const rest = `peers: [10.0.0.0/8], owner: test, reason: test, until: "$TOMORROW"`
	namespace := g.namespace
	if g.rival && g.chance(20) {
		namespace = shop
	}
	if g.chance(40) {
		return g.reservedAddress(g.pick(namespace, namespace, g.peer()) + "/" + g.pick("ext", "feed", "queue", "key", ingressName))
	}
	return mapping("finding: "+spec.FindingPlaintext, fmt.Sprintf(`subject: "%s/%s:http"`, namespace, g.pick("web", "api")), rest)
}
