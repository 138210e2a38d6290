#!/usr/bin/env bash
# build.sh writes the pinned suite, its CRDs, and the images that its manifests name to .bin/conformance.
set -euo pipefail

cd "$(dirname "$0")"
bin=$(realpath ../../.bin)
out=$bin/conformance
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
umask 022
export GOWORK=off CGO_ENABLED=0
api=sigs.k8s.io/gateway-api

echo 'building the Gateway API conformance suite'
mkdir -p "$out"
go test -c -vet=off -ldflags=-w -o "$out/suite" $api/conformance
go build -buildvcs=false -ldflags '-s -w' -o "$work/" tool
cp "$bin/kubernetes/bin/coredns" "$work"

for name in echo-basic coredns; do
  tar -C "$work" -cf "$work/layer.tar" $name
  echo "{\"Entrypoint\": [\"/$name\"]}" >"$work/config.json"
  "$bin/ociimage" -config "$work/config.json" -version 1 -o "$work/$name.oci" "$(go env GOARCH)=$work/layer.tar"
  tar -C "$work/$name.oci" -cf "$out/$name.oci.tar" .
done
grep -rhoP --include='*.yaml' '^[ -]*image: \K\S+' "$(go list -m -f '{{.Dir}}' $api/conformance)"/{base,tests} | sort -u >"$out/images.txt"
"$bin/kubernetes/bin/kubectl" kustomize "$(go list -m -f '{{.Dir}}' $api)/config/crd/experimental" >"$out/crds.yaml"
