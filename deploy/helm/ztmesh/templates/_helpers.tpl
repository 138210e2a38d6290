{{/* The image of a program: (list $ "server") */}}
{{- define "ztmesh.image" -}}
{{- $image := (first .).Values.image -}}
{{ required "set image.registry to where you have copied the images" $image.registry }}/ztmesh-{{ last . }}:{{ required "set image.tag to the version of the images" $image.tag }}
{{- end }}

{{- define "ztmesh.servers" -}}
{app.kubernetes.io/name: ztd, app.kubernetes.io/part-of: ztmesh}
{{- end }}

{{- define "ztmesh.confined" -}}
{allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}, seccompProfile: {type: RuntimeDefault}}
{{- end }}

{{/* What both containers of a server have. */}}
{{- define "ztmesh.server" -}}
image: {{ include "ztmesh.image" (list . "server") }}
securityContext: {{ include "ztmesh.confined" . }}
resources: {{ toJson .Values.servers.resources }}
terminationMessagePolicy: FallbackToLogsOnError
volumeMounts: [{name: data, mountPath: /var/lib/ztd}]
env:
- {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
- {name: ZTD_ADVERTISE, value: "$(POD).ztd-members.{{ .Release.Namespace }}.svc"}
{{- with .Values.servers.kekSecret }}
- {name: KEK, valueFrom: {secretKeyRef: {name: {{ quote . }}, key: kek}}}
- {name: ZTD_KEK, value: "env:KEK"}
{{- end }}
{{- end }}

{{/* How the API server calls a webhook: (list $ "validate"). The leader fills in caBundle. */}}
{{- define "ztmesh.webhook" -}}
{{- $root := first . }}{{ $path := printf "/%s/%s" (last .) $root.Values.cluster -}}
admissionReviewVersions: [v1]
sideEffects: None
clientConfig:
  {{- if $root.Values.servers.replicas }}
  service: {namespace: {{ quote $root.Release.Namespace }}, name: ztd, port: 7443, path: {{ $path }}}
  {{- else }}
  url: {{ required "set webhook.url to the servers' --webhook-listen" $root.Values.webhook.url }}{{ $path }}
  {{- end }}
  {{- with $root.Values.webhook.caBundle }}
  caBundle: {{ b64enc . }}
  {{- end }}
{{- end }}
