{{- /*
"helm upgrade --reuse-values" does not add the defaults of values that an earlier version of the chart lacked. The
parentheses and the defaults below allow for these values to be missing.
*/}}
{{- if and .Values.servers.replicas (.Values.trafficMetrics).enabled (not .Values.trafficMetrics.existingSecret) }}
{{- $name := include "ztmesh.trafficSecret" . }}
---
apiVersion: v1
kind: Secret
metadata: {name: {{ quote $name }}, namespace: {{ quote .Release.Namespace }}}
data:
  token: {{ dig "data" "token" (randAlphaNum 48 | b64enc) (lookup "v1" "Secret" .Release.Namespace $name) | quote }}
{{- end }}
{{- if (.Values.podMonitor).enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {name: ztmesh-sidecars, namespace: {{ quote .Release.Namespace }}, labels: {{ toJson (.Values.podMonitor.labels | default dict) }}}
spec:
  namespaceSelector: {any: true}
  selector: {matchLabels: {ztmesh.dev/sidecar: "true"}}
  podMetricsEndpoints:
  - port: zt-metrics
    {{- with .Values.trustDomain }}
    relabelings: [{action: replace, targetLabel: mesh, replacement: {{ quote . }}}]
    {{- end }}
{{- end }}
{{- if (.Values.prometheusRule).enabled }}
{{- $disabled := .Values.prometheusRule.disabled | default list }}
{{- $unknown := $disabled }}
{{- $groups := list }}
{{- range (.Files.Get "files/alerts.yaml" | fromYaml).groups }}
  {{- $rules := list }}
  {{- range .rules }}
    {{- $unknown = without $unknown .alert }}
    {{- if not (has .alert $disabled) }}{{ $rules = append $rules . }}{{ end }}
  {{- end }}
  {{- if $rules }}{{ $groups = append $groups (dict "name" .name "rules" $rules) }}{{ end }}
{{- end }}
{{- with $unknown }}
  {{- fail (printf "prometheusRule.disabled names unknown alerts: %s; see https://github.com/ztmesh/ztmesh/blob/main/docs/operations/alerts.md for the names" (join ", " .)) }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {name: ztmesh, namespace: {{ quote .Release.Namespace }}, labels: {{ toJson (.Values.prometheusRule.labels | default dict) }}}
spec:
  groups: {{- toYaml $groups | nindent 2 }}
{{- end }}
{{- if (.Values.grafanaDashboard).enabled }}
{{- $dashboard := .Values.grafanaDashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: ztmesh-dashboard
  namespace: {{ $dashboard.namespace | default .Release.Namespace | quote }}
  labels:
    {{- range $key, $value := $dashboard.labels | default (dict "grafana_dashboard" "1") }}
    {{ quote $key }}: {{ quote $value }}
    {{- end }}
  annotations: {{ toJson ($dashboard.annotations | default dict) }}
data:
  ztmesh.json: | {{- .Files.Get "files/dashboard.json" | trim | nindent 4 }}
{{- end }}
