#!/usr/bin/env bash
# generate.sh [--check] generates these files from the .proto files: the Go code, the OpenAPI
# documents, the CRDs, the list of kinds in the Helm roles, the JSON Schema and the field
# reference. It also removes generated files whose source is gone. With --check it writes
# nothing and lists the files that `make generate` would change.
# The script expects buf and its plugins on the PATH, which the Makefile sets up.
set -euo pipefail
cd "$(dirname "$0")/.."

new=$(mktemp -d)
trap 'rm -rf "$new"' EXIT
for template in buf.gen.yaml buf.gen.openapi.yaml buf.gen.console.yaml; do
  buf generate --template "$template" -o "$new"
done
buf build proto -o "$new/spec.binpb"
mkdir -p "$new/docs/reference" "$new/deploy/helm/ztmesh/templates" "$new/cmd/ztctl"
GOWORK=off go run -C tools ./specref <"$new/spec.binpb" >"$new/docs/reference/fields.md"
GOWORK=off go run -C tools ./specref -crds <"$new/spec.binpb" >"$new/deploy/helm/ztmesh/crds.yaml"
GOWORK=off go run -C tools ./specref -resources <"$new/spec.binpb" >"$new/deploy/helm/ztmesh/templates/_kinds.tpl"
GOWORK=off go run -C tools ./specref -schema <"$new/spec.binpb" >"$new/cmd/ztctl/schema.json"

# listed ROOT prints the repository-relative paths of the generated files under ROOT.
listed() {
  (cd "$1" && find proto docs deploy cmd -path cmd/ztctl/schema.json -o -path deploy/helm/ztmesh/crds.yaml -o -path deploy/helm/ztmesh/templates/_kinds.tpl -o -name '*.pb.go' -o -name '*.pb.gw.go' -o -name '*.swagger.json' -o -path docs/reference/fields.md) | sort
}

stale=0
while read -r file; do
  if cmp -s "$new/$file" "$file"; then
    continue
  elif [ "${1:-}" = --check ]; then
    echo "generated file is out of date: $file (run make generate)" >&2
    stale=1
  elif [ -f "$new/$file" ]; then
    install -D -m 0644 "$new/$file" "$file"
  else
    rm "$file"
  fi
done < <({ listed "$new"; listed .; } | sort -u)
exit $stale
