# A canary of the Deployment "orders" in store.yaml. The Service "orders" selects its pods too.
apiVersion: v1
kind: List
items:
- {apiVersion: v1, kind: Service, metadata: {name: orders-canary}, spec: {selector: {track: canary}, ports: [{port: 80, targetPort: web}]}}
- apiVersion: apps/v1
  kind: Deployment
  metadata: {name: orders-canary}
  spec:
    replicas: 2
    selector: {matchLabels: {app: orders, track: canary}}
    template:
      metadata:
        labels: {app: orders, track: canary}
        annotations: {ztmesh.dev/resources: '{"requests": {"cpu": "50m"}}'}
      spec:
        serviceAccountName: orders
        containers:
        - name: app
          image: test.local/app:1
          args: [app, serve]
          ports: [{name: web, containerPort: 8080}]
          readinessProbe: {httpGet: {path: /ready, port: web}, periodSeconds: 1, timeoutSeconds: 20, failureThreshold: 1}
