package text

import (
	"fmt"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
)

// exempt lists the fields that the fixture does not need to set, with the reasons. An entry also covers the fields below
// it. The tests leave these fields alone.
var exempt = map[string]string{
	"apiVersion": "It has one value.",
	"kind":       "It selects the type of the spec.",
	"metadata":   "Names are DNS labels, and the fixture uses the longest ones. Labels and annotations reach no proxy.",

	"assertion":                          onlyServers,
	"edgeRoute.rules.acmeThumbprint":     "Only the servers set it, to 43 characters of base64url.",
	"serviceRoute.rules.acmeThumbprint":  "A ServiceRoute cannot set it.",
	"mesh.adminLogins":                   onlyServers,
	"mesh.decisions":                     onlyServers,
	"mesh.federation.endpoint":           onlyServers,
	"mesh.forwardProxy.holders":          onlyServers,
	"mesh.refuseWithoutWorkload":         onlyServers,
	"mesh.jwtIssuer":                     onlyServers,
	"mesh.quotas":                        onlyServers,
	"mesh.spire":                         onlyServers,
	"mesh.vaultPaths":                    onlyServers,
	"mesh.networks.gateway.attest":       onlyServers,
	"workload.attest":                    onlyServers,
	"edgeGateway.attest":                 onlyServers,
	"edgeGateway.acme":                   onlyServers,
	"edgeGateway.egress.destinations":    onlyServers,
	"credential.oauth":                   onlyServers,
	"credential.source":                  onlyServers,
	"edgeRoute.rules.name":               onlyServers,
	"serviceRoute.rules.name":            onlyServers,
	"grant.approval":                     onlyServers,
	"grant.onRequest":                    onlyServers,
	"identityProvider.loginClient":       onlyServers,
	"identityProvider.loginClientSecret": onlyServers,
	"identityProvider.loginRedirect":     onlyServers,

	"serviceRoute.rules.redirect":       onlyEdgeRoutes,
	"serviceRoute.rules.requestHeaders": onlyEdgeRoutes,
	"serviceRoute.rules.rewrite":        onlyEdgeRoutes,
	"serviceRoute.rules.to.port":        onlyEdgeRoutes,

	"mesh.trustDomain": "It cannot change, and has the form of mesh.federation.trustDomain.",
	"mesh.kubernetes":  "Its names are DNS names, which reach proxies only together with a cluster's Services.",
}

const (
	onlyServers    = "It is in no proxy's configuration."
	onlyEdgeRoutes = "Validation rejects it in a ServiceRoute."
)

// marker shows where a value of the fixture takes hostile text. A value without it takes the text at its end.
const marker = "zz"

const exceptionEnd = "owner: o, reason: r, until: 2040-01-01T00:00:00Z}"

// The workloads of the fixture.
const (
	edgeGateway, egressGateway = "edge/public", "edge/out"
	caller, callee             = "wiki/web", "wiki/wiki"
)

// fixture sets every string field that is not exempt. Its host names do not resolve, and its quota admits the longest lists.
var fixture = zttest.Documents{
	"Mesh mesh/mesh": `{trustDomain: shop.example, trustDomainAliases: [oldzz.example], federation: [{trustDomain: ally.example, bundle: $CA}, {trustDomain: zz.example, bundle: $CA}],
		virtualCIDR: 240.240.0.0/16, dnsSuffixes: [{suffix: zz.wiki.test, namespace: wiki}], acceptExternal: [wiki/api],
		acceptAddresses: [{workload: wiki/wiki, addresses: [10.0.0.100]}], quotas: [{namespaces: [wiki], memoryMiB: 1048576}],
		networks: [{name: zz, clusters: [east], cidrs: [10.9.0.0/24], reachableFrom: [default], servers: ["[::1]:2"], gateway: {addresses: ["[::1]:1"]}}],
		tracing: {collector: "https://zz.collector.test/v1/traces", protocol: http, ca: $CA},
		forwardProxy: {url: "https://proxy.test:3128", noProxy: [127.0.0.1/32, zz.direct.test], ca: $CA, credential: proxy}}`,
	"Credential mesh/proxy": "{hosts: [proxy.test], header: {name: proxy-authorization, prefix: zz}}",
	"IdentityProvider mesh/corp": `{issuer: $ISSUER, audiences: [api], jwks: {uri: $JWKS, ca: $CA}, claims: [{name: groups, kind: list}, {name: team, path: [a, b]}, {name: other}],
		forward: {headers: {x-team: team, x-groups: groups}, groupsClaim: groups, namespaces: [wiki, $LONG]}}`,
	"IdentityProvider mesh/$LONG": `{issuer: "https://id.test/zz", audiences: [a], audienceClaim: client, subjectClaim: oid, jwks: {inline: $KEYS}}`,
	"Exception mesh/corp":         "{finding: reserved-address, subject: mesh/corp, peers: [127.0.0.1/32], " + exceptionEnd,
	"Segment mesh/$LONG":          "{namespaces: [$LONG], workloads: [wiki/closed], admits: [$LONG], requireUser: corp}",

	"EdgeGateway " + edgeGateway: `{destinations: [{hosts: ["*.nas.test"], addresses: [10.0.0.0/8], ports: [443, 5432], namespaces: [wiki]}],
		httpPort: 8480, addressCIDRs: [127.0.0.0/8], login: {provider: corp, host: loginzz.corp.example, credential: client, client: edge, scopes: [openid, more]},
		listeners: [{host: "*.corp.example", port: 8443, publicPort: 443, namespaces: [wiki, $LONG], certificate: corp},
		{host: zz.corp.example, port: 8444, certificate: corp, proxyProtocol: true, loadBalancerCIDRs: [10.0.0.0/8]}]}`,
	"EdgeGateway " + egressGateway: "{egress: {namespaces: [wiki]}}",
	"Credential edge/corp":         `{hosts: ["*.corp.example"], certificate: {}}`,
	"Credential edge/client":       "{hosts: [127.0.0.1], loginClient: {}}",
	"EdgeRoute wiki/$LONG": `{gateways: [edge/public], hosts: [wikizz.corp.example], requestsPerMinute: 1000, apiHosts: [zz.api.test],
		cors: {origins: ["https://zz.app.test"], methods: [GET], headers: [x-a], exposeHeaders: [x-b], credentials: true},
		rules: [{paths: [/old], redirect: {host: zz.new.test, path: /new}},
		{paths: [/azz/*/**], methods: [GET], headers: {x-c: [v]}, to: [{service: wiki, port: http}], requestsPerMinute: 10, maxBodyBytes: 10,
			requestHeaders: {set: {x-d: v}, add: {x-e: v}, remove: [x-f]}, responseHeaders: {set: {x-g: v}, add: {x-h: v}, remove: [x-i]}},
		{paths: [/fromzz/**], redirect: {prefix: /tozz}}, {paths: [/whole], rewrite: {path: /pathzz}, to: [{service: wiki, port: http}]},
		{paths: [/partzz/**], query: {qzz: [v]}, rewrite: {prefix: /prefixzz}, to: [{service: wiki, port: http, subset: zz}], retry: {grpcStatuses: [unavailable], nonIdempotent: true}},
		{to: [{service: wiki, port: http}]}]}`,
	"ServiceRoute wiki/$LONG": `{service: wiki, ports: [http], rules: [{paths: [/szz/*/**], methods: [GET], headers: {x-o: [v]}, query: {qzz: [v]},
		to: [{service: wiki, subset: zz}], retry: {grpcStatuses: [unavailable], nonIdempotent: true}, responseHeaders: {set: {x-p: v}, add: {x-q: v}, remove: [x-r]}}]}`,
	"ServiceRoute wiki/pods": "{service: wiki, kubernetesService: zz, ports: [http], rules: [{timeout: 1s}]}",

	"Workload " + caller: `{tcpCalls: [{service: "wiki:db", localPort: 15432}], acceptExternal: [wiki/api], addressCIDRs: [127.0.0.0/8],
		instanceCA: {additionalRoots: $CA}, terminateTLS: [wiki/api],
		acceptAddresses: [{workload: wiki/wiki, addresses: [10.0.0.100]}]}`,
	"Workload " + callee: `{aliases: [zz.wiki.test], addresses: [10.0.0.100], oauth2ProxyHeaders: x-forwarded, oauth2ProxyProvider: corp, serves: [
		{name: http, port: 8080, protocol: http, target: $APP, healthPath: /health, encodedSlashes: allow, upgrades: [websocket], hosts: [zz.host.test], affinity: {cookie: c}},
		{name: $LONG, port: 8081, protocol: http2, target: $APP, affinity: {header: x-j}}, {name: db, port: 5432, protocol: tcp, target: $APP}]}`,
	"Workload wiki/checked":  "{serves: [{name: http, port: 8080, protocol: http, target: $APP}], externalAuthorizer: {target: $APP, headers: [x-k]}}",
	"Workload wiki/closed":   `{intercept: all, otherDestinations: refuse, dnsServers: [10.0.0.53], udpDestinations: ["10.0.0.1:123"]}`,
	"Workload $LONG/$LONG":   "{}",
	"Service wiki/$LONG":     "{workloads: [wiki], aliases: [allzz.wiki.test]}",
	"Exception wiki/plain":   `{finding: plaintext, subject: "wiki:http", peers: [10.0.0.0/8], ` + exceptionEnd,
	"Service wiki/api":       "{external: {hosts: [api.test], port: 443, tls: {ca: $CA}, credential: api, via: edge/out}}",
	"Credential wiki/api":    "{hosts: [api.test, zz.unused.test], header: {name: x-key, prefix: zz}}",
	"Service wiki/aws":       "{external: {hosts: [aws.test], port: 443, credential: aws, tls: {clientCertificate: mutual}}}",
	"Credential wiki/mutual": "{hosts: [aws.test], clientCertificate: {}}",
	"Credential wiki/aws":    "{hosts: [aws.test], aws: {service: s3, region: eu}}",
	"Service wiki/direct":    `{external: {hosts: [zz.direct.test, "*.zz.wild.test"], port: 443}}`,
	"Service wiki/through":   `{external: {hosts: [zz.through.test, "*.zz.through.test"], port: 443, via: edge/out}}`,
	"Service wiki/ranges":    `{external: {hosts: [zz.ftp.test, "*.zz.ftp.test"], port: 21, portRanges: [50000-50100], tls: {passthrough: true}}}`,
	"Service wiki/addresses": "{external: {addresses: [10.1.0.0/16], port: 5432, protocol: tcp, tls: {passthrough: true}}}",

	"Grant wiki/$LONG": `{from: {workloads: [web],
			users: {provider: corp, subjects: [s], claims: {groups: [g]}, acr: [a], amr: [m]}}, owner: o, reason: r,
		to: {services: [wiki], ports: [http], methods: [GET], paths: [/a/**, /bzz/*], userPaths: ["/uzz/{sub}/**"], except: [{methods: [GET], paths: [/a/x, /a/*/y]}]},
		when: {headers: {x-l: [v]}, sourceCIDRs: [127.0.0.0/8], cel: "request.headers['x-m'] != 'zz'",
			windows: [{zone: Europe/Berlin, days: [mon], start: "09:00", end: "17:00"}]}}`,
	"Grant wiki/sockets":    "{from: {namespaces: [wiki]}, to: {services: [wiki], ports: [http], upgrades: [websocket]}}",
	"Grant wiki/ports":      "{from: {workloads: [web]}, to: {services: [checked, addresses, ranges]}}",
	"Grant wiki/db":         "{from: {workloads: [web]}, to: {services: [wiki], ports: [db, $LONG]}}",
	"Grant wiki/external":   "{from: {workloads: [web]}, to: {services: [api, aws, direct, through], methods: [POST], paths: [/e]}, when: {headers: {x-n: [w]}}}",
	"Service wiki/nas":      "{external: {hosts: [zz.nas.test], port: 443}}",
	"EdgeRoute wiki/nas":    "{gateways: [edge/public], hosts: [nas.corp.example], rules: [{to: [{service: nas}]}]}",
	"Grant wiki/targets":    "{from: {gateways: [edge/public], users: {provider: $LONG, subjects: [s]}}, to: {services: [nas, addresses]}}",
	"Grant wiki/visitors":   "{from: {gateways: [edge/public], users: {provider: $LONG, subjects: [s]}}, to: {services: [wiki], ports: [http]}}",
	"Grant mesh/wide":       "{from: {segments: [$LONG]}, to: {namespaces: [wiki], ports: [http]}}",
	"Grant wiki/ally":       `{from: {spiffeIDs: ["spiffe://ally.example/zz"]}, to: {services: [wiki], ports: [http, db]}}`,
	"Block mesh/workloads":  "{workloads: [wiki/closed], services: [wiki/wiki], reason: r}",
	"Block mesh/namespaces": "{namespaces: [$LONG], reason: r}",
	"Block mesh/domains":    "{trustDomains: [ally.example], reason: r}",
	"Block mesh/ids":        `{spiffeIDs: ["spiffe://ally.example/zzb"], reason: r}`,
	"Block mesh/instances":  "{instances: [{id: aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa, workload: wiki/web, machine: " + strings.Repeat("b", 64) + "}], reason: r}",
	"Block mesh/users":      "{users: {provider: corp, subjects: [eve]}, reason: r}",
}

// parse returns the documents with the addresses and certificates of the world.
func (w *world) parse(t *testing.T, documents zttest.Documents) []*spec.Document {
	t.Helper()
	pairs := []string{"$LONG", strings.Repeat("n", 63), "\t", " "}
	for name, value := range map[string]string{
		"$ISSUER": w.Provider.Issuer(), "$JWKS": w.Provider.URL(demoidp.JWKS), "$CA": w.CA.PEM(), "$KEYS": specgen.JWKS(marker),
		"$APP": w.NewApp(),
	} {
		pairs = append(pairs, name, fmt.Sprintf("%q", value))
	}
	docs, problems := spec.Parse([]spec.File{
		{Name: "fixture.yaml", Content: []byte(strings.NewReplacer(pairs...).Replace(documents.YAML()))},
	})
	if problems = append(problems, spec.Check(docs, trustDomain)...); len(problems) > 0 {
		t.Fatalf("the fixture has these problems, want none:\n%v", problems)
	}
	return docs
}
