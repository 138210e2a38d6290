# An etcd cluster whose members and clients are joining the mesh. See guides/clustered-software.md.
# Replace the addresses, set "until" a few days ahead, and delete the Exceptions when all hosts have joined.
# Port 2379 is tcp because it carries both gRPC and HTTP/1.1. A port from --listen-metrics-urls can be http.
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: etcd}
spec:
  serves:
  - {name: client, port: 2379, protocol: tcp}
  - {name: peer, port: 2380, protocol: tcp}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: etcd-members}
spec: {from: {workloads: [etcd]}, to: {services: [etcd], ports: [peer]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: etcd-clients}
spec: {from: {workloads: [web]}, to: {services: [etcd], ports: [client]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: shop, name: etcd-members-joining}
spec:
  finding: plaintext
  subject: "etcd:peer"
  peers: [10.0.0.11/32, 10.0.0.12/32, 10.0.0.13/32]
  owner: platform
  reason: the members are joining the mesh
  until: 2031-06-30T00:00:00Z
---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: shop, name: etcd-clients-joining}
spec:
  finding: plaintext
  subject: "etcd:client"
  peers: [10.0.0.20/32]
  owner: platform
  reason: the clients are joining the mesh
  until: 2031-06-30T00:00:00Z
