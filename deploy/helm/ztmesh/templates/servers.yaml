{{- if .Values.servers.replicas }}
{{- $servers := include "ztmesh.servers" . }}
{{- $vault := (.Values.credentials).vault | default dict }}
{{- $vaultLogin := $vault.kubernetes | default dict }}
{{- $vaultQuery := list }}
{{- if $vault.privateCA }}{{ $vaultQuery = append $vaultQuery "ca-file=/etc/ztmesh/vault/ca.crt" }}{{ end }}
{{- with $vaultLogin.role }}
{{- $vaultQuery = concat $vaultQuery (list "auth=kubernetes" (print "auth-role=" (urlquery .)) (print "auth-path=" ($vaultLogin.path | default "kubernetes" | urlquery)) "jwt-file=/etc/ztmesh/vault-login/token") }}
{{- end }}
{{- $webhookPort := .Values.webhook.port | default 10250 | int }}
{{- if and (ge $webhookPort 7400) (le $webhookPort 7406) }}
{{- fail (printf "webhook.port is %d, but the servers reserve the ports 7400 to 7406; choose another port, such as 9443" $webhookPort) }}
{{- end }}
{{- $webhookHost := printf "ztd.%s.svc" .Release.Namespace }}
{{- if .Values.webhook.external }}
{{- if not (and .Values.servers.expose .Values.webhook.url) }}
{{- fail "webhook.external needs servers.expose, and a webhook.url at which the API server reaches the Service ztd-external, such as https://ztd.corp.example:7443" }}
{{- end }}
{{- $webhookHost = (urlParse .Values.webhook.url).hostname }}
{{- end }}
{{- $owns := .Values.owns | default list }}
{{- if kindIs "string" $owns }}{{ $owns = splitList "," $owns }}{{ end }}
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: ztd, namespace: {{ quote .Release.Namespace }}}
spec:
  replicas: {{ .Values.servers.replicas }}
  serviceName: ztd-members
  podManagementPolicy: Parallel # no server becomes ready until a majority is running
  selector: {matchLabels: {{ $servers }}}
  template:
    metadata:
      labels: {{ merge (fromYaml $servers) (.Values.servers.podLabels | default dict) | toJson }}
      annotations: {{ merge (dict "kubectl.kubernetes.io/default-container" "ztd") (.Values.servers.podAnnotations | default dict) | toJson }}
    spec:
      serviceAccountName: ztd
      enableServiceLinks: false # service links would set variables such as ZTD_PORT
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson .Values.servers.nodeSelector }}
      tolerations: {{ toJson .Values.servers.tolerations }}
      # Apply fsGroup only on the first mount. Otherwise, the kubelet would make the key files group-accessible.
      securityContext: {runAsNonRoot: true, fsGroup: 65532, fsGroupChangePolicy: OnRootMismatch}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.servers.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
          - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {{ $servers }}}}
          {{- end }}
          preferredDuringSchedulingIgnoredDuringExecution:
          {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
          - {weight: 100, podAffinityTerm: {topologyKey: {{ . }}, labelSelector: {matchLabels: {{ $servers }}}}}
          {{- end }}
      {{- if or (.Values.trafficMetrics).enabled $vault.privateCA $vaultLogin.role .Values.servers.extraVolumes }}
      volumes:
      {{- end }}
      {{- if $vault.privateCA }}
      - {name: vault, secret: {secretName: {{ required "set credentials.vault.secret to the Secret that holds Vault's CA certificate" $vault.secret | quote }}, items: [{key: ca.crt, path: ca.crt}]}}
      {{- end }}
      {{- if $vaultLogin.role }}
      # The pod's own token would let Vault call the Kubernetes API with the servers' permissions.
      - name: vault-login
        projected: {sources: [{serviceAccountToken: {path: token, audience: {{ $vaultLogin.audience | default "vault" | quote }}, expirationSeconds: 600}}]}
      {{- end }}
      {{- if (.Values.trafficMetrics).enabled }}
      - name: traffic-token
        secret: {secretName: {{ include "ztmesh.trafficSecret" . | quote }}, items: [{key: token, path: token}], defaultMode: 288} # 0440
      {{- end }}
      {{- range .Values.servers.extraVolumes }}
      - {{ toJson . }}
      {{- end }}
      initContainers:
      - name: prepare
        {{- include "ztmesh.server" . | nindent 8 }}
        args:
        - prepare-pod
        - --trust-domain={{ required "set trustDomain to the mesh's trust domain, such as shop.example" .Values.trustDomain }}
        {{- range until (int .Values.servers.replicas) }}
        - --server=ztd-{{ . }}.ztd-members.{{ $.Release.Namespace }}.svc:7401
        {{- end }}
      containers:
      - name: ztd
        {{- include "ztmesh.server" . | nindent 8 }}
        {{- if (.Values.trafficMetrics).enabled }}
        - {name: traffic-token, mountPath: /etc/ztmesh/traffic-metrics, readOnly: true}
        {{- end }}
        {{- if $vault.privateCA }}
        - {name: vault, mountPath: /etc/ztmesh/vault, readOnly: true}
        {{- end }}
        {{- if $vaultLogin.role }}
        - {name: vault-login, mountPath: /etc/ztmesh/vault-login, readOnly: true}
        {{- end }}
        args:
        - run
        - --kubernetes={{ .Values.cluster }}=in-cluster
        {{- range $owns }}
        - {{ printf "--kubernetes-owns=%s=%s" $.Values.cluster (trim .) | quote }}
        {{- end }}
        {{- if (.Values.gatewayAPI).enabled }}
        - --kubernetes-gateway-api={{ .Values.cluster }}
        {{- end }}
        - --webhook-listen=:{{ $webhookPort }}
        - {{ print "--webhook-host=" $webhookHost | quote }}
        - --metrics-listen=:7405
        {{- if (.Values.trafficMetrics).enabled }}
        - --traffic-metrics-listen=:7406
        - --traffic-metrics-token-file=/etc/ztmesh/traffic-metrics/token
        {{- end }}
        {{- if $vault.url }}
        - {{ print "--vault=" $vault.url (ternary "" "?" (empty $vaultQuery)) (join "&" $vaultQuery) | quote }}
        {{- end }}
        - --sidecar-image={{ include "ztmesh.image" (list . "agent") }}
        - {{ print "--sidecar-resources=" (toJson .Values.sidecar.resources) | quote }}
        {{- range $flag, $value := .Values.servers.settings }}
        - {{ printf "--%s=%v" $flag $value | quote }}
        {{- end }}
        ports:
        - {name: admin, containerPort: 7400}
        - {name: node, containerPort: 7401}
        - {name: cluster, containerPort: 7402}
        - {name: webhook, containerPort: {{ $webhookPort }}}
        - {name: metrics, containerPort: 7405}
        {{- if (.Values.trafficMetrics).enabled }}
        - {name: traffic-metrics, containerPort: 7406}
        {{- end }}
        startupProbe: {httpGet: {path: /healthz, port: metrics}, periodSeconds: 1, failureThreshold: 600}
        readinessProbe: {httpGet: {path: /readyz, port: metrics}, periodSeconds: 2, timeoutSeconds: 3}
        livenessProbe: {httpGet: {path: /healthz, port: metrics}, timeoutSeconds: 5, failureThreshold: 6}
        lifecycle: {preStop: {sleep: {seconds: 2}}} # gives the API server time to switch to the other servers
  volumeClaimTemplates:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata: {name: data}
    spec:
      accessModes: [ReadWriteOnce]
      resources: {requests: {storage: {{ .Values.servers.storage }}}}
      {{- with .Values.servers.storageClass }}
      storageClassName: {{ quote . }}
      {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: ztd, namespace: {{ quote .Release.Namespace }}}
spec: {maxUnavailable: 1, selector: {matchLabels: {{ $servers }}}}
{{- include "ztmesh.constraint" (list $ .Release.Namespace "ztd" "nonroot-v2") }}
{{- end }}
