package agent_test

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/base64"
	"encoding/pem"
	"fmt"
	"math/big"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// everyKind is a spec that sets every field of the kinds that proxies depend on. Each field can be changed
// with a single text edit.
const everyKind = `apiVersion: ztmesh.dev/v1alpha1
kind: Mesh
metadata: {namespace: mesh, name: mesh}
spec:
  trustDomain: shop.example
  svidTTL: 3h
  maxConnectionAge: 31m
  adminLogins: [{users: {provider: idp, subjects: [ops]}, role: editor, namespaces: [shop], lifetime: 2h}]
  dnsSuffixes: [{suffix: corp.example, namespace: shop}]
  spire: {server: "spire.shop.example:8081", parents: [{namespace: yard, parents: ["spiffe://shop.example/hosts/*"]}]}
  trustDomainAliases: [old.example]
  kubernetes: [{name: east}]
  federation: [{trustDomain: partner.example, bundle: $CA1}, {trustDomain: other.example, bundle: $CA2}]
---
apiVersion: ztmesh.dev/v1alpha1
kind: Segment
metadata: {namespace: mesh, name: ops}
spec: {workloads: [ops/vault], admits: [lab, kit], requireUser: idp, svidTTL: 61m, maxConnectionAge: 21m}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Segment
metadata: {namespace: mesh, name: lab}
spec: {namespaces: [lab]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Segment
metadata: {namespace: mesh, name: kit}
spec: {workloads: [kit/tool]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Segment
metadata: {namespace: mesh, name: ward}
spec: {workloads: [ward/nurse]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: IdentityProvider
metadata: {namespace: mesh, name: idp}
spec:
  issuer: https://idp.example
  audiences: [shop]
  audienceClaim: client_id
  jwks: {inline: $KEYS1}
  clockSkew: 31s
  claims: [{name: team, path: [org, team], kind: string}, {name: level}]
  forward: {token: false, headers: {x-user: sub}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: IdentityProvider
metadata: {namespace: mesh, name: fetched}
spec: {issuer: https://keys.example, audiences: [shop], jwks: {uri: https://keys.example/jwks, ca: $CA1}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: mesh, name: keys}
spec: {finding: reserved-address, subject: fetched, peers: [127.0.0.0/8], owner: o, reason: r, until: 2040-01-01T00:00:00Z}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web, labels: {tier: front}, annotations: {note: a}}
spec: {tcpCalls: [{service: "db:pg", localPort: 15432}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec:
  serves:
  - name: http
    port: 8080
    target: 127.0.0.1:18080
    protocol: http
    healthPath: /healthz
    upgrades: [websocket]
    timeout: 41s
    idleTimeout: 42m
    maxConnections: 4300
    encodedSlashes: refuse
  - {name: spare, port: 8999, protocol: http}
  - {name: mail, port: 2525, protocol: tcp, serverFirst: true}
  externalAuthorizer: {target: "127.0.0.1:19191", timeout: 201ms, maxBodyBytes: 1024, headers: [x-opa]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: db}
spec: {serves: [{name: pg, port: 5432, protocol: tcp}, {name: raw, port: 5433, protocol: tcp}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: ops, name: vault}
spec: {serves: [{name: http, port: 8081, protocol: http, allowEncodedPaths: false}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: lab, name: bench}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: kit, name: tool}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: kit, name: spare}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: ward, name: nurse}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: yard, name: cart}
spec:
  attest:
    user: cart
    kubernetes: {cluster: east}
    x509: [{ca: $CA1, names: ["*.hosts.example"]}]
    tokens: [{instanceClaim: team, users: {subjects: [cart], provider: idp}}]
    aws: [{accounts: ["111122223333"], regions: [eu-central-1], certificates: $CA2}]
    spire: {parent: "spiffe://shop.example/hosts/1", selectors: ["unix:user:cart"]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: shop, name: all}
spec: {workloads: [orders]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: shop, name: pay}
spec:
  external:
    hosts: [api.pay.example]
    port: 8443
    protocol: http
    tls: {ca: $CA1}
    timeout: 51s
    idleTimeout: 52m
    maxConnections: 5300
    encodedSlashes: allow
---
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: shop, name: printer}
spec: {external: {hosts: [printer.example], port: 631, tls: {disabled: true}}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: shop, name: printer}
spec: {finding: plaintext-egress, subject: printer, owner: o, reason: r, until: 2040-01-01T00:00:00Z}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: shop, name: legacy}
spec: {finding: plaintext, subject: "orders:http", peers: [10.0.0.0/8], owner: who, reason: why, until: 2041-01-01T00:00:00Z}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: narrow}
spec:
  from:
    workloads: [web]
    users: {provider: idp, subjects: [ann], claims: {team: [red]}, acr: [gold], amr: [mfa], maxAge: 71m}
  to: {services: [orders], ports: [http], methods: [GET], paths: [/narrow]}
  when:
    headers: {x-team: [blue]}
    windows: [{zone: Europe/Berlin, days: [mon], start: "08:00", end: "18:00"}]
    sourceCIDRs: [127.0.0.0/8]
    cel: request.method != "PUT"
  owner: whose
  reason: wherefore
  until: 2042-01-01T00:00:00Z
  mode: enforce
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: sockets}
spec: {from: {namespaces: [lab]}, to: {services: [orders], ports: [http], upgrades: [websocket]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: any}
spec: {from: {anyWorkload: true}, to: {services: [orders], ports: [http], paths: [/any/**], except: [{methods: [PUT], paths: [/any/a]}]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: partner}
spec: {from: {spiffeIDs: ["spiffe://partner.example/app"]}, to: {services: [orders], ports: [http], paths: [/partner]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: tcp}
spec: {from: {workloads: [web]}, to: {services: [db], ports: [pg, raw]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: mail}
spec: {from: {workloads: [web]}, to: {services: [orders], ports: [mail]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: outside}
spec: {from: {workloads: [web]}, to: {services: [pay, printer]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: fetched}
spec: {from: {workloads: [web], users: {provider: fetched}}, to: {services: [orders], ports: [http], paths: [/fetched]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: ops, name: segment}
spec: {from: {segments: [lab]}, to: {services: [vault], paths: [/segment]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: mesh, name: wide}
spec: {from: {segments: [lab, kit]}, to: {allServices: true, ports: [http], paths: [/wide]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: mesh, name: namespaces}
spec: {from: {workloads: [lab/bench]}, to: {namespaces: [ops], ports: [http], paths: [/namespaces]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Block
metadata: {namespace: shop, name: workloads}
spec: {workloads: [ops/vault], services: [orders], reason: because, until: 2043-01-01T00:00:00Z}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Block
metadata: {namespace: mesh, name: namespaces}
spec: {namespaces: [kit], reason: r}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Block
metadata: {namespace: mesh, name: domains}
spec: {trustDomains: [partner.example], reason: r}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Block
metadata: {namespace: mesh, name: ids}
spec: {spiffeIDs: ["spiffe://partner.example/bad"], reason: r}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Block
metadata: {namespace: mesh, name: instances}
spec: {instances: [{id: aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa1, workload: shop/web}], reason: r}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Block
metadata: {namespace: mesh, name: users}
spec: {users: {provider: idp, subjects: [mallory]}, reason: r}
---
apiVersion: ztmesh.dev/v1alpha1
kind: EdgeGateway
metadata: {namespace: edge, name: out}
spec: {egress: {namespaces: [far], port: 15443}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: far, name: maps}
spec: {external: {hosts: [maps.example], port: 443, via: edge/out}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: far, name: maps}
spec: {from: {workloads: [shop/web]}, to: {services: [maps]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Credential
metadata: {namespace: shop, name: key}
spec: {hosts: [crm.example], header: {name: x-api-key, prefix: "Key "}, source: {vault: {path: kv/crm, key: current}}, rotateAfter: 700h}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Credential
metadata: {namespace: shop, name: client}
spec:
  hosts: [crm.example, erp.example]
  oauth: {tokenURL: "https://login.example/token", clientID: till, scopes: [read], parameters: {audience: erp}, ca: $CA2}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Credential
metadata: {namespace: shop, name: mutual}
spec: {hosts: ["api.pay.example"], clientCertificate: {}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Credential
metadata: {namespace: shop, name: signer}
spec: {hosts: [files.example], aws: {service: s3, region: us-east-1}, source: {kubernetes: {cluster: east, secret: files, key: profile}}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: shop, name: crm}
spec: {external: {hosts: [crm.example], port: 443, credential: key}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: shop, name: erp}
spec: {external: {hosts: [erp.example], port: 443, credential: client}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: shop, name: files}
spec: {external: {hosts: [files.example], port: 443, credential: signer}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: credentials}
spec: {from: {workloads: [web]}, to: {services: [crm, erp, files]}}
`

// exceptionOfPrinter is part of everyKind. The edit that enables TLS for the printer also removes this
// Exception, because unnecessary Exceptions are rejected.
const exceptionOfPrinter = `
---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: shop, name: printer}
spec: {finding: plaintext-egress, subject: printer, owner: o, reason: r, until: 2040-01-01T00:00:00Z}`

// withProxyCredential replaces withoutEndpoint, and adds a forward proxy that requires authentication.
const withProxyCredential = `other.example, bundle: $CA2}]
  forwardProxy: {url: "http://proxy.example:3128", credential: proxy}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Credential
metadata: {namespace: mesh, name: proxy}
spec: {hosts: [proxy.example], header: {name: proxy-authorization}}
---
`

func withProxyHolders(holders string) string {
	return strings.Replace(withProxyCredential, "credential: proxy", "credential: proxy, holders: "+holders, 1)
}

// withEndpoint gives a federated trust domain a bundle endpoint on a closed port.
const (
	withoutEndpoint = "other.example, bundle: $CA2}]\n---\n"
	withEndpoint    = `other.example, bundle: $CA2, endpoint: {url: "https://127.0.0.1:1/b"%s}}]
---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: mesh, name: near}
spec: {finding: reserved-address, subject: mesh, peers: [127.0.0.0/8], owner: o, reason: r, until: 2040-01-01T00:00:00Z}
---
`
)

// edit replaces a string that occurs exactly once in a spec.
type edit struct {
	from, to string
	// quiet is set if no running proxy depends on the field.
	quiet bool
}

// edits has one edit for each field. The test applies each of them to the original text.
var edits = map[protoreflect.FullName]edit{
	"Metadata.namespace":   {"mesh, name: namespaces}\nspec: {namespaces: [kit]", "kit, name: namespaces}\nspec: {namespaces: [kit]", false},
	"Metadata.name":        {"name: narrow}", "name: narrower}", false},
	"Metadata.labels":      {"{tier: front}", "{tier: back}", true},
	"Metadata.annotations": {"{note: a}", "{note: b}", true},

	"Mesh.trust_domain":              {"trustDomain: shop.example", "trustDomain: shop.example # never changes", true},
	"Mesh.svid_ttl":                  {"svidTTL: 3h", "svidTTL: 4h", true},
	"Mesh.return_within":             {"svidTTL: 3h", "svidTTL: 3h\n  returnWithin: 24h", true},
	"Mesh.max_connection_age":        {"maxConnectionAge: 31m", "maxConnectionAge: 32m", false},
	"Mesh.jwt_issuer":                {"maxConnectionAge: 31m", "maxConnectionAge: 31m\n  jwtIssuer: https://tokens.example", true},
	"Mesh.jwt_ttl":                   {"maxConnectionAge: 31m", "maxConnectionAge: 31m\n  jwtTTL: 9m", true},
	"Mesh.accept_external":           {"svidTTL: 3h", "svidTTL: 3h\n  acceptExternal: [ops/*]", true},
	"Mesh.accept_addresses":          {"svidTTL: 3h", "svidTTL: 3h\n  acceptAddresses: [{workload: ops/vault, addresses: [10.0.0.100]}]", true},
	"Mesh.networks":                  {"svidTTL: 3h", "svidTTL: 3h\n  networks: [{name: default}]", true},
	"Network.name":                   {"svidTTL: 3h", "svidTTL: 3h\n  networks: [{name: a, clusters: [west]}]", true},
	"Network.clusters":               {"svidTTL: 3h", "svidTTL: 3h\n  networks: [{name: a, clusters: [east]}]", true},
	"Network.cidrs":                  {"svidTTL: 3h", "svidTTL: 3h\n  networks: [{name: default, cidrs: [10.0.0.0/8]}]", true},
	"Network.routed":                 {"svidTTL: 3h", "svidTTL: 3h\n  networks: [{name: a, cidrs: [10.0.0.0/8], routed: true}]", true},
	"Network.reachable_from":         {"svidTTL: 3h", "svidTTL: 3h\n  networks: [{name: a, clusters: [east], reachableFrom: [default]}]", true},
	"Network.servers":                {"svidTTL: 3h", "svidTTL: 3h\n  networks: [{name: a, clusters: [east], servers: ['ztd.example:7401']}]", true},
	"Network.gateway":                {"svidTTL: 3h", "svidTTL: 3h\n  networks: [{name: a, clusters: [east], gateway: {addresses: ['127.0.0.1:1']}}]", false},
	"NetworkGateway.addresses":       {"svidTTL: 3h", "svidTTL: 3h\n  networks: [{name: a, clusters: [east], gateway: {addresses: ['localhost:1', '[::1]:1']}}]", false},
	"NetworkGateway.port":            {"svidTTL: 3h", "svidTTL: 3h\n  networks: [{name: a, clusters: [east], gateway: {addresses: ['127.0.0.1:1'], port: 16443}}]", false},
	"NetworkGateway.attest":          {"svidTTL: 3h", "svidTTL: 3h\n  networks: [{name: a, clusters: [east], gateway: {addresses: ['127.0.0.1:1'], attest: {}}}]", false},
	"Mesh.routing":                   {"svidTTL: 3h", "svidTTL: 3h\n  routing: name", false},
	"Mesh.access_log":                {"svidTTL: 3h", "svidTTL: 3h\n  accessLog: errors", false},
	"Mesh.envoy_stats":               {"svidTTL: 3h", "svidTTL: 3h\n  envoyStats: full", false},
	"Mesh.tracing":                   {"svidTTL: 3h", "svidTTL: 3h\n  tracing: {collector: 'http://otel.example:4317'}", false},
	"Tracing.collector":              {"svidTTL: 3h", "svidTTL: 3h\n  tracing: {collector: 'http://spans.example:4318'}", false},
	"Tracing.sample_percent":         {"svidTTL: 3h", "svidTTL: 3h\n  tracing: {collector: 'http://otel.example:4317', samplePercent: 0.5}", false},
	"Tracing.protocol":               {"svidTTL: 3h", "svidTTL: 3h\n  tracing: {collector: 'http://otel.example:4317', protocol: http}", false},
	"Tracing.ca":                     {"svidTTL: 3h", "svidTTL: 3h\n  tracing: {collector: 'https://otel.example:4317', ca: $CA3}", false},
	"Mesh.forward_proxy":             {"svidTTL: 3h", "svidTTL: 3h\n  forwardProxy: {url: 'http://proxy.example:3128'}", false},
	"ForwardProxy.url":               {"svidTTL: 3h", "svidTTL: 3h\n  forwardProxy: {url: 'https://proxy.example'}", false},
	"ForwardProxy.no_proxy":          {"svidTTL: 3h", "svidTTL: 3h\n  forwardProxy: {url: 'http://proxy.example:3128', noProxy: [keys.example, 10.0.0.0/8]}", false},
	"ForwardProxy.ca":                {"svidTTL: 3h", "svidTTL: 3h\n  forwardProxy: {url: 'https://proxy.example', ca: $CA3}", false},
	"ForwardProxy.credential":        {withoutEndpoint, withProxyCredential, false},
	"ForwardProxy.holders":           {withoutEndpoint, withProxyHolders("{}"), false},
	"ForwardProxyHolders.namespaces": {withoutEndpoint, withProxyHolders("{namespaces: [shop]}"), false},
	"ForwardProxyHolders.workloads":  {withoutEndpoint, withProxyHolders("{workloads: [shop/web]}"), false},
	"Mesh.vault_paths":               {"svidTTL: 3h", "svidTTL: 3h\n  vaultPaths: [{path: kv/pay, namespace: shop, hosts: [a.example]}]", true},
	"VaultPath.path":                 {"svidTTL: 3h", "svidTTL: 3h\n  vaultPaths: [{path: kv/*, namespace: shop, hosts: [a.example]}]", true},
	"VaultPath.namespace":            {"svidTTL: 3h", "svidTTL: 3h\n  vaultPaths: [{path: kv/pay, namespace: ops, hosts: [a.example]}]", true},
	"VaultPath.hosts":                {"svidTTL: 3h", "svidTTL: 3h\n  vaultPaths: [{path: kv/pay, namespace: shop, hosts: ['b.example:8443']}]", true},
	"VaultPath.via":                  {"svidTTL: 3h", "svidTTL: 3h\n  vaultPaths: [{path: kv/pay, namespace: shop, hosts: [a.example], via: edge/out}]", true},
	"VaultPath.custom_tls":           {"svidTTL: 3h", "svidTTL: 3h\n  vaultPaths: [{path: kv/pay, namespace: shop, hosts: [a.example], customTLS: true}]", true},
	"VaultPath.header":               {"svidTTL: 3h", "svidTTL: 3h\n  vaultPaths: [{path: kv/pay, namespace: shop, hosts: [a.example], header: {name: x-key}}]", true},
	"VaultPath.oauth":                {"svidTTL: 3h", "svidTTL: 3h\n  vaultPaths: [{path: kv/pay, namespace: shop, hosts: [a.example], oauth: {tokenURL: 'https://a.example/t', clientID: a}}]", true},
	"VaultPath.aws":                  {"svidTTL: 3h", "svidTTL: 3h\n  vaultPaths: [{path: kv/pay, namespace: shop, hosts: [a.example], aws: {service: s3, region: us-east-1}}]", true},
	"Mesh.refuse_without_workload":   {"svidTTL: 3h", "svidTTL: 3h\n  refuseWithoutWorkload: [shop]", true},
	"Mesh.root_rotation":             {"svidTTL: 3h", "svidTTL: 3h\n  rootRotation: manual", true},
	"Mesh.quotas":                    {"svidTTL: 3h", "svidTTL: 3h\n  quotas: [{namespaces: [shop], documents: 900}]", true},
	"Quota.namespaces":               {"svidTTL: 3h", "svidTTL: 3h\n  quotas: [{namespaces: [shop, ops], documents: 900}]", true},
	"Quota.documents":                {"svidTTL: 3h", "svidTTL: 3h\n  quotas: [{namespaces: [shop], documents: 901}]", true},
	"Quota.services":                 {"svidTTL: 3h", "svidTTL: 3h\n  quotas: [{namespaces: [shop], services: 900}]", true},
	"Quota.pairs":                    {"svidTTL: 3h", "svidTTL: 3h\n  quotas: [{namespaces: [shop], pairs: 9000}]", true},
	"Quota.virtual_address_percent":  {"svidTTL: 3h", "svidTTL: 3h\n  quotas: [{namespaces: [shop], virtualAddressPercent: 50}]", true},
	"Quota.memory_mib":               {"svidTTL: 3h", "svidTTL: 3h\n  quotas: [{namespaces: [shop], memoryMiB: 100}]", true},
	"Quota.addresses":                {"svidTTL: 3h", "svidTTL: 3h\n  quotas: [{namespaces: [shop], addresses: 900}]", true},
	"Quota.kubernetes_ports":         {"svidTTL: 3h", "svidTTL: 3h\n  quotas: [{namespaces: [shop], kubernetesPorts: 900}]", true},
	"Mesh.decisions":                 {"maxConnectionAge: 31m", "maxConnectionAge: 31m\n  decisions: {samplePercent: 5, learn: [ops]}", false},
	"Decisions.sample_percent":       {"maxConnectionAge: 31m", "maxConnectionAge: 31m\n  decisions: {samplePercent: 50}", false},
	"Decisions.learn":                {"maxConnectionAge: 31m", "maxConnectionAge: 31m\n  decisions: {learn: [shop]}", false},
	"Mesh.continuous":                {"maxConnectionAge: 31m", "maxConnectionAge: 31m\n  continuous: true", false},
	"Mesh.outage_target":             {"maxConnectionAge: 31m", "maxConnectionAge: 31m\n  outageTarget: 1h", true},
	"Mesh.trust_domain_aliases":      {"[old.example]", "[older.example]", false},
	"Mesh.admin_logins":              {"adminLogins: [", "adminLogins: [{users: {provider: idp, subjects: [boss]}, role: admin}, ", true},
	"AdminLogin.users":               {"subjects: [ops]", "subjects: [ops, sre]", true},
	"AdminLogin.role":                {"role: editor, namespaces: [shop]", "role: viewer", true},
	"AdminLogin.namespaces":          {"role: editor, namespaces: [shop]", "role: editor, namespaces: [ops]", true},
	"AdminLogin.lifetime":            {"lifetime: 2h", "lifetime: 3h", true},
	"Mesh.virtual_cidr":              {"maxConnectionAge: 31m", "maxConnectionAge: 31m\n  virtualCIDR: 10.77.0.0/16", false},
	"Mesh.dns_suffixes":              {"dnsSuffixes: [", "dnsSuffixes: [{suffix: old.example, namespace: ops}, ", true},
	"DNSSuffix.suffix":               {"suffix: corp.example", "suffix: corp2.example", true},
	"DNSSuffix.namespace":            {"suffix: corp.example, namespace: shop", "suffix: corp.example, namespace: ops", true},
	"Mesh.identity":                  {"maxConnectionAge: 31m", "maxConnectionAge: 31m\n  identity: ztmesh", true},
	"Mesh.spire":                     {"spire.shop.example:8081", "spire.shop.example:8082", true},
	"SPIRE.server":                   {"spire.shop.example:8081", "spire2.shop.example:8081", true},
	"SPIRE.parents":                  {"{namespace: yard, parents: [", "{namespace: lab, parents: [\"spiffe://shop.example/lab/*\"]}, {namespace: yard, parents: [", true},
	"SPIREParents.namespace":         {"{namespace: yard, parents: [", "{namespace: ward, parents: [\"spiffe://shop.example/ward/*\"]}, {namespace: yard, parents: [", true},
	"SPIREParents.parents":           {"spiffe://shop.example/hosts/*", "spiffe://shop.example/hosts/1", true},
	"Mesh.federation":                {", {trustDomain: other.example, bundle: $CA2}", "", false},

	"Mesh.kubernetes":                    {"{name: east}", "{name: east}, {name: west}", true},
	"KubernetesCluster.name":             {"{name: east}", "{name: west}", true},
	"KubernetesCluster.owns":             {"{name: east}", "{name: east, owns: [pods]}", true},
	"KubernetesCluster.pods_belong_to":   {"{name: east}", "{name: east, podsBelongTo: {pods: yard}}", true},
	"KubernetesCluster.domain":           {"{name: east}", "{name: east, domain: east.example}", true},
	"KubernetesCluster.provider":         {"{name: east}", "{name: east, provider: idp}", true},
	"Attest.kubernetes":                  {"    kubernetes: {cluster: east}\n", "", true},
	"KubernetesEvidence.cluster":         {"{cluster: east}", "{cluster: west}", true},
	"KubernetesEvidence.namespace":       {"{cluster: east}", "{cluster: east, namespace: yard}", true},
	"KubernetesEvidence.service_account": {"{cluster: east}", "{cluster: east, serviceAccount: carts}", true},

	"FederatedTrustDomain.trust_domain": {"{trustDomain: partner.example, bundle: $CA1}", "{trustDomain: partner.example, bundle: $CA1}, {trustDomain: third.example, bundle: $CA2}", false},
	"FederatedTrustDomain.bundle":       {"partner.example, bundle: $CA1", "partner.example, bundle: $CA3", true},
	"FederatedTrustDomain.endpoint":     {withoutEndpoint, fmt.Sprintf(withEndpoint, ""), true},
	"BundleEndpoint.url":                {withoutEndpoint, fmt.Sprintf(withEndpoint, ""), true},
	"BundleEndpoint.spiffe_id":          {withoutEndpoint, fmt.Sprintf(withEndpoint, `, spiffeID: "spiffe://other.example/bundle"`), true},

	"Workload.identity":            {"spec:\n  attest:\n    user: cart", "spec:\n  identity: spire\n  attest:\n    user: cart", true},
	"Attest.spire":                 {"unix:user:cart", "unix:user:horse", true},
	"SPIREEvidence.parent":         {"parent: \"spiffe://shop.example/hosts/1\"", "parent: \"spiffe://shop.example/hosts/2\"", true},
	"SPIREEvidence.selectors":      {"[\"unix:user:cart\"]", "[\"unix:user:cart\", \"unix:gid:7\"]", true},
	"Workload.serves":              {"port: 8999, protocol: http}", "port: 8999, protocol: http}\n  - {name: more, port: 8998, protocol: grpc}", false},
	"Workload.tcp_calls":           {"localPort: 15432}]", "localPort: 15432}, {service: 'db:raw', localPort: 15433}]", false},
	"Workload.address_cidrs":       {"port: 5433, protocol: tcp}]}", "port: 5433, protocol: tcp}], addressCIDRs: [10.0.0.0/8]}", true},
	"Workload.accept_external":     {"spec:\n  attest:\n    user: cart", "spec:\n  acceptExternal: [ops/*]\n  attest:\n    user: cart", true},
	"Workload.addresses":           {"port: 5433, protocol: tcp}]}", "port: 5433, protocol: tcp}], addresses: [10.0.0.100]}", false},
	"Workload.accept_addresses":    {"localPort: 15432}]}", "localPort: 15432}], acceptAddresses: [{workload: ops/vault, addresses: [10.0.0.100]}]}", true},
	"AcceptedAddresses.workload":   {"localPort: 15432}]}", "localPort: 15432}], acceptAddresses: [{workload: 'ops/*', addresses: [10.0.0.100]}]}", true},
	"AcceptedAddresses.addresses":  {"localPort: 15432}]}", "localPort: 15432}], acceptAddresses: [{workload: ops/vault, addresses: [10.0.0.0/24]}]}", true},
	"Workload.instance_ca":         {"localPort: 15432}]}", "localPort: 15432}], instanceCA: {}}", false},
	"Workload.terminate_tls":       {"localPort: 15432}]}", "localPort: 15432}], instanceCA: {}, terminateTLS: [crm]}", false},
	"InstanceCA.additional_roots":  {"localPort: 15432}]}", "localPort: 15432}], instanceCA: {additionalRoots: $CA1}}", false},
	"Workload.aliases":             {"port: 5433, protocol: tcp}]}", "port: 5433, protocol: tcp}], aliases: [database]}", false},
	"Workload.dns_servers":         {"localPort: 15432}]}", "localPort: 15432}], intercept: all, otherDestinations: refuse, dnsServers: [10.0.0.53]}", false},
	"Workload.access_log":          {"localPort: 15432}]}", "localPort: 15432}], accessLog: off}", false},
	"Workload.intercept":           {"localPort: 15432}]}", "localPort: 15432}], intercept: off}", false},
	"Workload.other_destinations":  {"localPort: 15432}]}", "localPort: 15432}], intercept: all, otherDestinations: refuse}", false},
	"Workload.other_udp":           {"localPort: 15432}]}", "localPort: 15432}], intercept: all, otherDestinations: refuse, otherUDP: refuse}", false},
	"Workload.udp_destinations":    {"localPort: 15432}]}", "localPort: 15432}], intercept: all, otherDestinations: refuse, udpDestinations: [\"10.0.0.5:123\"]}", false},
	"Workload.external_authorizer": {"allowEncodedPaths: false}]", "allowEncodedPaths: false}], externalAuthorizer: {target: '127.0.0.1:19192'}", false},

	"Workload.oauth2_proxy_headers":  {"  externalAuthorizer:", "  oauth2ProxyHeaders: x-forwarded\n  oauth2ProxyProvider: idp\n  externalAuthorizer:", false},
	"Workload.oauth2_proxy_provider": {"  externalAuthorizer:", "  oauth2ProxyHeaders: x-auth-request\n  oauth2ProxyProvider: fetched\n  externalAuthorizer:", false},

	"Workload.attest":              {"user: cart\n", "user: carts\n", true},
	"Attest.user":                  {"user: cart\n", "user: carts\n", true},
	"Attest.x509":                  {"*.hosts.example\"]}", "*.hosts.example\"]}, {ca: $CA3, names: [cart.example]}", true},
	"Attest.tokens":                {"tokens: [{", "tokens: [{users: {provider: idp, subjects: [job]}}, {", true},
	"Attest.aws":                   {"aws: [{", "aws: [{accounts: ['444455556666']}, {", true},
	"Attest.no_join_tokens":        {"user: cart\n", "user: cart\n    noJoinTokens: true\n", true},
	"CertificateEvidence.ca":       {"{ca: $CA1, names", "{ca: $CA2, names", true},
	"CertificateEvidence.names":    {"*.hosts.example", "*.machines.example", true},
	"TokenEvidence.users":          {"subjects: [cart]", "subjects: [carts]", true},
	"TokenEvidence.instance_claim": {"instanceClaim: team", "instanceClaim: sub", true},
	"AWSEvidence.accounts":         {"111122223333", "444455556666", true},
	"AWSEvidence.regions":          {"[eu-central-1]", "[eu-west-1]", true},
	"AWSEvidence.certificates":     {"certificates: $CA2", "certificates: $CA3", true},

	"ExternalAuthorizer.target":         {"127.0.0.1:19191", "127.0.0.1:19193", false},
	"ExternalAuthorizer.timeout":        {"201ms", "202ms", false},
	"ExternalAuthorizer.max_body_bytes": {"maxBodyBytes: 1024", "maxBodyBytes: 2048", false},
	"ExternalAuthorizer.headers":        {"[x-opa]", "[x-opa, x-opa-reason]", false},

	"Port.name":                {"name: spare, port", "name: spared, port", false},
	"Port.port":                {"port: 8080", "port: 8082", false},
	"Port.target":              {"127.0.0.1:18080", "127.0.0.1:18081", false},
	"Port.protocol":            {"port: 8081, protocol: http,", "port: 8081, protocol: http2,", false},
	"Port.health_path":         {"/healthz", "/ready", false},
	"Port.upgrades":            {"port: 8081, protocol: http,", "port: 8081, protocol: http, upgrades: [websocket],", false},
	"Port.grpc":                {"port: 8081, protocol: http,", "port: 8081, protocol: http, grpc: true,", false},
	"Port.server_first":        {"serverFirst: true", "serverFirst: false", false},
	"Port.allow_encoded_paths": {"allowEncodedPaths: false", "allowEncodedPaths: true", true},
	"Port.timeout":             {"timeout: 41s", "timeout: 44s", true},
	"Port.idle_timeout":        {"idleTimeout: 42m", "idleTimeout: 44m", true},
	"Port.max_connections":     {"maxConnections: 4300", "maxConnections: 4400", true},
	"Port.hosts":               {"encodedSlashes: refuse", "encodedSlashes: refuse\n    hosts: ['*.shop.example', '*.*.*.*']", false},
	"Port.per_connection":      {"encodedSlashes: refuse", "encodedSlashes: refuse\n    perConnection: true", false},
	"Port.continuous":          {"encodedSlashes: refuse", "encodedSlashes: refuse\n    continuous: true", false},
	"Port.authorize_once":      {"encodedSlashes: refuse", "encodedSlashes: refuse\n    authorizeOnce: true", true},
	"Port.affinity":            {"{name: pg, port: 5432, protocol: tcp}", "{name: pg, port: 5432, protocol: tcp, affinity: {caller: true}}", false},
	"Affinity.cookie":          {"encodedSlashes: refuse", "encodedSlashes: refuse\n    affinity: {cookie: SESSION}", false},
	"Affinity.opaque":          {"encodedSlashes: refuse", "encodedSlashes: refuse\n    affinity: {cookie: SESSION, opaque: true}", false},
	"Affinity.header":          {"encodedSlashes: refuse", "encodedSlashes: refuse\n    affinity: {header: X-Session}", false},
	"Affinity.caller":          {"encodedSlashes: refuse", "encodedSlashes: refuse\n    affinity: {caller: true}", false},
	"Port.encoded_slashes":     {"encodedSlashes: refuse", "encodedSlashes: allow", true},

	"Service.workloads":              {"{workloads: [orders]}", "{workloads: [db]}", false},
	"Service.aliases":                {"{workloads: [orders]}", "{workloads: [orders], aliases: [everything]}", false},
	"Service.external":               {"hosts: [printer.example], port: 631", "hosts: [printer.example], port: 632", false},
	"External.hosts":                 {"[api.pay.example]", "[api.pay.example, pay.example]", false},
	"External.port":                  {"port: 8443", "port: 8444", false},
	"External.protocol":              {"port: 8443\n    protocol: http\n", "port: 8443\n    protocol: http2\n", false},
	"External.tls":                   {"tls: {ca: $CA1}", "tls: {ca: $CA2}", false},
	"External.timeout":               {"timeout: 51s", "timeout: 54s", true},
	"External.idle_timeout":          {"idleTimeout: 52m", "idleTimeout: 54m", true},
	"External.max_connections":       {"maxConnections: 5300", "maxConnections: 5400", true},
	"External.encoded_slashes":       {"encodedSlashes: allow\n---", "encodedSlashes: refuse\n---", true},
	"External.ports":                 {"port: 8443", "ports: [443, 8443]", false},
	"External.port_ranges":           {"hosts: [printer.example], port: 631", "hosts: [printer.example], port: 631, portRanges: [9100-9102]", false},
	"External.addresses":             {"hosts: [printer.example], port: 631", "addresses: [192.0.2.0/24], port: 631", false},
	"External.server_first":          {"hosts: [printer.example], port: 631", "hosts: [printer.example], port: 631, protocol: tcp, serverFirst: true", false},
	"ExternalTLS.client_certificate": {"tls: {ca: $CA1}", "tls: {ca: $CA1, clientCertificate: mutual}", false},
	"ExternalTLS.passthrough":        {"tls: {ca: $CA1}", "tls: {ca: $CA1, passthrough: true}", false},
	"ExternalTLS.ca":                 {"tls: {ca: $CA1}", "tls: {ca: $CA3}", false},
	"ExternalTLS.disabled":           {", tls: {disabled: true}}}" + exceptionOfPrinter, "}}", false},
	"TCPCall.service":                {"\"db:pg\", localPort", "\"db:raw\", localPort", false},
	"TCPCall.local_port":             {"localPort: 15432", "localPort: 15434", false},

	"External.via":               {", via: edge/out", "", false},
	"EdgeGateway.egress":         {"{namespaces: [far], port: 15443}", "{namespaces: ['*'], port: 15445}", false},
	"EdgeGateway.attest":         {"port: 15443}", "port: 15443}, attest: {aws: [{accounts: ['999988887777']}]}", true},
	"EdgeGateway.address_cidrs":  {"port: 15443}", "port: 15443}, addressCIDRs: [127.0.0.0/8]", true},
	"GatewayEgress.namespaces":   {"namespaces: [far]", "namespaces: [far, near]", true},
	"GatewayEgress.port":         {"port: 15443", "port: 15444", false},
	"GatewayEgress.destinations": {"port: 15443", "port: 15443, destinations: [{hosts: [maps.example], ports: [443], namespaces: [far]}]", true},

	"External.credential":         {"credential: key", "credential: client", false},
	"Credential.hosts":            {"[crm.example, erp.example]", "[erp.example]", true},
	"Credential.header":           {"aws: {service: s3, region: us-east-1}", "header: {name: authorization}", false},
	"Credential.oauth":            {`header: {name: x-api-key, prefix: "Key "}`, `oauth: {tokenURL: "https://login.example/crm", clientID: crm}`, false},
	"Credential.aws":              {`header: {name: x-api-key, prefix: "Key "}`, "aws: {service: execute-api, region: us-east-2}", false},
	"Credential.source":           {", source: {vault: {path: kv/crm, key: current}}", "", true},
	"Credential.rotate_after":     {"rotateAfter: 700h", "rotateAfter: 701h", true},
	"HeaderCredential.name":       {"name: x-api-key", "name: x-api-token", false},
	"HeaderCredential.prefix":     {`prefix: "Key "`, `prefix: "Token "`, true},
	"OAuthCredential.token_url":   {"login.example/token", "login.example/v2/token", true},
	"OAuthCredential.client_id":   {"clientID: till", "clientID: desk", true},
	"OAuthCredential.scopes":      {"scopes: [read]", "scopes: [read, write]", true},
	"OAuthCredential.parameters":  {"{audience: erp}", "{resource: erp}", true},
	"OAuthCredential.ca":          {"erp}, ca: $CA2", "erp}, ca: $CA3", true},
	"AWSCredential.service":       {"service: s3", "service: sqs", false},
	"AWSCredential.region":        {"region: us-east-1", "region: us-west-2", false},
	"CredentialSource.vault":      {"kubernetes: {cluster: east, secret: files, key: profile}", "vault: {path: kv/files}", true},
	"CredentialSource.kubernetes": {"vault: {path: kv/crm, key: current}", "kubernetes: {cluster: east, secret: crm}", true},
	"VaultSecret.path":            {"path: kv/crm", "path: kv/shop/crm", true},
	"VaultSecret.key":             {"key: current", "key: next", true},
	"KubernetesSecret.cluster":    {"cluster: east, secret", "cluster: west, secret", true},
	"KubernetesSecret.secret":     {"secret: files", "secret: bucket", true},
	"KubernetesSecret.key":        {"key: profile", "key: config", true},

	"Grant.from":   {"from: {workloads: [lab/bench]}", "from: {workloads: [kit/tool]}", false},
	"Grant.to":     {"paths: [/namespaces]", "paths: [/namespaces, /more]", false},
	"Grant.owner":  {"owner: whose", "owner: mine", true},
	"Grant.reason": {"reason: wherefore", "reason: therefore", true},
	"Grant.when":   {"paths: [/partner]}}", "paths: [/partner]}, when: {headers: {x-a: [b]}}}", false},
	"Grant.until":  {"2042-01-01", "2042-02-01", false},
	"Grant.mode":   {"mode: enforce", "mode: shadow", false},
	"Grant.learn":  {"mode: enforce", "mode: enforce\n  learn: true", false},

	"Caller.workloads":    {"from:\n    workloads: [web]", "from:\n    workloads: [web, lab/bench]", false},
	"Caller.namespaces":   {"from: {namespaces: [lab]}", "from: {namespaces: [lab, kit]}", false},
	"Caller.any_workload": {"{anyWorkload: true}, to: {services: [orders]", "{workloads: [web]}, to: {services: [orders]", false},
	"Caller.segments":     {"{segments: [lab]}", "{segments: [lab, ops]}", false},
	"Caller.spiffe_ids":   {"spiffe://partner.example/app", "spiffe://partner.example/app2", false},
	"Caller.users":        {", users: {provider: fetched}", "", false},
	"Users.provider":      {"users: {provider: fetched}", "users: {provider: idp}", false},
	"Users.subjects":      {"[ann]", "[ann, bob]", false},
	"Users.claims":        {"{team: [red]}", "{team: [red], level: [high]}", false},
	"Users.acr":           {"[gold]", "[gold, silver]", false},
	"Users.amr":           {"[mfa]", "[mfa, hwk]", false},
	"Users.max_age":       {"maxAge: 71m", "maxAge: 72m", false},
	"Strings.values":      {"[blue]", "[blue, green]", false},
	"When.headers":        {"headers: {x-team:", "headers: {x-tenant: [c], x-team:", false},
	"When.windows":        {"end: \"18:00\"}]", "end: \"18:00\"}, {zone: UTC, start: \"01:00\", end: \"02:00\"}]", false},
	"When.source_cidrs":   {"sourceCIDRs: [127.0.0.0/8]", "sourceCIDRs: [127.0.0.0/16]", false},
	"When.cel":            {"!= \"PUT\"", "!= \"POST\"", false},
	"Window.zone":         {"Europe/Berlin", "Europe/Paris", false},
	"Window.days":         {"[mon]", "[mon, tue]", false},
	"Window.start":        {"\"08:00\"", "\"07:00\"", false},
	"Window.end":          {"end: \"18:00\"", "end: \"19:00\"", false},
	"Target.services":     {"services: [pay, printer]", "services: [pay]", false},
	"Target.ports":        {"ports: [pg, raw]", "ports: [pg]", false},
	"Target.methods":      {"methods: [GET]", "methods: [GET, HEAD]", false},
	"Target.paths":        {"/narrow", "/narrower", false},
	"Target.upgrades":     {", upgrades: [websocket]", "", false},
	"Target.namespaces":   {"to: {namespaces: [ops]", "to: {namespaces: [ops, shop]", false},
	"Target.except":       {", except: [{methods: [PUT], paths: [/any/a]}]", "", false},
	"Target.user_paths":   {"paths: [/fetched]", "paths: [/fetched], userPaths: ['/users/{sub}']", false},
	"Except.methods":      {"{methods: [PUT], paths", "{methods: [PUT, DELETE], paths", false},
	"Except.paths":        {"[/any/a]", "[/any/*/a]", false},
	"Target.all_services": {"allServices: true", "namespaces: [shop]", false},

	"Block.workloads":       {"{workloads: [ops/vault], services", "{workloads: [lab/bench], services", false},
	"Block.namespaces":      {"spec: {namespaces: [kit], reason", "spec: {namespaces: [kit, lab], reason", false},
	"Block.trust_domains":   {"trustDomains: [partner.example]", "trustDomains: [other.example]", false},
	"Block.spiffe_ids":      {"partner.example/bad", "partner.example/app", false},
	"Block.users":           {"subjects: [mallory]}", "subjects: [trudy]}", false},
	"Block.services":        {"services: [orders], reason", "services: [orders, db], reason", true},
	"Block.until":           {"2043-01-01", "2043-02-01", true},
	"Block.reason":          {"because", "since", true},
	"BlockedUsers.provider": {"idp, subjects: [mallory]", "fetched, subjects: [mallory]", false},
	"BlockedUsers.subjects": {"[mallory]", "[mallory, trudy]", false},

	"Block.instances":          {"workload: shop/web}]", "workload: shop/web}, {id: aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa3, workload: shop/web}]", false},
	"BlockedInstance.id":       {"aaa1, workload", "aaa2, workload", false},
	"BlockedInstance.workload": {"aaa1, workload: shop/web", "aaa1, workload: shop/orders", false},
	"BlockedInstance.machine":  {"aaa1, workload", "aaa1, machine: " + strings.Repeat("b", 64) + ", workload", true},

	"IdentityProvider.issuer":         {"issuer: https://idp.example", "issuer: https://idp2.example", false},
	"IdentityProvider.audiences":      {"  audiences: [shop]", "  audiences: [shop, app]", false},
	"IdentityProvider.jwks":           {"{inline: $KEYS1}", "{inline: $KEYS2}", false},
	"IdentityProvider.clock_skew":     {"clockSkew: 31s", "clockSkew: 32s", false},
	"IdentityProvider.claims":         {", {name: level}]", ", {name: level}, {name: third}]", true},
	"IdentityProvider.forward":        {"{x-user: sub}", "{x-user: sub, x-level: level}", false},
	"IdentityProvider.login_client":   {"  audiences: [shop]", "  audiences: [shop]\n  loginClient: shop", true},
	"IdentityProvider.login_redirect": {"  audiences: [shop]", "  audiences: [shop]\n  loginClient: shop\n  loginRedirect: http://localhost", true},
	"IdentityProvider.audience_claim": {"audienceClaim: client_id", "audienceClaim: azp", false},

	"IdentityProvider.subject_claim":       {"  audiences: [shop]", "  audiences: [shop]\n  subjectClaim: oid", false},
	"IdentityProvider.login_client_secret": {"  audiences: [shop]", "  audiences: [shop]\n  loginClient: shop\n  loginClientSecret: public", true},

	"JWKS.uri":             {"https://keys.example/jwks", "https://keys.example/keys", false},
	"JWKS.inline":          {"$KEYS1", "$KEYS3", false},
	"JWKS.ca":              {"jwks, ca: $CA1", "jwks, ca: $CA2", false},
	"Claim.name":           {"{name: level}", "{name: rank}", true},
	"Claim.path":           {"[org, team]", "[org, unit, team]", false},
	"Claim.kind":           {"kind: string", "kind: list", false},
	"Forward.groups_claim": {"{name: level}]\n  forward: {", "{name: level}, {name: groups, kind: list}]\n  forward: {groupsClaim: groups, ", true},
	"Forward.namespaces":   {"token: false", "token: false, namespaces: [elsewhere]", false},
	"Forward.token":        {"token: false", "token: true", false},
	"Forward.headers":      {"{x-user: sub}", "{x-subject: sub}", false},

	"Segment.namespaces":         {"spec: {namespaces: [lab]}", "spec: {namespaces: [lab, yard]}", false},
	"Segment.workloads":          {"{workloads: [kit/tool]}", "{workloads: [kit/tool, kit/spare]}", false},
	"Segment.admits":             {"admits: [lab, kit]", "admits: [lab, kit, ward]", true},
	"Segment.require_user":       {"requireUser: idp", "requireUser: fetched", false},
	"Segment.allow_preflight":    {"requireUser: idp", "requireUser: idp, allowPreflight: true", false},
	"Segment.continuous":         {"requireUser: idp", "requireUser: idp, continuous: true", false},
	"Segment.svid_ttl":           {"svidTTL: 61m", "svidTTL: 62m", true},
	"Segment.max_connection_age": {"maxConnectionAge: 21m", "maxConnectionAge: 22m", false},

	"Exception.finding": {"finding: plaintext, subject: \"orders:http\", peers: [10.0.0.0/8]", "finding: reserved-address, subject: pay, peers: [127.0.0.0/8]", false},
	"Exception.subject": {"\"orders:http\", peers", "\"db:pg\", peers", false},
	"Exception.peers":   {"[10.0.0.0/8]", "[10.0.0.0/9]", false},
	"Exception.owner":   {"owner: who,", "owner: whom,", true},
	"Exception.reason":  {"reason: why", "reason: whynot", true},
	"Exception.until":   {"2041-01-01", "2041-02-01", false},
}

// TestEveryField changes one spec field at a time. After each change, the receipt must show that all affected
// proxies enforce it, as confirmed by their agents.
func TestEveryField(t *testing.T) {
	t.Parallel()
	fields := slices.DeleteFunc(fieldsOf((&ztv1.Document{}).ProtoReflect().Descriptor()), func(name protoreflect.FullName) bool {
		_, ofIngress := ingressEdits[name]
		_, ofRoutes := routeEdits[name]
		return ofIngress || ofRoutes || slices.Contains(serverFields, name)
	})
	changeEachField(t, everyKind, fields, edits, "shop/web", "shop/orders", "ops/vault", "edge/out")
}

// changeEachField starts proxies for the workloads, and applies the edit of each field to a spec.
func changeEachField(t *testing.T, text string, fields []protoreflect.FullName, edits map[protoreflect.FullName]edit, workloads ...string) {
	c := cluster{mesh.New(t, mesh.Config{Tune: func(cfg *controlplane.Config) {
		cfg.Resolution = controlplane.Resolution{Resolver: closedAddress{}}
	}})}
	pairs := []string{}
	for i := range 3 {
		pairs = append(pairs, fmt.Sprintf("$CA%d", i+1), newCA(t), fmt.Sprintf("$KEYS%d", i+1), newKeys(t))
	}
	values := strings.NewReplacer(pairs...)
	c.Apply(values.Replace(text))
	c.startEnforcing(t, workloads...)
	for _, name := range fields {
		t.Run(strings.TrimPrefix(string(name), "zt.v1alpha1."), func(t *testing.T) {
			e, ok := edits[name]
			if strings.Count(text, e.from) != 1 || !ok {
				t.Fatalf("%q occurs %d times in the spec, want 1; each field needs an edit", e.from, strings.Count(text, e.from))
			}
			resp, err := c.apply(t, values.Replace(strings.Replace(text, e.from, e.to, 1)), false)
			if err != nil {
				t.Fatalf("applying the edit: %v %v", err, status.Convert(err).Details())
			}
			c.wantEnforced(t, resp.Revision)
			undone, err := c.apply(t, values.Replace(text), true)
			if err != nil {
				t.Fatalf("undoing the edit: %v %v", err, status.Convert(err).Details())
			}
			if len(undone.Affected) == 0 && !e.quiet {
				t.Error("the edit affects no proxy, want at least one")
			}
		})
	}
}

// longNames is a spec in which every name has the maximum length and contains every kind of allowed
// character. $L stands for a label, $H for a host, $X for a header and $T for a trust domain.
const longNames = `apiVersion: ztmesh.dev/v1alpha1
kind: Mesh
metadata: {namespace: mesh, name: $Lmesh}
spec: {trustDomain: $T, trustDomainAliases: [a$T], federation: [{trustDomain: b$T, bundle: $CA1}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: IdentityProvider
metadata: {namespace: mesh, name: $Lpeop}
spec:
  issuer: https://$H/$P
  audiences: ["$P"]
  jwks: {inline: $KEYS1}
  claims: [{name: "$Claim", path: ["$Claim", "https://$H/claim"]}]
  forward: {headers: {$X: "$Claim"}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: $Lspac, name: $Lcall}
spec: {tcpCalls: [{service: "$Lserv:$Lraws", localPort: 15432}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: $Lspac, name: $Lserv}
spec:
  serves:
  - {name: $Lhttp, port: 8080, protocol: http, healthPath: /$P}
  - {name: $Lraws, port: 5432, protocol: tcp}
  - {name: $Lmail, port: 2525, protocol: tcp, serverFirst: true}
  externalAuthorizer: {target: "127.0.0.1:19191", headers: [$Y, a$Y, b$Y, c$Y]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: $Lspac, name: $Lnick}
spec: {workloads: [$Lserv]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: $Lspac, name: $Louts}
spec: {external: {hosts: [$H], port: 443, tls: {ca: $CA1}}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: $Lspac, name: $Lgran}
spec:
  from: {workloads: [$Lcall], users: {provider: $Lpeop, claims: {"$Claim": ["$P"]}}}
  to: {services: [$Lserv], ports: [$Lhttp], paths: [/$P]}
  when: {headers: {$Z: ["$P"]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: $Lspac, name: $Lpart}
spec: {from: {spiffeIDs: ["spiffe://b$T/$P"]}, to: {services: [$Lserv], ports: [$Lhttp, $Lraws, $Lmail]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: $Lspac, name: $Ltcps}
spec: {from: {workloads: [$Lcall]}, to: {services: [$Lnick], ports: [$Lraws, $Lmail]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: $Lspac, name: $Lexts}
spec: {from: {workloads: [$Lcall]}, to: {services: [$Louts], paths: [/$P]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Block
metadata: {namespace: $Lspac, name: $Lbloc}
spec: {spiffeIDs: ["spiffe://b$T/bad"], services: [$Lserv], reason: r}
`

// TestLongNames checks that the longest names that the spec allows also work in certificates and in Envoy.
func TestLongNames(t *testing.T) {
	t.Parallel()
	fill := func(length int, part string) string { return strings.Repeat(part, length/len(part)+1)[:length] }
	label := fill(names.MaxLabel-4, "l")
	host := strings.Repeat(fill(names.MaxLabel, "h")+".", 3) + fill(names.MaxHost-3*(names.MaxLabel+1), "h")
	domain := fill(names.MaxTrustDomain-1, "t_t-t.")
	domain = domain[:len(domain)-1] + "t"
	c := cluster{mesh.New(t, mesh.Config{TrustDomain: domain, Tune: func(cfg *controlplane.Config) {
		cfg.Resolution = controlplane.Resolution{Resolver: closedAddress{}}
	}})}
	yaml := strings.NewReplacer(
		"$L", label, "$H", host, "$T", domain, "$P", fill(200, "p"), "$Claim", fill(64, "c"), "$CA1", newCA(t), "$KEYS1", newKeys(t),
		"$X", "x."+fill(names.MaxHeader-2, "x"), "$Y", "y."+fill(names.MaxHeader-3, "y"), "$Z", "z."+fill(names.MaxHeader-2, "z"),
	).Replace(longNames)
	resp, err := c.apply(t, yaml, false)
	if err != nil {
		t.Fatal(err, status.Convert(err).Details())
	}
	space := label + "spac/" + label
	c.startEnforcing(t, space+"call", space+"serv")
	c.wantEnforced(t, resp.Revision)
}

// startEnforcing starts an agent and a proxy for each workload, and waits until all proxies enforce the
// current revision.
func (c cluster) startEnforcing(t *testing.T, workloads ...string) {
	t.Helper()
	var addresses []string
	for _, workload := range workloads {
		cfg := withEnvoy(t, c.config(t, workload))
		start(t, cfg)
		addresses = append(addresses, cfg.Address)
	}
	c.Settle(addresses...)
}

// closedAddress is a resolver that resolves every name to a loopback address where nothing listens.
type closedAddress struct{}

func (closedAddress) LookupNetIP(context.Context, string, string) ([]netip.Addr, error) {
	return []netip.Addr{netip.MustParseAddr("127.250.250.250")}, nil
}

func (c cluster) apply(t *testing.T, yaml string, dryRun bool) (*ztv1.ApplyResponse, error) {
	t.Helper()
	return c.Admin().Apply(t.Context(), &ztv1.ApplyRequest{Files: []*ztv1.File{{Name: "spec.yaml", Content: []byte(yaml)}}, DryRun: dryRun})
}

// fieldsOf returns all spec fields of a document, including the fields of nested messages. It omits
// Assertions, because no proxy depends on them.
func fieldsOf(document protoreflect.MessageDescriptor) (out []protoreflect.FullName) {
	seen := map[protoreflect.FullName]bool{"zt.v1alpha1.Assertion": true}
	var walk func(protoreflect.MessageDescriptor)
	walk = func(m protoreflect.MessageDescriptor) {
		if seen[m.FullName()] || m.ParentFile().Package() != "zt.v1alpha1" {
			return
		}
		seen[m.FullName()] = true
		for i := range m.Fields().Len() {
			f := m.Fields().Get(i)
			if m != document && !m.IsMapEntry() {
				out = append(out, protoreflect.FullName(strings.TrimPrefix(string(f.FullName()), "zt.v1alpha1.")))
			}
			if f.Message() != nil {
				walk(f.Message())
			}
		}
	}
	walk(document)
	return out
}

// newCA returns a new CA certificate as a quoted string for a YAML document.
func newCA(t *testing.T) string {
	t.Helper()
	key := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))(t)
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "test"}, NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(24 * time.Hour),
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
	}
	der := must(x509.CreateCertificate(rand.Reader, template, template, key.Public(), key))(t)
	return fmt.Sprintf("%q", pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}))
}

// newKeys returns a JWK Set with a new key as a quoted string for a YAML document.
func newKeys(t *testing.T) string {
	t.Helper()
	point := must(must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))(t).PublicKey.Bytes())(t)
	part := base64.RawURLEncoding.EncodeToString
	return fmt.Sprintf("%q", fmt.Sprintf(`{"keys": [{"kty": "EC", "crv": "P-256", "use": "sig", "alg": "ES256", "kid": "k", "x": %q, "y": %q}]}`, part(point[1:33]), part(point[33:])))
}
