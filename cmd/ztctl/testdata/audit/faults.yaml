# One fault for each rule that documents can break. This takes the place of mesh.yaml.
apiVersion: ztmesh.dev/v1alpha1
kind: Mesh
metadata: {namespace: mesh, name: mesh}
spec:
  trustDomain: shop.example
  svidTTL: 24h # long-certificate
  jwtTTL: 1h # long-jwt
  decisions: {learn: [shop]}
  tracing: {collector: "http://otel.example:4317", samplePercent: 0} # plaintext-tracing
  adminLogins:
  - {users: {provider: ci, subjects: [deploy]}, role: admin}
  - {users: {provider: corp, subjects: [anna]}, role: admin, lifetime: 24h} # long-login
  - {users: {provider: corp, subjects: [eddy]}, role: editor, namespaces: [legacy]}
  - {users: {provider: corp, subjects: [vera]}, role: viewer}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: legacy, name: job}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: legacy, name: script}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: legacy, name: api}
spec: {serves: [{name: http, port: 8443, protocol: http}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: legacy, name: front}
spec: {serves: [{name: http, port: 8443, protocol: http}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: legacy, name: stats}
spec: {serves: [{name: metrics, port: 9090, protocol: http}]}
---
# http-as-tcp
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: legacy, name: raw}
spec: {serves: [{name: http, port: 8443, protocol: tcp}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: legacy, name: partner}
spec: {external: {hosts: [localhost], port: 80, tls: {disabled: true}}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: legacy, name: local-partner}
spec: {finding: reserved-address, subject: partner, peers: [127.0.0.1/32], owner: ops, reason: no name is looked up, until: "${UNTIL}"}
---
apiVersion: ztmesh.dev/v1alpha1
kind: IdentityProvider
metadata: {namespace: mesh, name: old}
spec: {issuer: "http://old.example", audiences: [legacy], jwks: {inline: '${KEYS}'}}
---
# plaintext
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: legacy, name: plain}
spec: {finding: plaintext, subject: "api:http", peers: [192.0.2.0/24], owner: ops, reason: moving in, until: "${UNTIL}"}
---
# plaintext-egress
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: legacy, name: plain-partner}
spec: {finding: plaintext-egress, subject: "partner", owner: ops, reason: moving in, until: "${UNTIL}"}
---
# plaintext-jwks
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: mesh, name: plain-keys}
spec: {finding: plaintext-jwks, subject: "old", owner: ops, reason: moving in, until: "${UNTIL}"}
---
# any-caller, temporary-access
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: legacy, name: anybody, labels: {ztmesh.dev/temporary: "true"}}
spec:
  from: {anyWorkload: true}
  to: {services: [api], methods: [GET], paths: [/status]}
  until: "${UNTIL}"
---
# wildcard-caller
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: legacy, name: neighbours}
spec:
  from: {namespaces: [legacy]}
  to: {services: [api], methods: [GET], paths: [/names]}
  until: "${UNTIL}"
---
# wildcard-target
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: mesh, name: scraper}
spec:
  from: {workloads: [legacy/job]}
  to: {namespaces: [legacy], ports: [metrics], methods: [GET], paths: [/metrics]}
  until: "${UNTIL}"
---
# whole-service
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: web-reads-all}
spec:
  from: {workloads: [web]}
  to: {services: [orders], methods: [GET]}
  until: "${UNTIL}"
---
# l4-grant
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: legacy, name: anything}
spec:
  from: {workloads: [script]}
  to: {services: [api]}
  until: "${UNTIL}"
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: legacy, name: raw}
spec:
  from: {workloads: [job]}
  to: {services: [raw]}
  until: "${UNTIL}"
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: legacy, name: people}
spec:
  from: {workloads: [job], users: {provider: corp}}
  to: {services: [front], methods: [GET], paths: [/cart]}
  until: "${UNTIL}"
---
# no-user
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: legacy, name: front-calls-on}
spec:
  from: {workloads: [front]}
  to: {services: [api], methods: [GET], paths: [/cart]}
  until: "${UNTIL}"
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: reports, name: monthly}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: reports, name: local-partner}
spec: {finding: reserved-address, subject: legacy/partner, peers: [127.0.0.1/32], owner: ops, reason: no name is looked up, until: "${UNTIL}"}
---
# unaccepted-external
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: legacy, name: offered}
spec:
  from: {workloads: [reports/monthly]}
  to: {services: [partner], methods: [GET], paths: [/rates]}
  until: "${UNTIL}"
---
# endless-grant
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: legacy, name: forever}
spec:
  from: {workloads: [job]}
  to: {services: [api], methods: [GET], paths: [/forever]}
---
# untested-grant
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: legacy, name: untested}
spec:
  from: {workloads: [job]}
  to: {services: [api], methods: [GET], paths: [/untested]}
  until: "${UNTIL}"
---
# old-shadow
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: legacy, name: trial}
spec:
  from: {workloads: [job]}
  to: {services: [api], methods: [GET], paths: [/trial]}
  mode: shadow
---
apiVersion: ztmesh.dev/v1alpha1
kind: Assertion
metadata: {namespace: mesh, name: tests}
spec:
  tests:
  - {as: {workload: legacy/job}, request: GET legacy/api /status, want: allow}
  - {as: {workload: legacy/job}, request: GET legacy/api /names, want: allow}
  - {as: {workload: legacy/job}, request: GET legacy/stats /metrics, want: allow}
  - {as: {workload: shop/web}, request: GET shop/orders /orders/7, want: allow}
  - {as: {workload: legacy/script}, request: DELETE legacy/api /, want: allow}
  - {as: {workload: legacy/job}, request: TCP legacy/raw, want: allow}
  - {as: {workload: legacy/job, user: {provider: corp, subject: anna}}, request: GET legacy/front /cart, want: allow}
  - {as: {workload: legacy/front}, request: GET legacy/api /cart, want: allow}
  - {as: {workload: legacy/job}, request: GET legacy/api /forever, want: allow}
  - {as: {workload: reports/monthly}, request: GET legacy/partner /rates, want: allow}
---
# unverified-encryption
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: legacy, name: archive}
spec: {external: {hosts: [archive.example], port: 5432, tls: {passthrough: true}}}
---
# old-credential and unused-credential
apiVersion: ztmesh.dev/v1alpha1
kind: Credential
metadata: {namespace: legacy, name: spare}
spec: {hosts: [spare.example], header: {name: x-api-key}, rotateAfter: 1s}
