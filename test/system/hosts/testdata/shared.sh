# Runs the workloads shop/mq and shop/web on one host, which is the script's own network namespace. The application
# of shop/web consists of a Unix user and a container. Another namespace is a host outside the mesh. The waits have no
# timeouts, because TestSharedHost limits the script's total run time.
set -euo pipefail
source "$WHY_SH"
mount -t tmpfs tmpfs /run
mkdir /run/netns
export HOME=$PWD ZTCTL_CONFIG=$PWD/ztd.admin.yaml
chmod 755 .
touch envoy
mount --bind "$ZT_ENVOY" envoy # so that all users can run it
echo 'nameserver 10.0.0.9' >resolv.conf
mount --bind resolv.conf /etc/resolv.conf # affects only the test's mount namespace
web=2001 mq=2002 monitoring=2003
ip link set lo up
sysctl -qw net.ipv4.ip_forward=1

step() { echo "== $*"; }
await() { local limit=5; until "$@" >await.log 2>&1; do sleep 0.1; done; }
document() { echo "---"; echo "{apiVersion: ztmesh.dev/v1alpha1, kind: $1, metadata: {namespace: shop, name: $2}, spec: {$3}}"; }
neighbor() { # NAME NETWORK: the address .1 is on a bridge of this host, and .9 is in a new namespace
    ip netns add "$1"
    ip link add "br-$1" up type bridge
    ip address add "$2.1/24" dev "br-$1"
    ip link add "v-$1" up master "br-$1" type veth peer name eth0 netns "$1"
    ip -n "$1" link set eth0 up
    ip -n "$1" address add "$2.9/24" dev eth0
    ip -n "$1" route add default via "$2.1"
}
as() { # USER-OR-NAMESPACE COMMAND...
    case $1 in
    [0-9]*) setpriv --reuid="$1" --regid="$1" --clear-groups -- "${@:2}" ;;
    *) nsenter --net="/run/netns/$1" -- "${@:2}" ;;
    esac
}
limit=30
gets() { # WANT USER-OR-NAMESPACE ADDRESS: each application responds with its port; "-" means no such response
    local got
    got=$(as "$2" curl -q -sf -m "$limit" --noproxy '*' "http://$3/") || got=-
    [ "$got" = "$1" ] || { echo "$2 calls $3: got $got, want $1"; return 1; }
}
cat >serve.py <<'PY'
import http.server, socket, sys, threading
class Server(http.server.ThreadingHTTPServer):
    address_family = socket.AF_INET6
    def server_bind(self):  # skips the DNS lookup of the base class
        http.server.socketserver.TCPServer.server_bind(self)
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"%d" % self.server.server_address[1])
for port in sys.argv[1:]:
    threading.Thread(target=Server(("::", int(port)), Handler).serve_forever).start()
PY
serve() { as "$1" /usr/bin/python3 serve.py "${@:2}" >>serve.log 2>&1 & } # USER-OR-NAMESPACE PORT...
agent() { # WORKLOAD AGENT-USER FLAG...: the agents share neither a user nor a group
    if [ ! -d "$1" ]; then
        ztctl token create --workload "shop/$1" --out "$1.token"
        mkdir "$1"
        chown "$2:$2" "$1" "$1.token"
    fi
    setpriv --reuid="$2" --regid="$2" --clear-groups --inh-caps=+net_admin --ambient-caps=+net_admin -- \
        ztagent run --workload "shop/$1" --server 10.0.0.1:7401 --token-file "$1.token" --data-dir "$1" \
        --envoy "$PWD/envoy" --envoy-concurrency 1 --drain-timeout 0s "${@:3}" >>"$1.log" 2>&1 &
    eval "agent_$1=$!"
}
start_mq() { agent mq 2100 --intercept $mq --egress-address 127.0.0.2; }
spec() { # MORE-PORTS-OF-MQ
    document Workload mq "serves: [{name: amqp, port: 5672, protocol: tcp}, {name: ui, port: 8443, protocol: http, target: '127.0.0.1:9443'}, $1]"
    document Workload web "serves: [{name: http, port: 8080, protocol: http}]"
    document Grant mq-web "from: {workloads: [mq]}, to: {services: [web]}"
}
grant() { document Grant web-mq "from: {workloads: [web]}, to: {services: [mq], ports: [$1]}"; } # PORTS
prints() { local out; out=$("${@:2}" 2>&1) || true; echo "$out"; [[ $out == *$1* ]]; } # PATTERN COMMAND...
envoy_pid() { sed -n 's/.*"msg":"envoy started","pid":\([0-9]*\).*/\1/p' mq.log | tail -n 1; }
agent_pid() { pgrep -x -P "$1" ztagent; } # PARENT
kill_parent() { kill -KILL "$agent_mq" && { wait "$agent_mq" || await flock -n mq/lock true; }; } # ends the agent too
envoy_port() { nft list chain inet ztmesh/shop/mq callers | sed -n 's/.*dport 5672 .*dnat to :\([0-9]*\)$/\1/p' | sort -u; }

step applications use the nominal ports of Envoy
neighbor outside 10.0.0
serve $mq 5671 5672 25672 9443 15006
ztd --dev --data-dir ztd --node-listen 10.0.0.1:7401 >ztd.log 2>&1 &
await ztctl status
spec "" >spec.yaml
ztctl apply -f spec.yaml
await gets 15006 outside 10.0.0.1:15006
start_mq
agent web 2101 --intercept $web --intercept-subnet 172.18.0.0/24
await prints 'shop/mq*current*shop/web*current' ztctl status
serve $mq 28443 15007
await gets 28443 outside 10.0.0.1:28443
gets 25672 outside 10.0.0.1:25672
gets - outside 10.0.0.1:5672

step a neighbor without a grant has no access
for to in 10.0.0.1:5672 127.0.0.1:5672 '[::1]:5672' 127.0.0.1:9443 10.0.0.1:9443; do
    gets - $web "$to"
    for user in $mq $monitoring 0; do gets "${to##*:}" "$user" "$to"; done
done
agree fails shop/web amqp://127.0.0.1 -- gets 5672 $web 127.0.0.1:5672
agree works shop/mq amqp://127.0.0.1 -- gets 5672 $mq 127.0.0.1:5672

step a neighbor with a grant passes through both proxies
(spec "" && grant "amqp, ui") >spec.yaml
ztctl apply -f spec.yaml
await gets 5672 $web 10.0.0.1:5672
await gets 9443 $web 10.0.0.1:8443
gets - $web 127.0.0.1:9443
agree works shop/web amqp://10.0.0.1 -- gets 5672 $web 10.0.0.1:5672
agree fails shop/web http://127.0.0.1:9443 -- gets 9443 $web 127.0.0.1:9443
agree fails 10.0.0.9 amqp://10.0.0.1 -- gets 5672 outside 10.0.0.1:5672
prints 'listener.0.0.0.0_25672.downstream_cx_active' curl -q -s --unix-socket mq/envoy-admin.sock http://envoy/stats?filter=cx_active # the nominal port

step a new port leaves the other listeners alone
before=$(envoy_port)
(spec "{name: tls, port: 5671, protocol: tcp}, {name: dist, port: 25672, protocol: tcp}" && grant "amqp, ui, tls, dist") >spec.yaml
ztctl apply -f spec.yaml
gets - outside 10.0.0.1:5671 # the rules are in place when the apply returns
for port in 5671 5672 25672; do await gets $port $web 10.0.0.1:$port; done
[ "$(envoy_port)" = "$before" ]

step a revoked connection ends although it is silent
as $web /usr/bin/python3 -c '
import socket
s = socket.create_connection(("10.0.0.1", 5672))
s.sendall(b"GET")
try: s.recv(1)
except ConnectionError: pass' &
silent=$!
await prints ESTAB ss -tn 'sport = :5672'
ztctl block shop/web --service shop/mq --reason test
wait $silent
ztctl unblock shop/web --service shop/mq

step a container network appears
neighbor container 172.18.0
serve container 80
nft -f - <<'RULES'
table ip docker {
    chain DOCKER { tcp dport 8080 dnat to 172.18.0.9:80; }
    chain PREROUTING { type nat hook prerouting priority -100; fib daddr type local jump DOCKER; }
    chain OUTPUT { type nat hook output priority -100; ip daddr != 127.0.0.0/8 fib daddr type local jump DOCKER; }
}
RULES
cat >proxy.py <<'PY'
import socket, socketserver
class Handler(socketserver.BaseRequestHandler):  # like Docker's userland proxy, for one request
    def handle(self):
        with socket.create_connection(("172.18.0.9", 80)) as container:
            container.sendall(self.request.recv(65536))
            self.request.sendall(container.makefile("rb").read())
socketserver.ThreadingTCPServer(("0.0.0.0", 8080), Handler).serve_forever()
PY
/usr/bin/python3 proxy.py >>serve.log 2>&1 &
await gets 5672 container mq.shop.mesh:5672
gets 5672 container 10.0.0.1:5672
await gets 80 $mq web.shop.mesh
gets - outside 10.0.0.1:8080
gets - outside 172.18.0.9:80
gets - $mq 172.18.0.9:80

step the firewall is saved, and restored after Envoy has restarted
nft -f - <<'RULES'
table inet filter {
    chain input {
        type filter hook input priority 0; policy drop
        ct state established,related accept
        iifname { "lo", "br-container" } accept
        tcp dport 5672 accept
    }
}
RULES
nft list ruleset >saved.nft
kill -KILL "$(envoy_pid)"
moved() { [ "$(envoy_port)" != "$before" ] && gets 5672 $web 10.0.0.1:5672; }
await moved
nft flush ruleset
nft -f saved.nft
await moved
(echo 'flush ruleset' && cat saved.nft) | nft -f -
await moved
status=0
as outside curl -q -s -m 30 http://10.0.0.1:5672/ || status=$?
[[ $status == 5[26] ]] # the firewall admits the connection, and Envoy closes it

step calls continue while the agents crash and reload
# The previous steps have reset connections. For 10 seconds, a connection from the same port would inherit the redirect
# of such a connection, which may lead to the killed Envoy. This step therefore uses other source ports.
sysctl -qw net.ipv4.ip_local_port_range='16384 32767'
port=$(envoy_port) envoy=$(envoy_pid)
cat >calls.py <<'PY'
import os, socket, time, urllib.request
held = socket.create_connection(("10.0.0.1", 5672))
held.sendall(b"GET")
while not os.path.exists("enough"):
    for url, want in ("http://10.0.0.1:5672/", b"5672"), ("http://10.0.0.1:8443/", b"9443"):
        assert urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url).read() == want
    print("ok", flush=True)
    time.sleep(0.002)
held.sendall(b" / HTTP/1.0\r\n\r\n")
assert held.makefile("rb").read().endswith(b"5672")
PY
as $web /usr/bin/python3 calls.py >calls.log &
calls=$!
await grep ok calls.log
for name in mq web mq web; do
    parent=agent_$name
    crashed=$(agent_pid "${!parent}")
    kill -KILL "$crashed"
    replaced() { [ ! -e "/proc/$crashed" ] && ztagent status --data-dir $name -o json | grep '"state": "ready"'; }
    await replaced
    ztagent reload --force --data-dir $name
done
kill_parent
prints "Envoy is still running as process $envoy" ztagent status --data-dir mq
ztagent intercept --data-dir mq
gets 5672 $web 10.0.0.1:5672
start_mq
await prints '"state": "ready"' ztagent status --data-dir mq -o json
touch enough
wait $calls
[ "$(envoy_port) $(envoy_pid)" = "$port $envoy" ]

step a connection that is older than the agent ends when it is revoked
as $web /usr/bin/python3 -c '
import socket
s = socket.create_connection(("10.0.0.1", 5672))
s.sendall(b"GET")
try: s.recv(1)
except ConnectionError: pass' &
silent=$!
await prints ESTAB ss -tn 'sport = :5672'
kill -KILL "$(agent_pid "$agent_mq")"
ztctl block shop/web --service shop/mq --reason test --timeout 2m
wait $silent
ztctl unblock shop/web --service shop/mq

step another program takes the port of a proxy that is killed after its agent
kill_parent
kill -KILL "$envoy"
free() { [ -z "$(ss -Htln "sport = :$port")" ]; }
await free
serve 2100 "$port"
await gets "$port" 0 "127.0.0.1:$port"
limit=1 gets - outside 10.0.0.1:5672 # with br_netfilter, the kernel's reset does not reach the client
nft flush ruleset # as after a reboot
ztagent intercept --data-dir mq
gets - outside 10.0.0.1:5672
ip address add 10.0.0.77/24 dev br-outside # at boot, addresses and other programs' rules come later
nft 'table ip other { chain in { type nat hook prerouting priority -100; tcp dport { 5672, 5699 } redirect to :7099; }; }'
serve 2100 7099
await gets 7099 outside 10.0.0.77:5699
limit=1 gets - outside 10.0.0.77:5672
nft delete table ip other
ip address del 10.0.0.77/24 dev br-outside
start_mq
await gets 5672 $web 10.0.0.1:5672

step root calls an application directly although its proxy runs as root
kill "$agent_mq"
wait "$agent_mq"
chown -R 0:0 mq
agent mq 0 --intercept $mq --egress-address 127.0.0.2
await gets 5672 $web 10.0.0.1:5672
await gets 5672 0 10.0.0.1:5672
await gets 80 $mq web.shop.mesh

step removing the rules stops an Envoy without an agent
port=$(envoy_port)
kill_parent
ztagent intercept --remove --data-dir mq
free
step done
