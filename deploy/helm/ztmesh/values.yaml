# The SPIFFE trust domain for a new mesh. It cannot be changed later.
trustDomain: ""
# The name that identifies this Kubernetes cluster in the spec.
cluster: main
# The namespaces whose ztmesh documents you manage with kubectl, as names or patterns, such as [shop, "team-*"]. If this
# is empty, only the Mesh document determines which namespaces the cluster owns.
owns: []
# The Kubernetes distribution: gke, k3s, microk8s, openshift or generic. It selects the nodes' CNI directories, and on
# OpenShift it also permits the necessary security contexts. If this is empty, the chart detects GKE and OpenShift.
platform: ""

# The location of the ztmesh-server and ztmesh-agent images. Every pod with a sidecar must be able to pull the
# ztmesh-agent image.
image:
  registry: ""
  # A packaged chart uses its own version by default. The chart in the source tree requires a tag.
  tag: ""
  # The image pull secrets, such as [{name: registry}]. Pods with a sidecar refer to the same names, so create the
  # Secrets in their namespaces too.
  pullSecrets: []

servers:
  # The number of servers: 1, 3 or 5. If the servers run outside this cluster, set this to 0 and set
  # webhook.url.
  replicas: 3
  # Set this to "required" to guarantee that no two servers run on the same node.
  antiAffinity: preferred
  storage: 10Gi
  storageClass: ""
  # The name of a Secret that holds the key-encryption key under the key "kek". If this is empty, the key is
  # stored on the same volume as the data that it protects.
  kekSecret: ""
  # Set this to LoadBalancer or NodePort to expose the admin and agent ports outside the cluster.
  expose: ""
  # Settings of the Service ztd-external, which `expose` creates. For example, an annotation can make the load balancer
  # internal.
  externalService:
    annotations: {}
    loadBalancerClass: ""
    loadBalancerSourceRanges: []
  # Further host names and IP addresses at which REST clients verify the servers, such as those of the load balancer.
  # The names of the chart's Services are always included, with and without the cluster domain cluster.local.
  adminNames: []
  # Additional flags for `ztd run`, such as {log-level: debug}.
  settings: {}
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 4Gi}
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}
  podLabels: {}
  serviceAccountAnnotations: {}
  # Additional environment variables, volumes and mounts, in the format of a pod's fields. The variables and mounts apply
  # to the server and to its init container.
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []

sidecar:
  # The webhook adapts these values to each pod's QoS class and to the namespace's LimitRanges. Without a CPU limit here,
  # a sidecar has one only if the pod's own containers do.
  # See https://github.com/ztmesh/ztmesh/blob/main/docs/operations/sizing.md#sidecar-resources.
  resources:
    requests: {cpu: 20m, memory: 64Mi}
    limits: {memory: 512Mi}

credentials:
  # The namespaces in which the servers may read the Secrets that Credentials name. The namespaces must exist.
  namespaces: []
  vault:
    # The URL of the Vault server that stores the values of Credentials, such as https://vault.corp.example:8200.
    url: ""
    # The name of a Secret that holds the servers' Vault token under the key "token". If a private CA verifies Vault,
    # add the CA's certificate under the key "ca.crt", and set privateCA to true.
    secret: ""
    privateCA: false
    kubernetes:
      # The role with which the servers log in at Vault's Kubernetes auth method. If it is set, the servers need no
      # Vault token, and need the Secret only for privateCA.
      role: ""
      # The path at which the auth method is enabled.
      path: kubernetes
      # The audience of the service account token that the servers send to Vault. It must match the role's audience.
      audience: vault

# The gateways to run. Each needs an EdgeGateway with the same namespace and name. For example:
#
#   - {namespace: edge, name: out}                                   # an egress gateway
#   - {namespace: edge, name: public, service: {type: LoadBalancer}} # a gateway with the public ports 443 and 80
#
# An entry can also set replicas (default 2), resources, nodeSelector, tolerations, podLabels and drainSeconds. An entry
# with service or ports gets a Service and a NetworkPolicy, and can set service.labels. Each targetPort must be a listener's
# port or the httpPort. If the gateway also has egress, set egressPort (15443) to its egress.port.
# For a fixed source address, schedule an egress gateway on nodes that share one NAT address.
# See https://github.com/ztmesh/ztmesh/blob/main/docs/operations/helm.md for the other keys.
gateways: []

# Implements the Kubernetes Gateway API with the GatewayClass ztmesh. Install the API's CRDs first.
gatewayAPI:
  enabled: false
  # The namespaces that can have Gateways and their certificates, such as [edge]. They must exist. If the list is empty,
  # the gateway controller can read Secrets and create Deployments in every namespace. The list cannot include kube-system
  # or the release's namespace. To clear it, use --set-json 'gatewayAPI.namespaces=[]'.
  namespaces: []
  # Lets gateways answer the HTTP-01 challenges of cert-manager, without a Grant.
  certManager: false
  # For the pods and Services of all Gateways, you can also set replicas (default 2), drainSeconds (30), service,
  # allowFrom, resources, nodeSelector, tolerations, podLabels and metadataPrefixes. The key controller has the
  # controller's own resources, nodeSelector and tolerations. Once you scale a Gateway's Deployment, replicas no longer
  # applies to it.

# The gateway through which other networks call this cluster's pods. The Mesh must list the cluster in a network whose
# gateway has the address of the Service ztmesh-gateway/ztmesh-gateway.
# See https://github.com/ztmesh/ztmesh/blob/main/docs/guides/networks.md.
networkGateway:
  enabled: false
  # You can also set replicas (default 2), port (15443), nodePort, drainSeconds (30), service, allowFrom, resources,
  # nodeSelector, tolerations and podLabels. The port must equal the network's gateway.port in the Mesh.

webhook:
  # The port on which the server pods receive the API server's calls. The default firewall rules of GKE and EKS permit
  # 10250. On EKS Fargate, the kubelet uses that port, so choose another.
  port: 10250
  # Set this to true if the API server has no route to pod addresses. The Service ztd-external then publishes the webhook
  # on port 7443, and the API server calls `url`.
  external: false
  # The webhook URL if `external` is true or if the servers run outside this cluster, such as
  # https://ztd.corp.example:7443.
  url: ""
  # The mesh's root certificates in PEM format. Set this if the servers cannot reach this cluster to update the
  # webhook configurations themselves.
  caBundle: ""

# An optional CNI plugin that installs each pod's interception rules, so that pods do not need a container with
# NET_ADMIN.
cni:
  enabled: false
  # After disabling the plugin, set this to true to remove it from the nodes' CNI configuration.
  remove: false
  # The nodes' CNI directories. `platform` replaces these two defaults, but not other values.
  binDir: /opt/cni/bin
  confDir: /etc/cni/net.d

networkPolicy:
  enabled: true
  # The sources that the Kubernetes API servers call the webhooks from, such as [{ipBlock: {cidr:
  # 192.0.2.0/28}}]. An empty list allows any source.
  webhookFrom: []
  # The sources that may read metrics, in the format of a NetworkPolicy's `from` field.
  metricsFrom: [{namespaceSelector: {}}]

# Creates a ServiceMonitor for the servers. This requires the Prometheus Operator.
serviceMonitor:
  enabled: false
  labels: {}

# Serves traffic metrics on port 7406 of each server. The port requires a token, because these metrics reveal the
# traffic of every namespace. The ServiceMonitor scrapes the port with that token.
trafficMetrics:
  enabled: false
  # The name of a Secret that holds the token under the key "token". If this is empty, the chart generates a token on
  # the first installation. Set this if you render the chart without access to the cluster, as Argo CD does.
  existingSecret: ""

# Creates a PodMonitor for the sidecars in all namespaces. This requires the Prometheus Operator.
podMonitor:
  enabled: false
  labels: {}

# Creates a PrometheusRule with the ztmesh alerts. This requires the Prometheus Operator.
prometheusRule:
  enabled: false
  labels: {}
  # The names of the alerts to leave out, such as [ZtmeshServiceWithoutInstances].
  disabled: []

# Creates a ConfigMap with the ztmesh dashboard, which Grafana's dashboard sidecar loads.
grafanaDashboard:
  enabled: false
  # The namespace of the ConfigMap, if Grafana does not watch the release's namespace.
  namespace: ""
  # The labels that Grafana's sidecar looks for. If this is empty, the chart sets {grafana_dashboard: "1"}.
  labels: {}
  annotations: {}
