# The documents in each of the suite's namespaces. All backends use the default service account, so they are one workload.
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {name: backends}
spec:
  attest: {kubernetes: {cluster: main, serviceAccount: default}}
  serves:
  - {name: http, port: 3000, protocol: http, grpc: true, upgrades: [websocket]}
  - {name: h2c, port: 3001, protocol: http2}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {name: gateways}
spec:
  from: {gateways: ["gateway-conformance-infra/*"], anonymous: true}
  to: {services: [backends], ports: [http, h2c]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {name: websockets}
spec:
  from: {gateways: ["gateway-conformance-infra/*"], anonymous: true}
  to: {services: [backends], ports: [http], upgrades: [websocket]}
