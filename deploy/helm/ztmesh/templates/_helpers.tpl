{{/* Renders the image name for a program. Call it with (list $ "server"). */}}
{{- define "ztmesh.image" -}}
{{- $image := (first .).Values.image -}}
{{- $tag := $image.tag | default ((first .).Chart.AppVersion | replace "+" "-") -}}
{{ required "set image.registry to the registry that you copied the images to" $image.registry }}/ztmesh-{{ last . }}:{{ required "set image.tag to the version of the images" $tag }}
{{- end }}

{{- define "ztmesh.servers" -}}
{app.kubernetes.io/name: ztd, app.kubernetes.io/part-of: ztmesh}
{{- end }}

{{- define "ztmesh.confined" -}}
{allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}, seccompProfile: {type: RuntimeDefault}}
{{- end }}

{{/* Renders the Kubernetes distribution. k3s is not detected, because a k3s cluster with another network plugin uses the
standard CNI directories. */}}
{{- define "ztmesh.platform" -}}
{{- if .Values.platform }}{{ .Values.platform }}
{{- else if contains "-gke" .Capabilities.KubeVersion.Version }}gke
{{- else if .Capabilities.APIVersions.Has "security.openshift.io/v1" }}openshift
{{- else }}generic
{{- end }}
{{- end }}

{{/* Renders the RBAC objects that let a service account use one of OpenShift's security context constraints, or nothing
on other platforms. Call it with (list $ NAMESPACE ACCOUNT CONSTRAINT). Servers and proxies need nonroot-v2, because
their fixed user IDs are outside the range that OpenShift assigns to a namespace. */}}
{{- define "ztmesh.constraint" -}}
{{- if eq (include "ztmesh.platform" (first .)) "openshift" }}
{{- $namespace := index . 1 }}{{ $account := index . 2 }}{{ $name := print $account "-scc" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: {{ quote $name }}, namespace: {{ quote $namespace }}}
rules: [{apiGroups: [security.openshift.io], resources: [securitycontextconstraints], resourceNames: [{{ last . }}], verbs: [use]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: {{ quote $name }}, namespace: {{ quote $namespace }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ quote $name }}}
subjects: [{kind: ServiceAccount, name: {{ quote $account }}, namespace: {{ quote $namespace }}}]
{{- end }}
{{- end }}

{{/* Renders the name of the Secret that holds the token for the traffic metrics. */}}
{{- define "ztmesh.trafficSecret" -}}
{{ .Values.trafficMetrics.existingSecret | default "ztd-traffic-metrics" }}
{{- end }}

{{/* Renders the settings that a server's init container and main container share. The last field is volumeMounts. */}}
{{- define "ztmesh.server" -}}
image: {{ include "ztmesh.image" (list . "server") }}
securityContext: {{ include "ztmesh.confined" . }}
resources: {{ toJson .Values.servers.resources }}
terminationMessagePolicy: FallbackToLogsOnError
env:
- {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
- {name: ZTD_ADVERTISE, value: "$(POD).ztd-members.{{ .Release.Namespace }}.svc"}
{{- $adminNames := .Values.servers.adminNames | default list }}
{{- range concat (list "ztd" "ztd-members" "$(POD).ztd-members") (ternary (list) (list "ztd-external") (not .Values.servers.expose)) }}
{{- $name := printf "%s.%s" . $.Release.Namespace }}
{{- $adminNames = concat $adminNames (list . $name (print $name ".svc") (print $name ".svc.cluster.local")) }}
{{- end }}
- {name: ADMIN_PORT_NAMES, value: {{ join " " $adminNames | quote }}} # not a flag, because an older image would reject that
{{- if and ((.Values.credentials).vault).url (not (((.Values.credentials).vault).kubernetes).role) }}
- name: VAULT_TOKEN
  valueFrom: {secretKeyRef: {name: {{ required "set credentials.vault.secret to the Secret that holds the Vault token, or set credentials.vault.kubernetes.role" .Values.credentials.vault.secret | quote }}, key: token}}
{{- else if and ((.Values.credentials).vault).url ((.Values.credentials).vault).secret }}
- name: VAULT_TOKEN # an upstream CA may still need the token
  valueFrom: {secretKeyRef: {name: {{ quote .Values.credentials.vault.secret }}, key: token, optional: true}}
{{- end }}
{{- with .Values.image.pullSecrets }}
{{- $names := list }}{{ range . }}{{ $names = append $names .name }}{{ end }}
- {name: SIDECAR_PULL_SECRETS, value: {{ join " " $names | quote }}} # not a flag, because an older image would reject that
{{- end }}
{{- with .Values.servers.kekSecret }}
- {name: KEK, valueFrom: {secretKeyRef: {name: {{ quote . }}, key: kek}}}
- {name: ZTD_KEK, value: "env:KEK"}
{{- end }}
{{- range .Values.servers.extraEnv }}
- {{ toJson . }}
{{- end }}
volumeMounts:
- {name: data, mountPath: /var/lib/ztd}
{{- range .Values.servers.extraVolumeMounts }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{/* Renders the settings that the API server uses to call a webhook. Call it with (list $ "validate"). The leader fills in caBundle. */}}
{{- define "ztmesh.webhook" -}}
{{- $root := first . }}{{ $path := printf "/%s/%s" (last .) $root.Values.cluster -}}
admissionReviewVersions: [v1]
sideEffects: None
clientConfig:
  {{- if and $root.Values.servers.replicas (not $root.Values.webhook.external) }}
  service: {namespace: {{ quote $root.Release.Namespace }}, name: ztd, port: 7443, path: {{ $path }}}
  {{- else }}
  url: {{ required "set webhook.url to the URL of the servers' --webhook-listen address, or of the Service ztd-external with webhook.external" $root.Values.webhook.url }}{{ $path }}
  {{- end }}
  {{- with $root.Values.webhook.caBundle }}
  caBundle: {{ b64enc . }}
  {{- end }}
{{- end }}
