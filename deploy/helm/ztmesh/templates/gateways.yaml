{{- $all := .Values.gateways | default list }}
{{- with (.Values.networkGateway).enabled | default false | ternary .Values.networkGateway nil }}
{{- /* The gateway does not use the caller's address, and with the policy Cluster, a load balancer need not notice a drain. */}}
{{- $service := merge (deepCopy (.service | default dict)) (ternary (dict) (dict "externalTrafficPolicy" "Cluster") (eq ((.service).type | default "") "ClusterIP")) }}
{{- $port := dict "name" "tunnels" "port" (.port | default 15443) "nodePort" .nodePort }}
{{- $all = append $all (merge (dict "namespace" "ztmesh-gateway" "name" "ztmesh-gateway" "network" true "service" $service "ports" (list $port)) (omit . "service")) }}
apiVersion: v1
kind: Namespace
metadata: {name: ztmesh-gateway}
{{- end }}
{{- range $all }}
{{- if has .namespace (list $.Release.Namespace "kube-system") }}
{{- fail (printf "gateway %s cannot run in the namespace %s, whose pods get no proxy; use another namespace, such as edge" .name .namespace) }}
{{- end }}
{{- include "ztmesh.gateway" (list $ .) }}
{{- end }}

{{- /* Renders the objects of a gateway. Call it with (list $ ENTRY). The gateway controller uses the result too. */}}
{{- define "ztmesh.gateway" }}
{{- $root := first . }}
{{- with last . }}
{{- $labels := dict "app.kubernetes.io/name" "ztmesh-gateway" "app.kubernetes.io/instance" .name "app.kubernetes.io/part-of" "ztmesh" }}
{{- $ports := .ports | default list }}
{{- if and (hasKey . "service") (not $ports) }}
{{- $ports = list (dict "name" "https" "port" 443) (dict "name" "http" "port" 80) }}
{{- end }}
{{- $targets := list }}
{{- range $ports }}{{ $targets = append $targets (.targetPort | default .port | int) | uniq }}{{ end }}
{{- $drain := hasKey . "drainSeconds" | ternary .drainSeconds (empty $ports | ternary 10 30) | int }}
---
# Helm creates a list after the webhook, and no pod can start before its service account. Otherwise, the pods of a first
# installation would get no proxy.
apiVersion: v1
kind: ServiceAccountList
items:
- apiVersion: v1
  kind: ServiceAccount
  metadata: {name: {{ quote .name }}, namespace: {{ quote .namespace }}}
  automountServiceAccountToken: false
{{- include "ztmesh.constraint" (list $root .namespace .name "nonroot-v2") }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: {{ quote .name }}, namespace: {{ quote .namespace }}}
spec:
  replicas: {{ hasKey . "replicas" | ternary .replicas 2 }}
  strategy: {rollingUpdate: {maxUnavailable: 0}}
  selector: {matchLabels: {{ toJson $labels }}}
  template:
    metadata:
      labels: {{ merge (dict "ztmesh.dev/inject" "true") $labels (.podLabels | default dict) | toJson }}
      {{- with .resources }}
      annotations: {ztmesh.dev/resources: {{ toJson . | quote }}}
      {{- end }}
    spec:
      serviceAccountName: {{ quote .name }}
      enableServiceLinks: false
      {{- if .network }}
      terminationGracePeriodSeconds: {{ add $drain 15 }} # the webhook derives the proxy's drain timeout from this
      {{- else if gt $drain 10 }}
      terminationGracePeriodSeconds: {{ add $drain 20 }}
      {{- end }}
      imagePullSecrets: {{ toJson $root.Values.image.pullSecrets }}
      nodeSelector: {{ toJson (.nodeSelector | default dict) }}
      tolerations: {{ toJson (.tolerations | default list) }}
      topologySpreadConstraints:
      {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
      - {maxSkew: 1, topologyKey: {{ . }}, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: {{ toJson $labels }}}}
      {{- end }}
      # The webhook adds the proxy, which is the gateway. A pod also needs a main container.
      containers:
      - name: idle
        image: {{ include "ztmesh.image" (list $root "agent") }}
        args: [pod, idle]
        workingDir: /
        securityContext: {{ merge (dict "runAsUser" 65534 "runAsGroup" 65534 "runAsNonRoot" true) (include "ztmesh.confined" $root | fromYaml) | toJson }}
        resources: {requests: {cpu: 1m, memory: 16Mi}, limits: {memory: 128Mi}}
        {{- with and (not .gatewayAPI) $targets }}{{/* The list is informational, and a change would replace the pods. */}}
        ports: # the pod's interception rules pass these ports to the proxy, so no container binds them
        {{- range . }}
        - {containerPort: {{ . }}}
        {{- end }}
        {{- end }}
        lifecycle: {preStop: {sleep: {seconds: {{ .network | default false | ternary 5 $drain }}}}} # keeps the proxy running while callers switch to the other pods
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: {{ quote .name }}, namespace: {{ quote .namespace }}}
spec: {maxUnavailable: 1, selector: {matchLabels: {{ toJson $labels }}}}
{{- if $ports }}
{{- $gateway := . }}
{{- $service := .service | default dict }}
{{- $type := $service.type | default "LoadBalancer" }}
{{- if and (eq $type "ClusterIP") $service.externalTrafficPolicy }}
{{- fail (printf "gateway %s sets service.externalTrafficPolicy, which needs the service.type LoadBalancer or NodePort" .name) }}
{{- end }}
{{- if and (ne $type "LoadBalancer") (or $service.loadBalancerClass $service.loadBalancerSourceRanges) }}
{{- fail (printf "gateway %s sets service.loadBalancerClass or service.loadBalancerSourceRanges, which need the service.type LoadBalancer" .name) }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ quote .name }}
  namespace: {{ quote .namespace }}
  labels: {{ merge (dict) $labels ($service.labels | default dict) | toJson }}
  annotations: {{ toJson ($service.annotations | default dict) }}
spec:
  type: {{ $type }}
  {{- if ne $type "ClusterIP" }}
  externalTrafficPolicy: {{ $service.externalTrafficPolicy | default "Local" }} # Local preserves the client's address
  {{- end }}
  {{- with $service.loadBalancerClass }}
  loadBalancerClass: {{ quote . }}
  {{- end }}
  {{- with $service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  selector: {{ toJson $labels }}
  ports:
  {{- range $ports }}
  {{- $target := .targetPort | default .port | int }}
  {{- if has $target (list 15006 15008 15020) }}
  {{- fail (printf "gateway %s cannot publish the port %d, which the proxy uses internally; use the port of one of the EdgeGateway's listeners" $gateway.name $target) }}
  {{- end }}
  - name: {{ .name | default (printf "tcp-%d" (int .port)) | quote }}
    port: {{ int .port }}
    targetPort: {{ $target }}
    {{- with .nodePort }}
    {{- if eq $type "ClusterIP" }}
    {{- fail (printf "gateway %s sets a nodePort, which needs the service.type LoadBalancer or NodePort" $gateway.name) }}
    {{- end }}
    nodePort: {{ int . }}
    {{- end }}
  {{- end }}
{{- if $root.Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: {{ quote .name }}, namespace: {{ quote .namespace }}}
spec:
  podSelector: {matchLabels: {{ toJson $labels }}}
  policyTypes: [Ingress]
  ingress:
  - from: {{ toJson (.allowFrom | default list) }}
    ports:
    {{- range $targets }}
    - {port: {{ . }}}
    {{- end }}
  {{- if not (or .network .gatewayAPI) }}
  - ports: [{port: {{ .egressPort | default 15443 | int }}}] # requires mutual TLS, and is closed unless the gateway has the egress role
  {{- end }}
  - {ports: [{port: 15020}], from: {{ toJson $root.Values.networkPolicy.metricsFrom }}}
{{- end }}
{{- else if .allowFrom }}
{{- fail (printf "gateway %s sets allowFrom, which applies only to public ports; set service or ports too" .name) }}
{{- end }}
{{- end }}
{{- end }}
