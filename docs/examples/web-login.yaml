# A wiki that the group staff reaches through a gateway with a login.
# To try it, run: ztctl test -f web-login.yaml
apiVersion: ztmesh.dev/v1alpha1
kind: IdentityProvider
metadata: {namespace: mesh, name: corp}
spec:
  issuer: https://id.corp.example/realms/corp
  jwks: {uri: "https://id.corp.example/realms/corp/protocol/openid-connect/certs"}
  audiences: [corp-api]            # applies to bearer tokens, not to logins
  claims: [{name: groups, kind: list}]
---
apiVersion: ztmesh.dev/v1alpha1
kind: Credential
metadata: {namespace: edge, name: wild}
spec: {hosts: ["*.corp.example"], certificate: {}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Credential
metadata: {namespace: edge, name: client}
spec: {hosts: [id.corp.example], loginClient: {}}   # the host of the token endpoint
---
apiVersion: ztmesh.dev/v1alpha1
kind: EdgeGateway
metadata: {namespace: edge, name: public}
spec:
  listeners: [{host: "*.corp.example", namespaces: [wiki], certificate: wild}]
  login: {provider: corp, host: login.corp.example, client: edge, credential: client}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: wiki, name: wiki}
spec:
  serves: [{name: http, port: 8080, protocol: http, upgrades: [websocket]}]
---
apiVersion: ztmesh.dev/v1alpha1
kind: EdgeRoute
metadata: {namespace: wiki, name: wiki}
spec:
  gateways: [edge/public]
  hosts: [wiki.corp.example]
  rules: [{to: [{service: wiki}]}]
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: wiki, name: staff}
spec:
  from: {gateways: [edge/public], users: {provider: corp, claims: {groups: [staff]}}}
  to: {services: [wiki]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: wiki, name: staff-sockets}
spec:
  from: {gateways: [edge/public], users: {provider: corp, claims: {groups: [staff]}}}
  to: {services: [wiki], upgrades: [websocket]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Assertion
metadata: {namespace: wiki, name: staff-only}
spec:
  tests:
  - {as: {gateway: edge/public}, request: "GET https://wiki.corp.example/", want: deny}
  - {as: {gateway: edge/public, user: {provider: corp, subject: ben}}, request: "GET https://wiki.corp.example/", want: deny}
  - as: {gateway: edge/public, user: {provider: corp, subject: anna, claims: {groups: [staff]}}}
    request: GET https://wiki.corp.example/
    want: allow
  never:
  - {from: {anonymous: true}, to: {services: [wiki]}}
