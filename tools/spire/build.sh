#!/usr/bin/env bash
# build.sh DIR builds spire-server and spire-agent in DIR, at the version that go.mod pins. It omits the plugins for
# cloud providers, Kubernetes, Docker and systemd, because the tests do not use them and their SDKs account for four
# fifths of the CPU time. SQLite is compiled without optimization, also to save time. Further arguments are flags for
# go build.
set -euo pipefail
folder=$(realpath "$1")
cd "$(dirname "$0")"

unused='aws[a-z0-9]*|azure[a-z]*|gc[ps][a-z]*|k8s[a-z]*|hashicorpvault|vault|certmanager|ejbca|docker|systemd|slurm|sigstore|tpmdevid|httpchallenge'
source=$(GOWORK=off go mod download -json github.com/spiffe/spire | sed -n 's/^\t"Dir": "\(.*\)",*$/\1/p')
copy=$(mktemp -d)
trap 'rm -rf "$copy"' EXIT
cp -r "$source/." "$copy"
chmod -R u+w "$copy"
cd "$copy"
# Remove the line that imports each unused plugin and the line that registers it.
sed -i -E "/\/($unused)\"|\b($unused)\.BuiltIn\(\)/d" pkg/{server,agent}/catalog/*.go
export GOWORK=off GOFLAGS='' CGO_ENABLED=1 CGO_CFLAGS='-O0 -g0'
go build -buildvcs=false -trimpath -ldflags='-s -w' "${@:2}" -o "$folder/" ./cmd/spire-server ./cmd/spire-agent
