{{- if (.Values.gatewayAPI).enabled }}
{{- /* The lookup finds nothing if Helm renders the chart without a cluster. */}}
{{- if lookup "v1" "Namespace" "" "kube-system" }}
{{- range list "GatewayClass" "Gateway" "HTTPRoute" "GRPCRoute" "ReferenceGrant" }}
{{- if not ($.Capabilities.APIVersions.Has (print "gateway.networking.k8s.io/v1/" .)) }}
{{- fail (printf "gatewayAPI.enabled needs the Gateway API's CRDs, but the cluster has no %s in gateway.networking.k8s.io/v1; run: kubectl apply --server-side -f https://github.com/kubernetes-sigs/gateway-api/releases/download/v1.6.3/standard-install.yaml" .) }}
{{- end }}
{{- end }}
{{- end }}
{{- $name := "ztd-gateway-controller" }}
{{- $labels := dict "app.kubernetes.io/name" $name "app.kubernetes.io/part-of" "ztmesh" }}
{{- $controller := .Values.gatewayAPI.controller | default dict }}
{{- $namespaces := .Values.gatewayAPI.namespaces | default list | uniq | sortAlpha }}
{{- range $namespaces }}
{{- if has . (list $.Release.Namespace "kube-system") }}
{{- fail (printf "gatewayAPI.namespaces cannot list %s, whose Secrets would give the gateway controller control of the mesh or the cluster; keep Gateways and certificates in another namespace, such as edge" .) }}
{{- end }}
{{- end }}
{{- /* The controller replaces the name, the namespace and the ports. */}}
{{- $entry := dict "name" "GATEWAY_NAME" "namespace" "GATEWAY_NAMESPACE" "ports" (list (dict "port" 80)) "gatewayAPI" true }}
{{- $objects := include "ztmesh.gateway" (list $ (merge (deepCopy .Values.gatewayAPI) $entry)) }}
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata:
  name: ztmesh
  annotations:
    ztmesh.dev/cert-manager: {{ .Values.gatewayAPI.certManager | default false | toString | quote }}
    {{- with $namespaces }}
    ztmesh.dev/namespaces: {{ join "," . | quote }} # the servers reject Gateways and certificates elsewhere
    {{- end }}
spec: {controllerName: ztmesh.dev/gateway}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}
{{- include "ztmesh.constraint" (list $ .Release.Namespace $name "nonroot-v2") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: {{ $name }}}
rules:
- {apiGroups: [gateway.networking.k8s.io], resources: [gatewayclasses, gateways, referencegrants], verbs: [list, watch]}
- {apiGroups: [""], resources: [events], verbs: [create]}
{{- if $namespaces }}
# The controller withdraws the servers' access to the Secrets of a namespace that is no longer listed.
- {apiGroups: [rbac.authorization.k8s.io], resources: [roles, rolebindings], resourceNames: [ztd-gateway-certificates], verbs: [list, watch, delete]}
{{- else }}
{{- include "ztmesh.gatewayControllerRules" . }}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: {{ $name }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}]
{{- range $namespaces }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: {{ $name }}, namespace: {{ quote . }}}
rules:
{{- include "ztmesh.gatewayControllerRules" $ }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: {{ $name }}, namespace: {{ quote . }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote $.Release.Namespace }}}]
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}
data:
  template.yaml: {{ toJson $objects }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}
spec:
  replicas: 2 # both are active
  # Controllers with different templates would undo each other's changes, so all pods are replaced at once. The strategy
  # Recreate would wait forever for a pod on a lost node.
  strategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 0, maxUnavailable: 100%}}
  selector: {matchLabels: {{ toJson $labels }}}
  template:
    metadata:
      labels: {{ toJson $labels }}
      annotations: {checksum/template: {{ sha256sum $objects | quote }}}
    spec:
      serviceAccountName: {{ $name }}
      enableServiceLinks: false # service links would set variables such as ZTD_PORT
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson ($controller.nodeSelector | default .Values.servers.nodeSelector) }}
      tolerations:
      {{- range $controller.tolerations | default .Values.servers.tolerations }}
      - {{ toJson . }}
      {{- end }}
      {{- /* Both pods may share a node, and Kubernetes would wait five minutes before it replaces them. */}}
      {{- range list "not-ready" "unreachable" }}
      - {key: node.kubernetes.io/{{ . }}, operator: Exists, effect: NoExecute, tolerationSeconds: 20}
      {{- end }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
          - {weight: 100, podAffinityTerm: {topologyKey: {{ . }}, labelSelector: {matchLabels: {{ toJson $labels }}}}}
          {{- end }}
      securityContext: {runAsNonRoot: true}
      volumes: [{name: template, configMap: {name: {{ $name }}}}]
      containers:
      - name: controller
        image: {{ include "ztmesh.image" (list . "server") }}
        args:
        - gateway-controller
        - --namespace={{ .Release.Namespace }}
        - --template=/etc/ztmesh/gateway/template.yaml
        - --probe-listen=:7403
        {{- range $namespaces }}
        - --watch-namespace={{ . }}
        {{- end }}
        {{- range .Values.gatewayAPI.metadataPrefixes }}
        - --metadata-prefix={{ . }}
        {{- end }}
        workingDir: /
        readinessProbe: {httpGet: {path: /readyz, port: 7403}, periodSeconds: 5, timeoutSeconds: 5}
        livenessProbe: {httpGet: {path: /healthz, port: 7403}, timeoutSeconds: 5, failureThreshold: 6}
        securityContext: {{ include "ztmesh.confined" . }}
        resources: {{ $controller.resources | default (fromYaml "{requests: {cpu: 10m, memory: 64Mi}, limits: {memory: 512Mi}}") | toJson }}
        terminationMessagePolicy: FallbackToLogsOnError
        volumeMounts: [{name: template, mountPath: /etc/ztmesh/gateway, readOnly: true}]
{{- end }}

{{- /* Renders the controller's permissions for a namespace that can have Gateways and certificates. */}}
{{- define "ztmesh.gatewayControllerRules" }}
{{- $manage := "[get, list, watch, create, patch, delete]" }}
- {apiGroups: [""], resources: [serviceaccounts, services], verbs: {{ $manage }}}
- {apiGroups: [apps], resources: [deployments], verbs: {{ $manage }}}
- {apiGroups: [policy], resources: [poddisruptionbudgets], verbs: {{ $manage }}}
- {apiGroups: [networking.k8s.io], resources: [networkpolicies], verbs: {{ ternary $manage "[list, watch, delete]" .Values.networkPolicy.enabled }}}
# The controller can grant only a permission that it holds. Server-side apply lets resourceNames restrict a creation.
- {apiGroups: [""], resources: [secrets], verbs: [get]}
- {apiGroups: [rbac.authorization.k8s.io], resources: [roles, rolebindings], resourceNames: [ztd-gateway-certificates], verbs: {{ $manage }}}
{{- if eq (include "ztmesh.platform" .) "openshift" }}
- {apiGroups: [rbac.authorization.k8s.io], resources: [roles, rolebindings], verbs: {{ $manage }}}
- {apiGroups: [security.openshift.io], resources: [securitycontextconstraints], resourceNames: [nonroot-v2], verbs: [use]}
{{- end }}
{{- end }}
