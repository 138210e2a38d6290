{{- $kinds := include "ztmesh.kinds" . | fromJsonArray }}
apiVersion: v1
kind: ServiceAccount
metadata: {name: ztd, namespace: {{ quote .Release.Namespace }}, annotations: {{ toJson (.Values.servers.serviceAccountAnnotations | default dict) }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: ztd}
rules:
- {apiGroups: [""], resources: [pods], verbs: [get, list, watch]}
- {apiGroups: [""], resources: [limitranges, nodes, serviceaccounts, services], verbs: [list, watch]}
- {apiGroups: [""], resources: [events], verbs: [create]}
- {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}
- {apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create]}
- {apiGroups: [ztmesh.dev], resources: {{ toJson $kinds }}, verbs: [list, watch]}
- {apiGroups: [ztmesh.dev], resources: [{{ join "/status, " $kinds }}/status], verbs: [patch]}
- apiGroups: [admissionregistration.k8s.io]
  resources: [mutatingwebhookconfigurations, validatingwebhookconfigurations]
  resourceNames: [ztmesh]
  verbs: [list, watch, patch]
# `ztctl onboard` reads these objects when it runs in a server's pod.
- {apiGroups: [""], resources: [namespaces], verbs: [get]}
- {apiGroups: [apps], resources: [daemonsets, deployments, statefulsets], verbs: [list]}
- {apiGroups: [batch], resources: [cronjobs, jobs], verbs: [list]}
- {apiGroups: [networking.k8s.io], resources: [ingresses, networkpolicies], verbs: [list]}
# These objects tell `ztctl onboard` and `ztctl suggest` which ports the API server and Prometheus call.
- {apiGroups: [admissionregistration.k8s.io], resources: [mutatingwebhookconfigurations, validatingwebhookconfigurations], verbs: [list]}
- {apiGroups: [apiextensions.k8s.io], resources: [customresourcedefinitions], verbs: [list]}
- {apiGroups: [apiregistration.k8s.io], resources: [apiservices], verbs: [list]}
- {apiGroups: [monitoring.coreos.com], resources: [podmonitors, servicemonitors], verbs: [list]}
{{- if (.Values.gatewayAPI).enabled }}
- {apiGroups: [""], resources: [namespaces], verbs: [list, watch]}
- {apiGroups: [gateway.networking.k8s.io], resources: [gatewayclasses, gateways, grpcroutes, httproutes, referencegrants], verbs: [list, watch]}
- {apiGroups: [gateway.networking.k8s.io], resources: [gatewayclasses/status, gateways/status, grpcroutes/status, httproutes/status], verbs: [patch]}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: ztd}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ztd}
subjects: [{kind: ServiceAccount, name: ztd, namespace: {{ quote .Release.Namespace }}}]
---
# Anyone who can view a namespace can also view its ztmesh documents.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: ztmesh-view, labels: {rbac.authorization.k8s.io/aggregate-to-view: "true"}}
rules: [{apiGroups: [ztmesh.dev], resources: {{ toJson $kinds }}, verbs: [get, list, watch]}]
---
# As with RBAC objects, only a namespace's admins can change its ztmesh documents. Bind this role to give others that
# permission.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: ztmesh-edit, labels: {rbac.authorization.k8s.io/aggregate-to-admin: "true"}}
rules: [{apiGroups: [ztmesh.dev], resources: {{ toJson $kinds }}, verbs: [get, list, watch, create, update, patch, delete]}]
{{- range (.Values.credentials).namespaces }}
---
# The servers read the Secrets that Credentials name. They cannot list Secrets.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: ztd-credentials, namespace: {{ quote . }}}
rules: [{apiGroups: [""], resources: [secrets], verbs: [get]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: ztd-credentials, namespace: {{ quote . }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: ztd-credentials}
subjects: [{kind: ServiceAccount, name: ztd, namespace: {{ quote $.Release.Namespace }}}]
{{- end }}
