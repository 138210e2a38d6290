# The Mesh holds mesh-wide settings. Its trust domain must match the value passed
# to `ztd init --trust-domain`.
apiVersion: ztmesh.dev/v1alpha1
kind: Mesh
metadata: {namespace: mesh, name: mesh}
spec:
  trustDomain: mesh.example
  # The dialed address selects the service, and ports accept any Host header.
  routing: address
---
# A Workload defines an identity, here spiffe://mesh.example/ns/demo/sa/web.
# This workload calls other services but does not serve any ports.
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: demo, name: web}
spec: {}
---
# A Workload that serves a port is also a service with the same name. Peers
# connect to port 8443, and the proxy forwards to the application at target.
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: demo, name: orders}
spec:
  serves:
  - {name: http, port: 8443, protocol: http, target: "127.0.0.1:8080"}
---
# A Grant allows requests. Any request that no Grant allows is denied.
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: demo, name: web-reads-orders}
spec:
  from: {workloads: [web]}
  to: {services: [orders], methods: [GET], paths: [/orders/**]}
---
# An Assertion tests the policy. An apply that would break a test is rejected.
apiVersion: ztmesh.dev/v1alpha1
kind: Assertion
metadata: {namespace: demo, name: orders-are-safe}
spec:
  tests:
  - {as: {workload: web}, request: GET orders /orders/7, want: allow, by: web-reads-orders}
  - {as: {workload: web}, request: DELETE orders /orders/7, want: deny}
