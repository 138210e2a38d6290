# Host 2 runs shop/web, which calls shop/db on host 3 by address. The server runs outside the hosts.
set -Eeuo pipefail
trap 'echo "line $LINENO failed: $BASH_COMMAND"; tail ./*.log' ERR
mount -t tmpfs tmpfs /run
mkdir /run/netns
ip link set lo up
ip link add hosts type bridge
ip address add 10.0.0.1/24 dev hosts
ip link set hosts up
for n in 2 3; do
    ip netns add "h$n"
    ip link add "v$n" master hosts up type veth peer name eth0 netns "h$n"
    ip -n "h$n" link set lo up
    ip -n "h$n" link set eth0 up
    ip -n "h$n" address add "10.0.0.$n/24" dev eth0
done
export HOME=$PWD ZTCTL_CONFIG=$PWD/ztd.admin.yaml
user=65534

step() { echo "== $*"; }
await() { # COMMAND...
    local deadline=$((SECONDS + 120))
    until "$@" >await.log 2>&1; do
        ((SECONDS < deadline)) || return 1
        sleep 0.2
    done
}
as() { ip netns exec "h$1" setpriv --reuid=$user --regid=$user --clear-groups env -C / PATH=/usr/bin:/bin "${@:2}"; } # HOST COMMAND...
document() { echo "---"; echo "{apiVersion: ztmesh.dev/v1alpha1, kind: $1, metadata: {namespace: shop, name: $2}, spec: {$3}}"; }
metric() { curl -q -sf --noproxy '*' http://127.0.0.1:7403/metrics | awk -v name="$1" '$1 == name {value = $2} END {printf "%d\n", value}'; }
settled() { [[ $(ztctl status | grep -c " 10.0.0.[23] .* current ") == 2 && $(metric 'zt_serve_streams{encoding="delta"}') == "$1" ]]; }
server() {
    ztd --dev --data-dir ztd --node-listen 10.0.0.1:7401 --local-listen 127.0.0.1:7403 >>ztd.log 2>&1 &
    pids[1]=$!
    await ztctl status
}
agent() { # HOST WORKLOAD
    ip netns exec "h$1" ztagent run --workload "shop/$2" --server 10.0.0.1:7401 --token-file "$2.token" --data-dir "$2" \
        --envoy "$ZT_ENVOY" --envoy-concurrency 1 --intercept $user >>"$2.log" 2>&1 &
    pids[$1]=$!
}
stop() { # SIGNAL HOST
    kill "-$1" "${pids[$2]}"
    wait "${pids[$2]}" || true
}
calls() { [[ $(as 2 curl -q -s -m 5 --noproxy '*' "http://$1:8080/") == *ns/shop/sa/web* ]]; }
adds() { # ADDRESS
    local sent='zt_serve_sent_bytes_total{type="extension"}' before bytes
    await settled 2
    before=$(metric "$sent")
    ip -n h3 address add "$1/32" dev eth0
    await calls "$1"
    bytes=$(($(metric "$sent") - before))
    echo "$1 took $bytes bytes"
    ((0 < bytes && bytes < 600))
}

step a long list of peers
server
# The listed addresses are irregular, so that the whole list takes far more than 600 bytes even in compressed form.
listed=$(for n in {1..60}; do echo -n ", 10.$((1 + n * 37 % 250)).$((n * n % 251)).$((1 + n * n * n % 241))"; done)
{
    document Workload web ""
    document Workload db "serves: [{name: http, port: 8080, protocol: http}, {name: db, port: 5432, protocol: tcp}], addresses: [10.0.0.128/25$listed]"
    document Grant web-db "from: {workloads: [web]}, to: {services: [db], ports: [http, db]}"
} | ztctl apply -f - >apply.log 2>&1
as 3 python3 -c '
import http.server
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(self.headers.get("X-Forwarded-Client-Cert", "").encode())
http.server.socket.getfqdn = str
http.server.ThreadingHTTPServer(("0.0.0.0", 8080), Handler).serve_forever()
' >app.log 2>&1 &
for workload in web db; do ztctl token create --workload shop/$workload --out $workload.token >token.log 2>&1; done
agent 2 web
agent 3 db
await calls 10.0.0.3
await grep -aq "10.38.1.2:8080" web/accepted.xds
adds 10.0.0.201

step a new agent adopts Envoy
stop KILL 2
await eval '(($(metric zt_serve_connected_proxies) == 1))'
agent 2 web
adds 10.0.0.202

step the server restarts
stop TERM 1
server
adds 10.0.0.203
calls 10.0.0.201
if grep "cannot read a response" web.log db.log; then false; fi
step done
