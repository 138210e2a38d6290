package agent_test

import (
	"maps"
	"slices"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"
)

// everyIngressField is like everyKind, but has the fields with which requests enter the mesh. The gateway edge/idle has no
// instance, so that no proxy listens on all addresses.
const everyIngressField = `apiVersion: ztmesh.dev/v1alpha1
kind: IdentityProvider
metadata: {namespace: mesh, name: idp}
spec: {issuer: https://idp.example, audiences: [shop], jwks: {inline: $KEYS1}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: IdentityProvider
metadata: {namespace: mesh, name: other}
spec: {issuer: https://other.example, audiences: [shop], jwks: {inline: $KEYS2}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Credential
metadata: {namespace: edge, name: wild}
spec: {hosts: ["*.corp.example"], certificate: {}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Credential
metadata: {namespace: edge, name: spare}
spec: {hosts: ["*.corp.example", spare.example], certificate: {}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Credential
metadata: {namespace: edge, name: client}
spec: {hosts: [idp.example], loginClient: {}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Credential
metadata: {namespace: edge, name: unused}
spec: {hosts: [unused.example], header: {name: x-key}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: EdgeGateway
metadata: {namespace: edge, name: public}
spec:
  listeners:
  - {host: "*.corp.example", port: 8443, publicPort: 443, namespaces: [shop], certificate: wild}
  - {host: shop.example, port: 8444, acme: true}
  - {host: "*", scheme: http, port: 8447, namespaces: [shop]}
  httpPort: 8480
  destinations: [{hosts: [db.example], addresses: [192.0.2.0/24], ports: [5432, 5433], namespaces: [shop, lab]}]
  acme: {directory: "https://ca.example/directory", email: ops@corp.example, ca: $CA1}
  login: {provider: idp, host: login.corp.example, client: edge, credential: client, lifetime: 7h, recheck: 3m, scopes: [email]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: EdgeGateway
metadata: {namespace: edge, name: idle}
spec: {listeners: [{host: idle.corp.example, namespaces: [shop], certificate: spare}], allAddresses: true}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: wiki}
spec: {serves: [{name: http, port: 8080, protocol: http}, {name: admin, port: 8081, protocol: http}, {name: ssh, port: 2222, protocol: tcp}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: next}
spec: {serves: [{name: http, port: 8080, protocol: http}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: EdgeRoute
metadata: {namespace: shop, name: wiki}
spec:
  gateways: [edge/public]
  hosts: [wiki.corp.example]
  requestsPerMinute: 600
  maxBodyBytes: 70000
  cors: {origins: ["https://app.example"], methods: [PUT], headers: [x-app], exposeHeaders: [x-page], credentials: true, maxAge: 11m}
  rules:
  - {paths: [/old], redirect: {host: docs.example, path: /new, status: 301}}
  - {paths: [/former/**], redirect: {prefix: /moved}}
  - {paths: [/api/**], query: {version: [beta]}, rewrite: {prefix: /inner}, to: [{service: wiki, port: http}]}
  - paths: [/upload]
    methods: [POST]
    headers: {x-beta: [enabled]}
    to: [{service: wiki, port: http, weight: 9}, {service: next}]
    requestHeaders: {set: {x-set: one}, add: {x-add: two}, remove: [x-remove]}
    responseHeaders: {set: {x-frame-options: DENY}}
    requestsPerMinute: 50
    maxBodyBytes: 8000
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: visitors}
spec: {from: {gateways: [edge/public], anonymous: true}, to: {services: [wiki, next], ports: [http]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: shell}
spec:
  from: {gateways: [edge/public], users: {provider: idp}}
  to: {services: [wiki], ports: [ssh]}
  onRequest: {approvers: {provider: idp, subjects: [boss]}, maxDuration: 2h}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: shop, name: managed}
spec: {external: {hosts: [db.example], port: 5432, tls: {passthrough: true}}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: analysts}
spec: {from: {users: {subjects: [ada], provider: idp}, gateways: [edge/public]}, to: {services: [managed]}}
`

// serverFields lists the fields that no spec can set. The tests of access requests create and enforce approvals, and
// those of the Gateway API derive documents.
var serverFields = []protoreflect.FullName{
	"Grant.approval", "Approval.grant", "Approval.request", "Approval.approver", "KubernetesSecret.namespace", "Metadata.derived_from",
	"DerivedFrom.kind", "DerivedFrom.namespace", "DerivedFrom.name", "DerivedFrom.created", "DerivedFrom.fallback", "RouteRule.acme_thumbprint",
}

// ingressEdits has one edit of everyIngressField for each field. Only the servers use most of the quiet fields, so the
// tests of logins, certificates and access requests check their effect.
var ingressEdits = map[protoreflect.FullName]edit{
	"Credential.certificate":        {"header: {name: x-key}", "certificate: {}", true},
	"Credential.client_certificate": {"header: {name: x-key}", "clientCertificate: {}", true},
	"Credential.login_client":       {"header: {name: x-key}", "loginClient: {}", true},

	"EdgeGateway.listeners":               {"  httpPort:", "  - {host: new.corp.example, port: 8445, certificate: wild}\n  httpPort:", false},
	"EdgeGateway.acme":                    {`directory", email: ops@corp.example, ca: $CA1}`, `directory"}`, true},
	"EdgeGateway.login":                   {"  login: {", "  # login: {", false},
	"EdgeGateway.http_port":               {"httpPort: 8480", "httpPort: 8481", false},
	"EdgeGateway.all_addresses":           {", allAddresses: true", "", true},
	"EdgeGateway.destinations":            {"destinations: [", "destinations: [{hosts: [nas.example], ports: [443]}, ", true},
	"GatewayDestination.hosts":            {"[db.example], addresses", "[db.example, nas.example], addresses", true},
	"GatewayDestination.addresses":        {"192.0.2.0/24", "192.0.2.0/25", true},
	"GatewayDestination.ports":            {"[5432, 5433]", "[5432]", true},
	"GatewayDestination.namespaces":       {"[shop, lab]", "[shop]", true},
	"GatewayListener.host":                {"host: shop.example", "host: store.example", false},
	"GatewayListener.port":                {"port: 8443", "port: 8446", false},
	"GatewayListener.scheme":              {`"*", scheme: http`, "new.corp.example, certificate: spare", false},
	"GatewayListener.namespaces":          {"[shop], certificate: wild", "[shop, yard], certificate: wild", true},
	"GatewayListener.certificate":         {"certificate: wild", "certificate: spare", false},
	"GatewayListener.acme":                {"certificate: wild", "acme: true", false},
	"GatewayListener.proxy_protocol":      {"port: 8444", "port: 8444, proxyProtocol: true", false},
	"GatewayListener.trusted_hops":        {"port: 8444", "port: 8444, trustedHops: 1", false},
	"GatewayListener.load_balancer_cidrs": {"port: 8444", "port: 8444, trustedHops: 1, loadBalancerCIDRs: [10.1.0.0/16]", false},
	"GatewayListener.public_port":         {"publicPort: 443", "publicPort: 4443", false},
	"ACME.directory":                      {"ca.example/directory", "ca.example/v2", true},
	"ACME.email":                          {"ops@", "pki@", true},
	"ACME.ca":                             {"$CA1", "$CA2", true},
	"GatewayLogin.provider":               {"provider: idp, host", "provider: other, host", false},
	"GatewayLogin.host":                   {"login.corp.example", "sso.corp.example", false},
	"GatewayLogin.client":                 {"client: edge", "client: door", true},
	"GatewayLogin.credential":             {", credential: client", "", true},
	"GatewayLogin.lifetime":               {"lifetime: 7h", "lifetime: 6h", true},
	"GatewayLogin.recheck":                {"recheck: 3m", "recheck: 2m", true},
	"GatewayLogin.max_unchecked":          {"recheck: 3m", "recheck: 3m, maxUnchecked: 1h", true},
	"GatewayLogin.allow_unchecked":        {"recheck: 3m", "recheck: 3m, allowUnchecked: true", true},
	"GatewayLogin.reveal_port_names":      {"recheck: 3m", "recheck: 3m, revealPortNames: true", false},
	"GatewayLogin.scopes":                 {"[email]", "[email, groups]", true},

	"EdgeRoute.gateways":            {"[edge/public]\n  hosts: [wiki.corp.example]", "[edge/idle]\n  hosts: [idle.corp.example]", false},
	"EdgeRoute.hosts":               {"[wiki.corp.example]", "[wiki.corp.example, docs.corp.example]", false},
	"EdgeRoute.schemes":             {"[wiki.corp.example]", "[wiki.corp.example]\n  schemes: [http, https]", false},
	"EdgeRoute.rules":               {"maxBodyBytes: 8000", "maxBodyBytes: 8000\n  - to: [{service: wiki, port: admin}]", false},
	"EdgeRoute.requests_per_minute": {"requestsPerMinute: 600", "requestsPerMinute: 601", false},
	"EdgeRoute.max_body_bytes":      {"maxBodyBytes: 70000", "maxBodyBytes: 70001", false},
	"EdgeRoute.cors":                {"  cors:", "  # cors:", false},
	"EdgeRoute.api_hosts":           {"  maxBodyBytes: 70000", "  apiHosts: [api.corp.example]\n  maxBodyBytes: 70000", true},
	"RouteRule.paths":               {"[/upload]", "[/upload, /files/**]", false},
	"RouteRule.methods":             {"[POST]", "[POST, PATCH]", false},
	"RouteRule.headers":             {"x-beta:", "x-canary:", false},
	"RouteRule.query":               {"version: [beta]", "version: [gamma]", false},
	"RouteRule.rewrite":             {"rewrite: {prefix: /inner}, ", "", false},
	"RouteRewrite.path":             {"prefix: /inner", "path: /inner", false},
	"RouteRewrite.prefix":           {"prefix: /inner", "prefix: /", false},
	"RouteRedirect.prefix":          {"prefix: /moved", "prefix: /gone", false},
	"RouteRule.to":                  {", {service: next}", "", false},
	"RouteRule.redirect":            {"redirect: {host: docs.example, path: /new, status: 301}", "to: [{service: next}]", false},
	"RouteRule.request_headers":     {"  requestHeaders:", "  # requestHeaders:", false},
	"RouteRule.response_headers":    {"  responseHeaders:", "  # responseHeaders:", false},
	"RouteRule.requests_per_minute": {"requestsPerMinute: 50", "requestsPerMinute: 51", false},
	"RouteRule.max_body_bytes":      {"maxBodyBytes: 8000", "maxBodyBytes: 8001", false},
	"RouteBackend.service":          {"wiki, port: http, weight: 9}, {service: next}", "next, port: http, weight: 9}", false},
	"RouteBackend.port":             {"port: http, weight", "port: admin, weight", false},
	"RouteBackend.weight":           {"weight: 9", "weight: 3", false},
	"RouteRedirect.host":            {"docs.example", "help.example:8443", false},
	"RouteRedirect.path":            {"path: /new", "path: /newer", false},
	"RouteRedirect.port":            {"prefix: /moved", "prefix: /moved, port: 443", false},
	"RouteRedirect.scheme":          {"status: 301", "status: 301, scheme: http", false},
	"RouteRedirect.status":          {"status: 301", "status: 308", false},
	"HeaderChanges.set":             {"x-set: one", "x-set: 100%", false},
	"HeaderChanges.add":             {"x-add: two", "x-add: three", false},
	"HeaderChanges.remove":          {"[x-remove]", "[x-remove, x-drop]", false},
	"CORS.origins":                  {"https://app.example", "https://app.example:8443", false},
	"CORS.methods":                  {"[PUT]", "[PUT, GET]", false},
	"CORS.headers":                  {"[x-app]", "[x-app, x-more]", false},
	"CORS.expose_headers":           {"[x-page]", "[x-total]", false},
	"CORS.credentials":              {", credentials: true", "", false},
	"CORS.max_age":                  {"maxAge: 11m", "maxAge: 12m", false},

	"Caller.gateways":        {"[edge/public], anonymous", "[edge/public, edge/idle], anonymous", false},
	"Caller.anonymous":       {"anonymous: true", "users: {provider: idp}", false},
	"Grant.on_request":       {"  onRequest:", "  # onRequest:", false},
	"OnRequest.approvers":    {"[boss]", "[boss, deputy]", true},
	"OnRequest.max_duration": {"maxDuration: 2h", "maxDuration: 3h", true},
}

// TestEveryIngressField is like TestEveryField, with a gateway and one of its backends.
func TestEveryIngressField(t *testing.T) {
	t.Parallel()
	changeEachField(t, everyIngressField, slices.Sorted(maps.Keys(ingressEdits)), ingressEdits, "edge/public", "shop/wiki")
}
