# Each network has one workload that serves every protocol and calls the others. The workload orders runs in both sites.
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec: {serves: [{name: http, port: 8080, protocol: http}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: catalog}
spec:
  attest: {kubernetes: {cluster: main}}
  serves:
  - {name: http, port: 8080, protocol: http, upgrades: [websocket]}
  - {name: grpc, port: 9090, protocol: grpc}
  - {name: greeter, port: 5432, protocol: tcp, serverFirst: true}
  - {name: sql, port: 5433, protocol: tcp}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: billing}
spec:
  serves:
  - {name: http, port: 8080, protocol: http, upgrades: [websocket]}
  - {name: grpc, port: 9090, protocol: grpc}
  - {name: greeter, port: 5432, protocol: tcp, serverFirst: true}
  - {name: sql, port: 5433, protocol: tcp}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: stock}
spec:
  serves:
  - {name: http, port: 8080, protocol: http, upgrades: [websocket]}
  - {name: grpc, port: 9090, protocol: grpc}
  - {name: greeter, port: 5432, protocol: tcp, serverFirst: true}
  - {name: sql, port: 5433, protocol: tcp}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: catalog}
spec: {from: {workloads: [billing, stock]}, to: {services: [catalog], ports: [http, grpc, greeter, sql]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: billing}
spec: {from: {workloads: [catalog, stock]}, to: {services: [billing], ports: [http, grpc, greeter, sql]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: stock}
spec: {from: {workloads: [catalog, billing]}, to: {services: [stock], ports: [http, grpc, greeter, sql]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: orders}
spec: {from: {workloads: [catalog, billing, stock]}, to: {services: [orders]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: sockets}
spec: {from: {workloads: [catalog, billing, stock]}, to: {services: [catalog, billing, stock], ports: [http], upgrades: [websocket]}}
