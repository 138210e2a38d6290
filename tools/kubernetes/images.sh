#!/usr/bin/env bash
# images.sh DIR builds the images that node.sh imports, and writes them to DIR/images. These are the product images,
# tagged "test", and an image with the test application and BusyBox. It then copies the standard CRDs of the Gateway API
# to DIR/gateway-api.yaml, writes the artifacts that the tutorial uses to DIR/artifacts, and runs sample.sh.
set -euo pipefail

dir=$(realpath "${1:?usage: images.sh DIR}")
cd "$(dirname "$0")/../.."
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
arch=$(go env GOARCH)
umask 022

rm -rf "$dir/images"
VERSION=test ARCHES=$arch FORMATS=oci tools/packages.sh "$dir/images"
rm "$dir"/images/ztmesh-cli_*

mkdir -p "$work/root/bin"
CGO_ENABLED=0 go build -trimpath -ldflags '-s -w' -o "$work/root/bin/" ./test/kubernetes/app
cp "$dir/bin/busybox" "$work/root/bin"
for applet in $("$dir/bin/busybox" --list | grep -vx busybox); do ln -s busybox "$work/root/bin/$applet"; done
tar -C "$work/root" -cf "$work/layer.tar" .
echo '{"Env": ["PATH=/bin"], "Cmd": ["app"]}' >"$work/config.json"
ociimage -config "$work/config.json" -version 1 -o "$work/image" "$arch=$work/layer.tar"
tar -C "$work/image" -cf "$dir/images/app_1.oci.tar" .

"$dir/bin/kubectl" kustomize "$(go list -f '{{.Module.Dir}}' sigs.k8s.io/gateway-api/apis/v1)/config/crd" >"$dir/gateway-api.yaml"

rm -rf "$dir/artifacts"
VERSION=0.0.0-test ARCHES=$arch FORMATS='chart sample' tools/packages.sh "$dir/artifacts" # Helm needs a semantic version
tools/kubernetes/sample.sh "$dir"
