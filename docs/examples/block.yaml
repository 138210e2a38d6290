# Blocks that deny a workload entirely, deny its calls to one service, and deny a user.
# To try it, run: ztctl test -f block.yaml
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: batch}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec:
  serves: [{name: http, port: 8080, protocol: http}]
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: stock}
spec:
  serves: [{name: http, port: 8080, protocol: http}]
---
apiVersion: ztmesh.dev/v1alpha1
kind: IdentityProvider
metadata: {namespace: mesh, name: corp}
spec:
  issuer: https://login.corp.example
  audiences: [shop]
  jwks: {uri: "https://login.corp.example/keys"}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: everybody}
spec:
  from: {namespaces: [shop]}
  to: {services: [orders, stock]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Block
metadata: {namespace: shop, name: web-is-compromised}
spec:
  workloads: [web]
  until: 2030-01-02T00:00:00Z
  reason: "INC-42: the private key was leaked"
---
apiVersion: ztmesh.dev/v1alpha1
kind: Block
metadata: {namespace: shop, name: batch-not-to-stock}
spec:
  workloads: [batch]
  services: [stock]
  reason: batch overloads the service
---
apiVersion: ztmesh.dev/v1alpha1
kind: Block
metadata: {namespace: mesh, name: eve-has-left}
spec:
  users: {provider: corp, subjects: [eve]}
  reason: left the company
---
apiVersion: ztmesh.dev/v1alpha1
kind: Block
metadata: {namespace: shop, name: stolen-machine}
spec:
  instances: [{id: 9d7e2c41f0a84b6c8e55aa10b3f2d4c6, workload: batch}]
  reason: the other instances of batch keep running
---
apiVersion: ztmesh.dev/v1alpha1
kind: Assertion
metadata: {namespace: shop, name: blocks}
spec:
  tests:
  - {as: {workload: web}, request: GET orders /, want: deny, at: 2030-01-01T23:59:59Z}
  - {as: {workload: web}, request: GET orders /, want: allow, at: 2030-01-02T00:00:00Z}
  - {as: {workload: batch}, request: GET orders /, want: allow}
  - {as: {workload: batch}, request: GET stock /, want: deny}
  - {as: {workload: batch, user: {provider: corp, subject: ada}}, request: GET orders /, want: allow}
  - {as: {workload: batch, user: {provider: corp, subject: eve}}, request: GET orders /, want: deny}
