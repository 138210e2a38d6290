#!/bin/bash
# images.sh DIR copies the images in DIR to a registry, as described in docs/getting-started/install.md, and runs a
# mesh from them without a container engine. It requires root and its own mount, PID and network namespaces.
set -euxo pipefail
hash docker-registry skopeo # ".ci/run full" installs them; without the registry, the wait below would time out
cd "$1"
ip address add 192.0.2.1/32 dev lo
ip link set lo up
echo 0 >/proc/sys/net/ipv4/ip_unprivileged_port_start # as container engines do
await() { until "$@" >/dev/null 2>&1; do sleep 0.2; done; }

cat >registry.yaml <<END
version: 0.1
storage: {filesystem: {rootdirectory: $PWD/registry}}
http: {addr: "127.0.0.1:5000"}
END
export REGISTRY=127.0.0.1:5000 HOME=$PWD/home
mkdir -p "$HOME/.config/containers"
printf '[[registry]]\nlocation = "%s"\ninsecure = true\n' $REGISTRY >"$HOME/.config/containers/registries.conf"
docker-registry serve registry.yaml >registry.log 2>&1 &
await eval '(exec 3<>/dev/tcp/127.0.0.1/5000)'
. ./copy.sh

# start IMAGE ARGUMENT... runs an image's entrypoint with the image's environment.
start() {
  property() { skopeo inspect --config --format "{{range .Config.$2}}{{.}} {{end}}" "docker://$REGISTRY/ztmesh-$1"; }
  local env entrypoint chroot
  env=$(property "$1" Env) entrypoint=$(property "$1" Entrypoint) chroot=$(command -v chroot)
  # shellcheck disable=SC2086
  exec env -i $env "$chroot" --userspec=65532:65532 "$1" $entrypoint "${@:2}"
}
for image in server agent cli; do
  mkdir "$image"
  skopeo copy --quiet "docker://$REGISTRY/ztmesh-$image" "dir:$image.layers"
  for layer in $(skopeo inspect --format '{{range .Layers}}{{.}} {{end}}' "dir:$image.layers"); do
    tar -C "$image" -xzf "$image.layers/${layer#sha256:}"
  done
  mkdir "$image/proc" "$image/dev"
  mount -t proc proc "$image/proc"
  touch "$image/dev/null"
  mount --bind /dev/null "$image/dev/null"
done

(start server init --trust-domain shop.example)
start server run --advertise 192.0.2.1 &
install -o 65532 -m 0600 server/var/lib/ztd/data.admin.yaml cli/tmp/admin.yaml
cp spec.yaml cli/tmp
ztctl() { (start cli --config /tmp/admin.yaml "$@"); }
await ztctl version
ztctl apply -f /tmp/spec.yaml
ztctl token create --workload shop/web --out /tmp/web.token
mv cli/tmp/web.token agent/tmp
start agent run --workload shop/web --server 192.0.2.1:7401 --token-file /tmp/web.token &
await eval 'ztctl status | grep "^shop/web .* current "'
(exec 3<>/dev/tcp/192.0.2.1/80)
: done
