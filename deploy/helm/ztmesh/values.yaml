# The SPIFFE trust domain of a new mesh. It never changes.
trustDomain: ""
# The name of this Kubernetes cluster in the spec.
cluster: main

# Where ztmesh-server and ztmesh-agent are. Pods with a sidecar have to be able to pull the second one.
image:
  registry: ""
  tag: ""
  pullSecrets: []

servers:
  # 0: they run outside of this cluster, and webhook.url leads to them.
  replicas: 3
  # "required" never puts two on one node.
  antiAffinity: preferred
  storage: 10Gi
  storageClass: ""
  # A Secret whose key "kek" has the key-encryption key. Without one, the key is on the volume that it protects.
  kekSecret: ""
  # LoadBalancer or NodePort opens the ports for admins and agents to machines outside of the cluster.
  expose: ""
  # Further flags of `ztd run`, such as {log-level: debug}.
  settings: {}
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 4Gi}
  nodeSelector: {}
  tolerations: []

sidecar:
  resources:
    requests: {cpu: 20m, memory: 64Mi}
    limits: {cpu: "2", memory: 512Mi}

webhook:
  # Of servers outside of this cluster, such as https://ztd.corp.example:7443.
  url: ""
  # The roots of the mesh as PEM, if the servers cannot reach this cluster to put them there.
  caBundle: ""

# A CNI plugin loads the rules of pods, instead of a container with NET_ADMIN in each of them.
cni:
  enabled: false
  # Takes the plugin out of the nodes' configuration, after it was enabled.
  remove: false
  binDir: /opt/cni/bin
  confDir: /etc/cni/net.d

networkPolicy:
  enabled: true
  # Where the API servers call from, such as [{ipBlock: {cidr: 192.0.2.0/28}}]. Empty: anywhere.
  webhookFrom: []
  # Who may read metrics, as `from` of a NetworkPolicy.
  metricsFrom: [{namespaceSelector: {}}]

# Needs the Prometheus Operator.
serviceMonitor:
  enabled: false
  labels: {}
