{{/* A template, because Helm never upgrades the folder crds. */}}
{{ .Files.Get "crds.yaml" }}
