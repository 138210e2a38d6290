apiVersion: v1
kind: List
items:
- {apiVersion: v1, kind: ServiceAccount, metadata: {name: catalog}}
- {apiVersion: v1, kind: Service, metadata: {name: orders}, spec: {ports: [{name: http, port: 8080}]}}
- apiVersion: v1
  kind: Service
  metadata: {name: billing}
  spec: {ports: [{name: http, port: 8080}, {name: grpc, port: 9090}, {name: greeter, port: 5432}, {name: sql, port: 5433}]}
- apiVersion: v1
  kind: Service
  metadata: {name: stock}
  spec: {ports: [{name: http, port: 8080}, {name: grpc, port: 9090}, {name: greeter, port: 5432}, {name: sql, port: 5433}]}
- apiVersion: v1
  kind: Pod
  metadata:
    name: catalog
    annotations: {ztmesh.dev/resources: '{"requests": {"cpu": "200m"}}'}
  spec:
    serviceAccountName: catalog
    volumes: [{name: data, emptyDir: {}}]
    containers:
    - {name: app, image: "test.local/app:1", args: [app, serve]}
    - name: postgres
      image: postgres:15
      securityContext: {runAsUser: 999, runAsGroup: 999}
      env: [{name: PGDATA, value: /data/postgres}, {name: PGPORT, value: "5433"}, {name: POSTGRES_PASSWORD, value: secret}]
      volumeMounts: [{name: data, mountPath: /data}]
      readinessProbe: {tcpSocket: {port: 5433}, periodSeconds: 1, timeoutSeconds: 20}
