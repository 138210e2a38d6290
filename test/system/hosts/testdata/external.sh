# An editor of the namespace "other" declares an external service and grants it to shop/web, whose calls are
# intercepted. Everything runs in a private network namespace. The waits have no timeouts, because
# TestUnacceptedExternal limits the script's total run time.
set -euo pipefail
source "$WHY_SH"
ip link set lo up
ip link add eth0 type veth peer name eth1
ip link set eth0 up
ip link set eth1 up
ip address add 10.0.0.1/24 dev eth0
export HOME=$PWD ZTCTL_CONFIG=$PWD/ztd.admin.yaml
app=65534 # the application's user

step() { echo "== $*"; }
await() { until "$@" >await.log 2>&1; do sleep 0.2; done; }
document() { echo "---"; echo "{apiVersion: ztmesh.dev/v1alpha1, kind: $1, metadata: {namespace: ${2%/*}, name: ${2#*/}}, spec: {$3}}"; }
shop() { # MORE-FIELDS-OF-WEB
    document Workload shop/web "intercept: all, otherDestinations: refuse, $1"
    document Workload shop/stock "serves: [{name: http, port: 8080, protocol: http}], aliases: [stock.corp.example]"
    document Grant shop/web-stock "from: {workloads: [web]}, to: {services: [stock]}"
}
gets() { # WANT HOST URL
    local got
    got=$(setpriv --reuid=$app --regid=$app --clear-groups curl -q -s -m 30 --noproxy '*' -o /dev/null \
        -w '%{http_code} %header{x-ztmesh-reason}' -H "Host: $2" "$3") || true
    [ "${got% }" = "$1" ] || { echo "$2 at $3: got $got, want $1"; return 1; }
}
prints() { local text=$1 out; shift; out=$("$@" 2>&1) || true; echo "$out"; [[ $out == *"$text"* ]]; }
explicit=http://127.0.0.1:15001
virtual=240.77.0.2 # the virtual address of shop/stock
nobody=240.77.0.1  # the virtual address of names that belong to no mesh service
denied='403 rbac_access_denied_matched_policy[not-accepted]'

step a mesh
ztd --dev --data-dir ztd >ztd.log 2>&1 &
await ztctl status
shop "" >shop.yaml
ztctl apply -f shop.yaml
ztctl admin add eve --role editor --namespaces other --out eve.yaml
ztctl token create --workload shop/web --out web.token
ztagent run --workload shop/web --server 127.0.0.1:7401 --token-file web.token --data-dir web --address 10.0.0.1 \
    --envoy "$ZT_ENVOY" --envoy-concurrency 1 --intercept $app >web.log 2>&1 &
mkdir site
python3 -m http.server 9999 --bind 127.0.0.1 --directory site >site.log 2>&1 &
await gets "403 no-grant" localhost "http://$nobody/"

step another namespace declares the hosts
until=$(date -u -d +1day +%FT%TZ)
{
    document Service other/x "external: {hosts: [localhost, stock, stock.shop, stock.corp.example], port: 9999, tls: {disabled: true}}"
    document Service other/y "external: {hosts: [ungranted.example], port: 443}"
    document Exception other/plain "finding: plaintext-egress, subject: x, owner: eve, reason: test, until: \"$until\""
    document Exception other/local "finding: reserved-address, subject: x, peers: [127.0.0.1/32], owner: eve, reason: test, until: \"$until\""
    document Grant other/x "from: {workloads: [shop/web]}, to: {services: [x]}"
} >other.yaml
prints ZT3010 ztctl --config eve.yaml apply -f other.yaml
await prints consent-missing ztctl status -o json
gets "403 no-grant" localhost "$explicit/"

step the mesh agrees to the reserved address
document Exception mesh/local "finding: reserved-address, subject: other/x, peers: [127.0.0.1/32], owner: admin, reason: test, until: \"$until\"" >mesh.yaml
ztctl apply --merge -f mesh.yaml
await gets 200 localhost "$explicit/"
gets "$denied" localhost "http://$nobody/private"
gets "$denied" localhost "http://$nobody:15001/private"
gets "403 no-grant" ungranted.example "$explicit/private"
gets "$denied" localhost http://10.0.0.2:9999/
for host in stock stock.shop stock.corp.example; do # shop/stock has no instances
    gets 503 "$host" "$explicit/"
    gets 503 "$host" "http://$virtual/"
done
prints acceptExternal ztctl why shop/web "GET other/x /"
agree works shop/web "$explicit/" --header host=localhost -- gets 200 localhost "$explicit/"
agree fails shop/web "http://$nobody/" --header host=localhost -- gets 200 localhost "http://$nobody/"
agree fails shop/web http://10.0.0.2:9999/ -- gets 200 localhost http://10.0.0.2:9999/
prints unaccepted-external ztctl audit --server -n shop

step only the caller can read its denied calls
await prints acceptExternal ztctl denied
await prints ungranted.example ztctl denied -o json
await prints not-accepted ztctl decisions -o json
await prints ungranted.example ztctl decisions -o json
for command in denied decisions; do
    ztctl --config eve.yaml $command -o json >"$command.json"
    if grep private "$command.json"; then exit 1; fi
done

step the caller accepts the service
shop "acceptExternal: [other/x]" >shop.yaml
prints acceptExternal ztctl plan -f shop.yaml
ztctl apply -f shop.yaml
await gets 200 localhost "http://$nobody/"
gets 503 stock "http://$virtual/"
gets 503 localhost "http://$virtual/" # the address selects shop/stock
step done
