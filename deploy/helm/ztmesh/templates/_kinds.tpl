{{/* Generated from proto/zt/v1alpha1/spec.proto by `make generate`. Do not edit. */}}
{{- define "ztmesh.kinds" -}}
["assertions", "blocks", "credentials", "edgegateways", "edgeroutes", "exceptions", "grants", "identityproviders", "meshes", "segments", "services", "serviceroutes", "workloads"]
{{- end }}
