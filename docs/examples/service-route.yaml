# A ServiceRoute that sends drafts to a new workload, and 10% of the other requests to a canary of the old one.
# To try it, run: ztctl test -f service-route.yaml
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: reviews-v1}
spec:
  serves: [{name: http, port: 8080, protocol: http}]
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: reviews-v2}
spec:
  serves: [{name: http, port: 8080, protocol: http}]
---
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: shop, name: reviews}
spec:
  workloads: [reviews-v1, reviews-v2]
---
apiVersion: ztmesh.dev/v1alpha1
kind: ServiceRoute
metadata: {namespace: shop, name: reviews}
spec:
  service: reviews
  rules:
    - paths: [/drafts/**]
      to: [{service: reviews-v2}]
    - to:
        - {service: reviews-v1, weight: 90}                   # the instances outside the subset
        - {service: reviews-v1, subset: canary, weight: 10}
      timeout: 5s
      retry: {attempts: 2, attemptTimeout: 2s}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: read}
spec:
  from: {workloads: [web]}
  to: {services: [reviews], methods: [GET]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: drafts}
spec:
  from: {workloads: [web]}
  to: {services: [reviews-v2], methods: [POST], paths: [/drafts/**]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Assertion
metadata: {namespace: shop, name: reviews}
spec:
  tests:
    - {as: {workload: web}, request: "GET reviews /reviews/7", want: allow}
    - {as: {workload: web}, request: "POST reviews /drafts/7", want: allow}      # only reviews-v2 receives it
    - {as: {workload: web}, request: "POST reviews /reviews/7", want: deny}
    - {as: {workload: web}, request: "GET reviews-v2 /reviews/7", want: allow}   # a route does not prevent direct calls
