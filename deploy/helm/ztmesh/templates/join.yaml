{{- if .Values.servers.replicas }}
# Servers without data ask the leader for a join token here. Whoever may change this Secret can become a server.
apiVersion: v1
kind: Secret
metadata: {name: ztd-join, namespace: {{ quote .Release.Namespace }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: ztd-join, namespace: {{ quote .Release.Namespace }}}
rules: [{apiGroups: [""], resources: [secrets], resourceNames: [ztd-join], verbs: [get, list, watch, patch]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: ztd-join, namespace: {{ quote .Release.Namespace }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: ztd-join}
subjects: [{kind: ServiceAccount, name: ztd, namespace: {{ quote .Release.Namespace }}}]
{{- end }}
