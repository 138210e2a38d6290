# An unchanged application calls external services by their real names. The servers on the internet run in a second
# network namespace. The waits have no timeouts, because TestRealNames limits the script's total run time.
set -euo pipefail
export HOME=$PWD ZTCTL_CONFIG=$PWD/ztd.admin.yaml
app=65534 # the application's user

step() { echo "== $*"; }
await() { until "$@" >await.log 2>&1; do sleep 0.2; done; }
document() { echo "---"; echo "{apiVersion: ztmesh.dev/v1alpha1, kind: $1, metadata: {namespace: shop, name: $2}, spec: {$3}}"; }
as_app() { setpriv --reuid=$app --regid=$app --clear-groups "$@"; }
# Each server responds with the address that it was called at, followed by "proxy" or "direct".
reaches() { # WANT HOST PORT
    local got
    got=$(as_app timeout 30 bash -c "exec 3<>/dev/tcp/$2/$3 && echo hello >&3 && head -1 <&3" 2>/dev/null) || true
    [ "${got:-nothing}" = "$1" ] || { echo "$2:$3: got ${got:-nothing}, want $1"; return 1; }
}
sends() { as_app bash -c "echo hello >/dev/udp/$1/$2" 2>/dev/null; }
service() { # NAME HOSTS [ungranted]
    document Service "$1" "external: {hosts: [$2], port: 5432, protocol: tcp, tls: {passthrough: true}}"
    [ -n "${3-}" ] || document Grant "$1" "from: {workloads: [web]}, to: {services: [$1]}"
}
apply() { # FIELDS-OF-WEB
    {
        document Workload web "$1"
        service db "db.cloud.test, db6.cloud.test, hidden.cloud.test, hidden2.cloud.test"
        service shards '"*.shards.test"'
        service closed closed.cloud.test ungranted
    } >shop.yaml
    ztctl apply -f shop.yaml
}
start_agent() {
    ztagent run --workload shop/web --server 127.0.0.1:7401 --token-file web.token --data-dir web --address 10.0.0.1 \
        --envoy "$ZT_ENVOY" --envoy-concurrency 1 --intercept $app --drain-timeout 0 >>web.log 2>&1 &
    agent=$!
}

step a network
mount -t tmpfs tmpfs /run
ip link set lo up
ip netns add internet
ip link add eth0 type veth peer name eth0 netns internet
ip link set eth0 up
ip -n internet link set eth0 up
ip address add 10.0.0.1/24 dev eth0
ip address add 10.0.0.2/24 dev eth0
ip address add fd00::1/64 dev eth0 nodad
ip address add fd00::2/64 dev eth0 nodad preferred_lft 0
for n in 53 60 61 62 63 64 65; do ip -n internet address add 10.0.0.$n/24 dev eth0; done
for n in 60 61; do ip -n internet address add fd00::$n/64 dev eth0 nodad; done
# The application's own connections leave from the second address, so the servers can tell them from Envoy's.
nft -f - <<END
table inet test {
    chain sources {
        type nat hook postrouting priority 100
        oifname eth0 meta skuid $app ip daddr 10.0.0.0/24 snat ip to 10.0.0.2
        oifname eth0 meta skuid $app ip6 daddr fd00::/64 snat ip6 to fd00::2
    }
}
END
echo "nameserver 10.0.0.53" >resolv.conf
echo "127.0.0.1 localhost" >hosts
chmod 644 resolv.conf hosts
mount --bind resolv.conf /etc/resolv.conf
mount --bind hosts /etc/hosts
cat >internet.py <<'END'
import socket, struct, threading
zone = {'db.cloud.test': '10.0.0.60', 'db6.cloud.test': 'fd00::60', 'other.cloud.test': '10.0.0.61', 'closed.cloud.test': '10.0.0.62',
        'one.shards.test': '10.0.0.63', 'hidden.cloud.test': '10.0.0.64', 'hidden2.cloud.test': '10.0.0.65'}
def serve(listener):
    while True:
        c, peer = listener.accept()
        threading.Thread(target=respond, args=(c, peer[0])).start()
def respond(c, peer):
    with c:
        request = c.recv(100)
        c.sendall(f"{c.getsockname()[0].removeprefix('::ffff:')} {'direct' if peer.endswith('2') else 'proxy'}\n".encode())
        if request.startswith(b'hold'):
            c.recv(100)
for port in 5432, 7000:
    threading.Thread(target=serve, args=(socket.create_server(('::', port), family=socket.AF_INET6, dualstack_ipv6=True),)).start()
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
s.bind(('10.0.0.53', 53))
while True:
    query, peer = s.recvfrom(4096)
    labels, i = [], 12
    while query[i]:
        labels.append(query[i + 1:i + 1 + query[i]].decode().lower())
        i += query[i] + 1
    name, kind, record = '.'.join(labels), query[i + 2], b''
    address = zone.get(name)
    if name.startswith('hidden') and not query[11]:  # Go's resolver adds an EDNS record, and the C library does not
        address = None
    if address and kind == (28 if ':' in address else 1):
        data = socket.inet_pton(socket.AF_INET6 if ':' in address else socket.AF_INET, address)
        record = b'\xc0\x0c' + struct.pack('!HHIH', kind, 1, 5, len(data)) + data
    s.sendto(query[:2] + struct.pack('!5H', 0x8580 if address else 0x8583, 1, bool(record), 0, 0) + query[12:i + 5] + record, peer)
END
ip netns exec internet python3 internet.py >internet.log 2>&1 &
await reaches "10.0.0.60 direct" db.cloud.test 5432
await reaches "fd00::60 direct" db6.cloud.test 5432

step only the calls to external services are redirected
ztd --dev --data-dir ztd >ztd.log 2>&1 &
await ztctl status
apply "intercept: mesh"
ztctl token create --workload shop/web --out web.token
start_agent
await reaches "10.0.0.60 proxy" 10.0.0.60 5432 # the agent has looked the host up
await reaches "fd00::60 proxy" db6.cloud.test 5432
await reaches "10.0.0.63 proxy" one.shards.test 5432
reaches "10.0.0.60 direct" db.cloud.test 7000
reaches "10.0.0.61 direct" other.cloud.test 5432
reaches nothing closed.cloud.test 5432

step hosts that the application cannot resolve
await reaches "10.0.0.64 proxy" hidden.cloud.test 5432
await reaches "10.0.0.65 proxy" hidden2.cloud.test 5432
standin=$(as_app getent ahostsv4 hidden.cloud.test | awk '{print $1; exit}')
[[ $standin == 240.77.* ]]
reaches "10.0.0.64 proxy" "$standin" 5432

step learned addresses outlast a restart
kill $agent
wait $agent
reaches nothing 10.0.0.63 5432
start_agent
await reaches "10.0.0.63 proxy" 10.0.0.63 5432

step only the connections to a removed host end
for host in db.cloud.test db6.cloud.test one.shards.test hidden.cloud.test; do
    { as_app bash -c "exec 3<>/dev/tcp/$host/5432 && echo hold >&3 && cat <&3" >"held.$host" 2>/dev/null || true; touch "ended.$host"; } &
    await grep -q proxy "held.$host"
done
sed -i 's/, hidden.cloud.test//' shop.yaml
ztctl apply -f shop.yaml
await test -e ended.hidden.cloud.test # by now, the agent has checked the others twice
[ "$(echo ended.*)" = ended.hidden.cloud.test ]

step every connection passes through the proxy
apply "intercept: all"
await reaches "fd00::61 proxy" fd00::61 7000
reaches "10.0.0.61 proxy" other.cloud.test 7000
sends 10.0.0.61 443

step other destinations are refused
apply 'intercept: all, otherDestinations: refuse, udpDestinations: ["10.0.0.61:123"]'
await reaches nothing fd00::61 7000
await reaches "10.0.0.60 proxy" db.cloud.test 5432
reaches "fd00::60 proxy" db6.cloud.test 5432
reaches nothing other.cloud.test 5432
sends 10.0.0.61 123
if sends 10.0.0.61 443 || sends fd00::61 443; then exit 1; fi
lists_udp() { sends 10.0.0.61 443 || [[ $(ztctl denied -o json) == *'"udp"'* ]]; }
await lists_udp

step a client half-closes at once
half_closes() {
    as_app /usr/bin/python3 -c "import socket; c = socket.create_connection(('db.cloud.test', 5432), 30); c.send(b'hello'); c.shutdown(1); assert c.recv(99)"
}
await half_closes # the rules delay the FIN only briefly, which may not be enough on a busy machine

step a Block ends silent connections and tunnels
# After its response, the server waits for more data, and the client waits for the end of the connection.
holds() { # HOST PORT [REQUEST]
    as_app /usr/bin/python3 -c "
import contextlib, socket
c = socket.create_connection(('$1', $2))
if '${3-}':
    c.send(b'${3-} HTTP/1.1\r\n\r\n')
    assert b' 200 ' in c.recv(999)
c.send(b'hold on')
print(c.recv(99), flush=True)
with contextlib.suppress(ConnectionError):
    c.recv(99)"
}
holds db.cloud.test 5432 >held.out &
held=$!
holds 127.0.0.1 15001 "CONNECT db.cloud.test:5432" >tunneled.out &
tunneled=$!
await grep proxy held.out
await grep proxy tunneled.out
document Block stop "workloads: [web], services: [db], reason: a test" >>shop.yaml
ztctl apply -f shop.yaml
wait $held
wait $tunneled
reaches nothing db.cloud.test 5432

step done
