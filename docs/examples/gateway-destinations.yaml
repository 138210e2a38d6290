# A managed database and an HTTPS appliance without agents, which the group sre reaches through a gateway.
# To try it, run: ztctl validate -f gateway-destinations.yaml
apiVersion: ztmesh.dev/v1alpha1
kind: EdgeGateway
metadata: {namespace: edge, name: public}
spec:
  listeners: [{host: "*.corp.example", namespaces: [shop], certificate: wild}]
  login: {provider: corp, host: login.corp.example, client: edge}
  destinations:
    - {hosts: ["*.db.cloud.example"], ports: [5432], namespaces: [shop]}
    - {hosts: [nas.office.example], ports: [443], namespaces: [shop]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: shop, name: reports}
spec:
  external: {hosts: [reports.db.cloud.example], port: 5432, protocol: tcp, tls: {passthrough: true}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: shop, name: nas}
spec:
  external: {hosts: [nas.office.example], port: 443}
---
apiVersion: ztmesh.dev/v1alpha1
kind: EdgeRoute
metadata: {namespace: shop, name: nas}
spec:
  gateways: [edge/public]
  hosts: [nas.corp.example]
  rules: [{to: [{service: nas}]}]
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: operators}
spec:
  from:
    gateways: [edge/public]
    users: {provider: corp, claims: {groups: [sre]}}
  to: {services: [reports, nas]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Credential
metadata: {namespace: edge, name: wild}
spec: {hosts: ["*.corp.example"], certificate: {}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: IdentityProvider
metadata: {namespace: mesh, name: corp}
spec:
  issuer: https://id.corp.example/realms/corp
  jwks: {uri: "https://id.corp.example/realms/corp/protocol/openid-connect/certs"}
  audiences: [corp-api]
  claims: [{name: groups, kind: list}]
