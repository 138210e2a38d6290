# A site behind a Gateway, and a pod that calls it through the mesh.
apiVersion: v1
kind: List
items:
- {apiVersion: v1, kind: ServiceAccount, metadata: {name: site}}
- {apiVersion: v1, kind: ServiceAccount, metadata: {name: caller}}
- apiVersion: ztmesh.dev/v1alpha1
  kind: Workload
  metadata: {name: site}
  spec: {attest: {kubernetes: {cluster: main}}, serves: [{name: http, port: 8080, protocol: http}]}
- {apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {name: caller}, spec: {attest: {kubernetes: {cluster: main}}}}
- {apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {name: visitors}, spec: {from: {gateways: [edge/public], anonymous: true}, to: {services: [site]}}}
- {apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {name: caller}, spec: {from: {workloads: [caller]}, to: {services: [site]}}}
- {apiVersion: v1, kind: Service, metadata: {name: site}, spec: {selector: {app: site}, ports: [{name: http, port: 80, targetPort: 8080}]}}
- apiVersion: apps/v1
  kind: Deployment
  metadata: {name: site}
  spec:
    selector: {matchLabels: {app: site}}
    template:
      metadata:
        labels: {app: site}
        annotations: {ztmesh.dev/resources: '{"requests": {"cpu": "50m"}}'}
      spec:
        serviceAccountName: site
        containers:
        - name: app
          image: test.local/app:1
          args: [app, serve]
          env: [{name: RELEASE, value: first}]
          ports: [{containerPort: 8080}]
          readinessProbe: {httpGet: {path: /ready, port: 8080}, periodSeconds: 1, timeoutSeconds: 20}
- apiVersion: v1
  kind: Pod
  metadata: {name: caller}
  spec: {serviceAccountName: caller, containers: [{name: app, image: test.local/app:1}]}
