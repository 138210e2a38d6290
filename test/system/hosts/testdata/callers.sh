# Checks which source address applications see. Host h2 calls, h3 is a VM that serves, h4 serves with a pod's rules and
# a sidecar without capabilities, and h1 runs the server and is outside the mesh.
set -euo pipefail
source "$WHY_SH"
ZTCTL=ctl
mount -t tmpfs tmpfs /run
mkdir /run/netns
export HOME=$PWD
chmod 755 . # give the applications' users access
touch envoy
mount --bind "$ZT_ENVOY" envoy # so that all users can run it
echo 'nameserver 10.0.0.1' >resolv.conf
mount --bind resolv.conf /etc/resolv.conf # affects only the test's mount namespace
app=2001 agents=2100
ip link add hosts type bridge
ip link set hosts up
on() { nsenter --net="/run/netns/h$1" -- "${@:2}"; }
for n in 1 2 3 4; do
    ip netns add "h$n"
    ip link add "v$n" type veth peer name eth0 netns "h$n"
    ip link set "v$n" master hosts up
    ip -n "h$n" link set lo up
    ip -n "h$n" link set eth0 up
    ip -n "h$n" address add "10.0.0.$n/24" dev eth0
    ip -n "h$n" address add "10.0.0.1$n/24" dev eth0
    on "$n" sh -c 'echo 1 >/proc/sys/net/ipv4/conf/all/rp_filter'
done
# The VM has a firewall that admits only redirected connections, and masquerades everything else.
on 3 nft -f - <<'RULES'
table inet firewall {
    chain input { type filter hook input priority 0; policy drop; iif lo accept; ct state established accept; ct status dnat accept; }
    chain postrouting { type nat hook postrouting priority 100; ip daddr != 127.0.0.0/8 masquerade; }
}
RULES

step() { echo "== $*"; }
# run uses exec, so that $! is the command's PID when it runs in the background.
run() { exec nsenter --net="/run/netns/h$1" -- setpriv --reuid="$2" --regid="$2" --clear-groups "${@:3}"; } # HOST USER COMMAND...
as() { (run "$@"); }
ctl() { on 1 ztctl "$@"; }
await() { until "$@" >await.log 2>&1; do sleep 0.2; done; }
says() {
    local got
    got=$("${@:2}" || true)
    [ "$got" = "$1" ] || { echo "got '$got', want '$1': ${*:2}" >&2; return 1; }
}
get() { as 2 $app curl -s -m 10 "$1"; }
status() { on 1 curl -s -m 30 -o /dev/null -w '%{http_code}' "$1"; }

step a mesh
ztd init --trust-domain shop.example --data-dir ztd
run 1 0 ztd run --data-dir ztd --advertise 10.0.0.1 >ztd.log 2>&1 &
await on 1 curl -sf 127.0.0.1:7403/readyz
ctl context import ztd.admin.yaml
document() { printf -- '---\napiVersion: ztmesh.dev/v1alpha1\nkind: %s\nmetadata: {namespace: %s, name: %s}\nspec: %s\n' "$@"; }
ports='[{name: http, port: 8080, protocol: http, healthPath: /health}, {name: raw, port: 5432, protocol: tcp, maxConnections: 2},
  {name: fixed, port: 9000, protocol: http, target: "127.0.0.1:9001"}]'
{
    document Workload shop web '{}'
    for w in vm pod; do
        document Workload shop $w "{serves: $ports}"
        document Grant shop web-calls-$w "{from: {workloads: [web]}, to: {services: [$w], ports: [http, raw, fixed]}}"
        document Exception shop outside-calls-$w "{finding: plaintext, subject: '$w:http', peers: [10.0.0.1/32, 10.0.0.11/32], owner: shop,
  reason: test, until: $(date -u -d '+1 day' +%Y-%m-%dT%H:%M:%SZ)}"
    done
} >spec.yaml
ctl apply -f spec.yaml

step agents
agent() { # HOST WORKLOAD COMMAND...
    run "$1" $agents "${@:3}" --workload "shop/$2" --server 10.0.0.1:7401 --address "10.0.0.$1" --token-file "$2.token" --data-dir "$2" \
        --drain-timeout 0 >>"$2.log" 2>&1 &
}
for w in web vm pod; do
    ctl token create --workload shop/$w --out $w.token
    mkdir $w
    chown $agents $w $w.token
done
vm=(--inh-caps=+net_admin --ambient-caps=+net_admin ztagent run --intercept "$app" --envoy "$PWD/envoy" --envoy-concurrency 1)
agent 2 web "${vm[@]}"
agent 3 vm "${vm[@]}"
# There is no Kubernetes cluster to attest the pod, so its agent enrolls with a join token before it runs as a sidecar.
agent 4 pod ztagent run --envoy "$PWD/envoy" --envoy-concurrency 1
await grep -q serving pod.log
kill $!
wait $!
on 4 env KUBERNETES_SERVICE_HOST=10.0.0.1 ztagent pod rules
agent 4 pod ztagent run --envoy "$PWD/envoy" --envoy-concurrency 1 --attest kubernetes --kubernetes main \
    --cluster "$(ctl ca status -o json | grep -oE '[0-9a-f]{64}' | head -n 1)" --probes '{"ready": {"protocol": "http", "port": 8080}}'

# The application responds to every request with the client's address.
cat >app.py <<'PY'
import select, socket, sys
address, listeners = sys.argv[1], []
for port in 8080, 5432, 9001:
    host = "0.0.0.0" if port == 9001 else address.removeprefix("dual")
    listeners.append(socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET, dualstack_ipv6="dual" in address and port != 9001))
clients = {}
while True:
    for s in select.select(listeners + list(clients), [], [])[0]:
        if s in listeners:
            client, peer = s.accept()
            clients[client] = peer[0].removeprefix("::ffff:")
            continue
        try:
            request = s.recv(65536)
            if b"/health" in request:
                print(clients[s], flush=True)
            if request:
                s.sendall(f"HTTP/1.1 200 OK\r\nContent-Length: {len(clients[s])}\r\n\r\n{clients[s]}".encode())
                continue
        except OSError:
            pass
        del clients[s]
        s.close()
PY
listen() { # VM-ADDRESS POD-ADDRESS
    if [ -n "${apps:-}" ]; then
        kill "${apps[@]}"
        wait "${apps[@]}" || true
    fi
    run 3 $app /usr/bin/python3 -S app.py "$1" >vm-checks.log &
    apps=($!)
    run 4 $app /usr/bin/python3 -S app.py "$2" >pod-checks.log &
    apps+=($!)
}
sees() { # ADDRESS
    for w in vm pod; do
        await says "$1" get http://http.$w.shop.mesh/
        await says "$1" get http://$w.shop.mesh:5432/
    done
}

step applications that listen on all addresses
listen 0.0.0.0 0.0.0.0
sees 10.0.0.2
agree works shop/web "TCP vm:5432" -- says 10.0.0.2 get http://vm.shop.mesh:5432/
agree works shop/web http://http.pod.shop.mesh/ -- says 10.0.0.2 get http://http.pod.shop.mesh/
agree works 10.0.0.1 http://10.0.0.3:8080/ -- says 200 status http://10.0.0.3:8080/
agree fails 10.0.0.1 tcp://10.0.0.3:5432 -- says 200 status http://10.0.0.3:5432/
for w in vm pod; do
    await says 127.0.0.1 get http://fixed.$w.shop.mesh/
    await grep -qx 169.254.122.116 $w-checks.log
done

step callers outside the mesh never share a connection to the application
for n in 3 4; do
    for from in 10.0.0.1 10.0.0.11 10.0.0.1; do
        says $from on 1 curl -s -m 30 --interface $from http://10.0.0.$n:8080/
    done
done

step the connection limit applies
as 2 $app /usr/bin/python3 -S - <<'PY'
import socket, time
def call():
    s = socket.create_connection(("vm.shop.mesh", 5432), 60)
    try:
        s.sendall(b"hello")
        return s if s.recv(100) else None
    except ConnectionError:
        return None
held = []
while len(held) < 2:  # an earlier connection may still be closing
    held += filter(None, [call()])
    time.sleep(0.05)
assert call() is None, "a third connection was accepted"
PY

step stopped applications refuse connections
kill "${apps[@]}"
wait "${apps[@]}" || true
unset apps
refused() { on 1 curl -s -m 10 "http://10.0.0.$1:8080/" && grep 'Connection_refused.*"peer":"10.0.0.1:' "$2.log"; } # HOST WORKLOAD
await says 7 on 1 sh -c 'curl -s -m 10 -o /dev/null http://10.0.0.3:8080/; echo $?' # the VM's rules refuse the connect
await refused 4 pod

step applications that listen only on loopback
listen 127.0.0.1 127.0.0.1
sees 127.0.0.1
says 200 status http://10.0.0.4:15020/probes/ready
audited() { ctl audit --all | tr -s ' \n' ' ' | grep -o "port $1 sees every caller as 127.0.0.1, because $2"; }
await audited raw 'it listens only on loopback'
audited fixed 'the port sets a target'

step applications that listen only on the address of the instance
listen 10.0.0.3 10.0.0.4
sees 10.0.0.2
says 200 status http://10.0.0.4:15020/probes/ready

step the metrics of the sidecar are reachable from outside the mesh
says 200 status http://10.0.0.4:15020/metrics

step applications that listen only on IPv6
listen :: ::
sees fd7a:746d:6573:68::1

step applications that listen only on another address
listen 10.0.0.13 10.0.0.14
sees 10.0.0.2

step dual-stack applications
listen dual:: dual::
sees 10.0.0.2

step callers outside the mesh may close as soon as they have sent their data
cp spec.yaml raw.yaml
for w in vm pod; do
    document Exception shop outside-sends-to-$w "{finding: plaintext, subject: '$w:raw', peers: [10.0.0.1/32], owner: shop,
  reason: test, until: $(date -u -d '+1 day' +%Y-%m-%dT%H:%M:%SZ)}"
done >>raw.yaml
ctl apply -f raw.yaml
# Envoy waits for more than two bytes, so without the rules it would lose this message on every attempt.
half_close() { # HOST
    on 1 /usr/bin/python3 -S - "10.0.0.$1" <<'PY' | grep '10.0.0.1$'
import socket, sys
s = socket.create_connection((sys.argv[1], 5432), 30)
s.sendall(b"x\n")
s.shutdown(socket.SHUT_WR)
print(s.makefile().read())
PY
}
await half_close 3
await half_close 4

step routing by name
cat spec.yaml <(document Mesh mesh mesh '{trustDomain: shop.example, routing: name}') >name.yaml
ctl apply -f name.yaml
sees 127.0.0.1
audited raw 'the mesh routes by name'
listen 10.0.0.3 10.0.0.4
await as 4 $app curl -sf 10.0.0.4:8080
says 503 status http://10.0.0.4:15020/probes/ready # Envoy cannot reach the application
step done
