# The sample application. Replace REGISTRY with the registry that has the shop image. See README.md.
apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: v1
kind: ServiceAccount
metadata: {namespace: shop, name: orders}
---
apiVersion: v1
kind: ServiceAccount
metadata: {namespace: shop, name: catalog}
---
apiVersion: v1
kind: ServiceAccount
metadata: {namespace: shop, name: postgres}
---
apiVersion: v1
kind: ServiceAccount
metadata: {namespace: shop, name: report}
---
apiVersion: v1
kind: Secret
metadata: {namespace: shop, name: postgres}
stringData: {password: only-a-sample}
---
apiVersion: v1
kind: Service
metadata: {namespace: shop, name: web}
spec:
  selector: {app: web}
  ports: [{name: http, port: 80, targetPort: http}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {namespace: shop, name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 165
      containers:
      - name: web
        image: REGISTRY/shop:1
        args: [web]
        ports: [{name: http, containerPort: 8080}]
        readinessProbe: {httpGet: {path: /healthz, port: http}, periodSeconds: 1, timeoutSeconds: 10, failureThreshold: 10}
        resources: {requests: {cpu: 50m, memory: 32Mi}}
---
apiVersion: v1
kind: Service
metadata: {namespace: shop, name: orders}
spec:
  selector: {app: orders}
  ports: [{name: http, port: 80, targetPort: http}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {namespace: shop, name: orders}
spec:
  selector: {matchLabels: {app: orders}}
  template:
    metadata: {labels: {app: orders}}
    spec:
      serviceAccountName: orders
      terminationGracePeriodSeconds: 165
      containers:
      - name: orders
        image: REGISTRY/shop:1
        args: [orders]
        ports: [{name: http, containerPort: 8080}]
        readinessProbe: {httpGet: {path: /healthz, port: http}, periodSeconds: 1, timeoutSeconds: 10, failureThreshold: 10}
        resources: {requests: {cpu: 50m, memory: 32Mi}}
        env:
        - {name: PGHOST, value: postgres}
        - {name: PGUSER, value: postgres}
        - {name: PGSSLMODE, value: disable}
        - {name: PGCONNECT_TIMEOUT, value: "5"}
        - {name: PGPASSWORD, valueFrom: {secretKeyRef: {name: postgres, key: password}}}
---
apiVersion: v1
kind: Service
metadata: {namespace: shop, name: catalog}
spec:
  selector: {app: catalog}
  ports: [{name: grpc, port: 9090, targetPort: grpc}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {namespace: shop, name: catalog}
spec:
  selector: {matchLabels: {app: catalog}}
  template:
    metadata: {labels: {app: catalog}}
    spec:
      serviceAccountName: catalog
      terminationGracePeriodSeconds: 165
      containers:
      - name: catalog
        image: REGISTRY/shop:1
        args: [catalog]
        ports: [{name: grpc, containerPort: 9090}]
        readinessProbe: {grpc: {port: 9090}, periodSeconds: 1, timeoutSeconds: 10, failureThreshold: 10}
        resources: {requests: {cpu: 50m, memory: 32Mi}}
---
apiVersion: v1
kind: Service
metadata: {namespace: shop, name: nats}
spec:
  selector: {app: nats}
  ports: [{name: client, port: 4222}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {namespace: shop, name: nats}
spec:
  selector: {matchLabels: {app: nats}}
  template:
    metadata: {labels: {app: nats}}
    spec:
      containers:
      - name: nats
        image: nats:2
        args: [--port, "4222"]
        ports: [{name: client, containerPort: 4222}]
        readinessProbe: {tcpSocket: {port: client}, periodSeconds: 1, timeoutSeconds: 10, failureThreshold: 10}
        resources: {requests: {cpu: 50m, memory: 32Mi}}
---
apiVersion: v1
kind: Service
metadata: {namespace: shop, name: postgres}
spec:
  selector: {app: postgres}
  ports: [{port: 5432}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {namespace: shop, name: postgres}
spec:
  serviceName: postgres
  selector: {matchLabels: {app: postgres}}
  template:
    metadata: {labels: {app: postgres}}
    spec:
      serviceAccountName: postgres
      securityContext: {runAsUser: 999, runAsGroup: 999, fsGroup: 999, fsGroupChangePolicy: OnRootMismatch}
      containers:
      - name: postgres
        image: postgres:15
        env:
        - {name: PGDATA, value: /var/lib/postgresql/data/pgdata}
        - {name: POSTGRES_PASSWORD, valueFrom: {secretKeyRef: {name: postgres, key: password}}}
        ports: [{containerPort: 5432}]
        readinessProbe: {tcpSocket: {port: 5432}, periodSeconds: 1, timeoutSeconds: 10, failureThreshold: 10}
        resources: {requests: {cpu: 50m, memory: 128Mi}}
        volumeMounts: [{name: data, mountPath: /var/lib/postgresql/data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {namespace: shop, name: report}
spec:
  schedule: "* * * * *"
  jobTemplate:
    spec:
      backoffLimit: 0
      template:
        metadata: {labels: {app: report}}
        spec:
          serviceAccountName: report
          restartPolicy: Never
          containers: [{name: report, image: REGISTRY/shop:1, args: [report]}]
