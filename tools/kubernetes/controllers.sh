#!/usr/bin/env bash
# controllers.sh DIR builds cert-manager, ExternalDNS and Flagger in DIR, at the versions that their modules below tools
# pin. It also writes their CRDs to DIR/crds, and the image of cert-manager's solver to DIR/acmesolver.oci.tar. Further
# arguments are flags for go build.
set -euo pipefail
dir=$(realpath "${1:?usage: controllers.sh DIR [FLAG...]}")
flags=(-buildvcs=false -ldflags='-s -w' "${@:2}")
cd "$(dirname "$0")/.."
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export GOWORK=off
umask 022
sources() { go mod download -C "$1" -json "$2" | sed -n 's/^\t"Dir": "\(.*\)",*$/\1/p'; }

go build -C flagger "${flags[@]}" -o "$dir/" tool

mkdir -p "$work/root" "$dir/crds"
go build -C certmanager "${flags[@]}" -o "$dir/cert-manager" ./controller
go build -C certmanager "${flags[@]}" -o "$work/root/" ./acmesolver
tar -C "$work/root" -cf "$work/layer.tar" .
echo '{"Entrypoint": ["/acmesolver"], "User": "1000"}' >"$work/config.json"
ociimage -config "$work/config.json" -version 1 -o "$work/image" "$(go env GOARCH)=$work/layer.tar"
tar -C "$work/image" -cf "$dir/acmesolver.oci.tar" .

install -m 644 -t "$dir/crds" "$(sources certmanager github.com/cert-manager/cert-manager)"/deploy/crds/*.yaml \
  "$(sources flagger github.com/fluxcd/flagger)/artifacts/flagger/crd.yaml"

# The tests use only the provider for CoreDNS. The SDKs of the others would take most of the time, so remove the line that
# imports each of them and the lines that register it.
unused='alibabacloud|aws|awssd|azure|civo|cloudflare|dnsimple|exoscale|godaddy|google|linode|ns1|oci|ovh|pdns|pihole|scaleway'
cp -r --no-preserve=mode "$(sources externaldns sigs.k8s.io/external-dns)" "$work/external-dns"
sed -i -E "/\/($unused)\"|\b($unused)\.New/d" "$work/external-dns/provider/factory/provider.go"
go build -C "$work/external-dns" "${flags[@]}" -o "$dir/external-dns" .
