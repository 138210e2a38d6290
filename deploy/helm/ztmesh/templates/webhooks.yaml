# The selectors determine which pods need the ztmesh servers in order to start. All other pods can start even if the
# servers are down.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: ztmesh}
webhooks:
{{- range list "namespace" "pod" }}
- name: {{ . }}.inject.ztmesh.dev
  {{- include "ztmesh.webhook" (list $ (ternary "inject-cni" "inject" $.Values.cni.enabled)) | nindent 2 }}
  failurePolicy: Fail
  rules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
  namespaceSelector:
    matchExpressions:
    - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, {{ quote $.Release.Namespace }}]}
  {{- if eq . "namespace" }}
    - {key: ztmesh.dev/inject, operator: In, values: ["true"]}
  objectSelector:
    matchExpressions:
    - {key: ztmesh.dev/inject, operator: NotIn, values: ["true", "false"]}
    - {key: acme.cert-manager.io/http01-solver, operator: NotIn, values: ["true"]}
  {{- else }}
  objectSelector: {matchLabels: {ztmesh.dev/inject: "true"}}
  {{- end }}
{{- end }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: ztmesh}
webhooks:
- name: validate.ztmesh.dev
  {{- include "ztmesh.webhook" (list $ "validate") | nindent 2 }}
  failurePolicy: Ignore # this webhook only gives early notice of errors that the servers detect anyway
  timeoutSeconds: 3
  rules: [{apiGroups: [ztmesh.dev], apiVersions: [v1alpha1], operations: [CREATE, UPDATE], resources: ["*"]}]
# This webhook warns about a pod template that would take down a Service. It never rejects anything.
- name: rollout.ztmesh.dev
  {{- include "ztmesh.webhook" (list $ "rollout") | nindent 2 }}
  failurePolicy: Ignore
  timeoutSeconds: 3
  rules: [{apiGroups: [apps], apiVersions: [v1], operations: [UPDATE], resources: [deployments, statefulsets, daemonsets]}]
  namespaceSelector:
    matchExpressions:
    - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, {{ quote $.Release.Namespace }}]}
  matchConditions: [{name: template-changes, expression: object.spec.template != oldObject.spec.template}]
# The servers send dry runs of Events with this label to find out whether the API server can reach them. No other
# request matches this webhook.
- name: probe.ztmesh.dev
  {{- include "ztmesh.webhook" (list $ "validate") | nindent 2 }}
  failurePolicy: Fail
  timeoutSeconds: 5
  rules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [events], scope: Namespaced}]
  namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: default}}
  objectSelector: {matchLabels: {ztmesh.dev/webhook-probe: "true"}}
