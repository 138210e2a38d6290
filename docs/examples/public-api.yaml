# An HTTP and gRPC API that partners call with bearer tokens, with a canary, limits and CORS.
# To try it, run: ztctl test -f public-api.yaml
apiVersion: ztmesh.dev/v1alpha1
kind: IdentityProvider
metadata: {namespace: mesh, name: partners}
spec:
  issuer: https://id.shop.example/realms/partners
  jwks: {uri: "https://id.shop.example/realms/partners/protocol/openid-connect/certs"}
  audiences: [shop-api]
  claims: [{name: scope}]
---
apiVersion: ztmesh.dev/v1alpha1
kind: Credential
metadata: {namespace: edge, name: api}
spec: {hosts: [api.shop.example], certificate: {}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: EdgeGateway
metadata: {namespace: edge, name: public}
spec:
  listeners: [{host: api.shop.example, namespaces: [shop], certificate: api}]
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec:
  serves: [{name: http, port: 8080, protocol: http}]
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders-next}
spec:
  serves: [{name: http, port: 8080, protocol: http}]
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: catalog}
spec:
  serves: [{name: grpc, port: 9000, protocol: grpc}]
---
apiVersion: ztmesh.dev/v1alpha1
kind: EdgeRoute
metadata: {namespace: shop, name: api}
spec:
  gateways: [edge/public]
  hosts: [api.shop.example]
  rules:
  - {paths: [/shop.v1.Catalog/*], to: [{service: catalog}]}
  - {paths: [/status], to: [{service: orders}], requestsPerMinute: 60}
  - {headers: {x-canary: [always]}, to: [{service: orders-next}]}
  - to: [{service: orders, weight: 100}, {service: orders-next, weight: 0}]
  requestsPerMinute: 600
  maxBodyBytes: 1048576
  cors: {origins: ["https://www.shop.example"]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: partners-read}
spec:
  from: {gateways: [edge/public], users: {provider: partners, claims: {scope: ["orders:read"]}}}
  to: {services: [orders, orders-next], methods: [GET], paths: [/orders/**]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: partners-browse}
spec:
  from: {gateways: [edge/public], users: {provider: partners, claims: {scope: ["orders:read"]}}}
  to: {services: [catalog], methods: [shop.v1.Catalog/ListProducts]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: public-status}
spec:
  from: {gateways: [edge/public], anonymous: true}
  to: {services: [orders], methods: [GET], paths: [/status]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Assertion
metadata: {namespace: shop, name: api}
spec:
  tests:
  - {as: {gateway: edge/public}, request: GET orders /status, want: allow}
  - {as: {gateway: edge/public, user: {provider: partners, subject: p, claims: {scope: ["orders:read"]}}}, request: GET orders /orders/7, want: allow}
  - {as: {gateway: edge/public, user: {provider: partners, subject: p, claims: {scope: ["orders:read"]}}}, request: POST orders /orders, want: deny}
  never:
  - {from: {anonymous: true}, to: {services: [orders, orders-next], paths: [/orders/**]}}
