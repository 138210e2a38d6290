# An HTTP API and a database that are reached through an egress gateway.
# To try it, run: ztctl test -f egress-gateway.yaml
apiVersion: ztmesh.dev/v1alpha1
kind: EdgeGateway
metadata: {namespace: edge, name: out}
spec:
  egress:
    namespaces: [shop]
    destinations:
    - {hosts: [api.cards.example], ports: [443], namespaces: [shop]}
    - {hosts: [db.warehouse.example], ports: [5432], namespaces: [shop]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: checkout}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: shop, name: cards}
spec:
  external: {hosts: [api.cards.example], port: 443, via: edge/out}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: shop, name: warehouse}
spec:
  external: {hosts: [db.warehouse.example], port: 5432, tls: {passthrough: true}, via: edge/out}
---
# Grants name the external services. They never name the gateway.
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: checkout-charges}
spec:
  from: {workloads: [checkout]}
  to: {services: [cards], methods: [POST], paths: [/v1/charges]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: checkout-queries}
spec:
  from: {workloads: [checkout]}
  to: {services: [warehouse]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Assertion
metadata: {namespace: shop, name: gateway}
spec:
  tests:
  - {as: {workload: checkout}, request: POST cards /v1/charges, want: allow, by: checkout-charges}
  - {as: {workload: checkout}, request: GET cards /v1/customers, want: deny}
  - {as: {workload: checkout}, request: TCP warehouse, want: allow, by: checkout-queries}
