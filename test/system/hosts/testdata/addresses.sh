# Onboards hosts that have two networks, both IP families and a floating address. Hosts 2 and 3 run shop/db, host 4 runs
# shop/web, and host 5 runs front/app. The server runs outside the hosts, which reach it on the first network.
set -Eeuo pipefail
trap 'echo "line $LINENO failed: $BASH_COMMAND"' ERR
source "$WHY_SH"
mount -t tmpfs tmpfs /run
mkdir /run/netns
ip link set lo up
for net in first second; do
    ip link add $net type bridge
    ip link set $net up
done
ip address add 10.0.0.1/24 dev first
for n in 2 3 4 5; do
    ip netns add "h$n"
    ip link add "a$n" master first up type veth peer name eth0 netns "h$n"
    ip link add "b$n" master second up type veth peer name eth1 netns "h$n"
    ip -n "h$n" -batch - <<END
link set lo up
link set eth0 up
link set eth1 up
address add 10.0.0.$n/24 dev eth0
address add fd00::$n/64 dev eth0 nodad
address add 10.9.0.$n/24 dev eth1
END
    ip netns exec "h$n" sysctl -qw net.ipv4.conf.all.rp_filter=1
done
ip netns exec h3 sysctl -qw net.ipv6.bindv6only=1
floating=10.0.0.100
ip -n h2 address add $floating/32 dev eth0
export HOME=$PWD ZTCTL_CONFIG=$PWD/ztd.admin.yaml
user=65534

step() { echo "== $*"; }
await() { # COMMAND...
    local deadline=$((SECONDS + 120))
    until "$@" >await.log 2>&1; do
        ((SECONDS < deadline)) || { cat await.log; return 1; }
        sleep 0.2
    done
}
as() { ip netns exec "h$1" setpriv --reuid=$user --regid=$user --clear-groups env -C / PATH=/usr/bin:/bin "${@:2}"; } # HOST COMMAND...
document() { echo "---"; echo "{apiVersion: ztmesh.dev/v1alpha1, kind: $1, metadata: {namespace: ${2%/*}, name: ${2#*/}}, spec: {$3}}"; }
apply() { ztctl apply --merge -f - >apply.log 2>&1 || { cat apply.log; return 1; }; }
onboard() { ip netns exec "h$1" ztctl onboard --host -n shop --user $user --name "${@:2}" 2>onboard.log | apply; } # HOST NAME [FLAG...]
current() { ztctl status | grep " 10.0.0.$1 .* current "; }
start() { # HOST WORKLOAD [FLAG...]
    ip netns exec "h$1" ztagent run --workload "$2" --server 10.0.0.1:7401 --token-file "$1.token" --data-dir "agent$1" \
        --envoy "$ZT_ENVOY" --envoy-concurrency 1 --intercept $user "${@:3}" >"agent$1.log" 2>&1 &
    agents[$1]=$!
    await current "$1"
}
agent() { # HOST WORKLOAD [FLAG...]
    ztctl token create --workload "$2" --out "$1.token" >/dev/null 2>&1
    start "$@"
}
# The application responds with its host's number, the address at which it was called, and the caller's address. On the
# HTTP port, it adds "meshed" to the response if the request came through the caller's proxy.
gets() { # HOST ADDRESS:PORT WANT
    local got
    got=$(as "$1" curl -q -s -g -m 20 --noproxy '*' "http://$2/") || got="error $?"
    # shellcheck disable=SC2053 # WANT is a pattern
    [[ $got == $3 ]] || { echo "host $1 calls $2: got '$got', want '$3'"; return 1; }
}
refused="error 7" # curl could not connect
everywhere() { # HOST CALLEE [meshed]: calls each of the callee's addresses
    gets "$1" "10.0.0.$2:5432" "$2 10.0.0.$2 10.0.0.$1" &&
        gets "$1" "10.9.0.$2:5432" "$2 10.9.0.$2 10.9.0.$1" &&
        gets "$1" "[fd00::$2]:5432" "$2 fd00::$2 fd00::$1" &&
        gets "$1" "10.9.0.$2:8080" "$2 10.9.0.$2 10.9.0.$1${3:+ $3}" &&
        gets "$1" "[fd00::$2]:8080" "$2 fd00::$2 fd00::$1${3:+ $3}" &&
        gets "$1" "10.9.0.$2:7000" "$2 10.9.0.$2 10.9.0.$1" &&
        gets "$1" "[fd00::$2]:7000" "$refused"
}
move() { # FROM TO
    ip -n "h$1" address delete $floating/32 dev eth0
    ip -n "h$2" address add $floating/32 dev eth0
    for n in 4 5; do ip -n "h$n" neighbor flush all; done # in place of a gratuitous ARP
}
has() { grep -F -- "$1" "$2" >/dev/null || { echo "$2 lacks '$1':"; cat "$2"; return 1; }; }
says() { "${@:2}" >says.log 2>&1 || true; has "$1" says.log; } # TEXT COMMAND...

ztd --dev --data-dir ztd --admin-listen 10.0.0.1:7400 --node-listen 10.0.0.1:7401 >ztd.log 2>&1 &
server=$!
for n in 2 3; do
    as $n python3 -c '
import http.server, socket, sys, threading
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        words = [sys.argv[1], self.request.getsockname()[0], self.client_address[0]] + ["meshed"] * ("X-Forwarded-Client-Cert" in self.headers)
        self.send_response(200)
        self.end_headers()
        self.wfile.write(" ".join(words).replace("::ffff:", "").encode())
def serve(listener):
    while True:
        conn, peer = listener.accept()
        threading.Thread(target=lambda c=conn, p=peer: (Handler(c, p, None), c.close())).start()
listeners = [socket.create_server(("::", p), family=socket.AF_INET6, dualstack_ipv6=True) for p in (5432, 8080)]
for listener in listeners + [socket.create_server(("0.0.0.0", 7000))]:
    threading.Thread(target=serve, args=(listener,)).start()
' $n >"db$n.out" 2>&1 &
done
await ztctl status
await everywhere 4 2
await everywhere 4 3

step a caller joins before its callee
onboard 2 db --port db:8080=http
has 'acceptAddresses: [{workload: shop/db, addresses: ["10.0.0.0/24", "10.0.0.100", "10.9.0.0/24", "fd00::/64"]}]' onboard.log
onboard 3 db --port db:8080=http # the standby does not hold the floating address
says $floating ztctl get workload shop/db -o yaml
onboard 4 web
agent 4 shop/web --address 10.0.0.4
everywhere 4 2
gets 4 $floating:8080 "2 $floating 10.0.0.4"

step one instance joins
agent 2 shop/db
await everywhere 4 2 meshed
await gets 4 $floating:8080 "2 $floating 10.0.0.4 meshed"
everywhere 5 2
everywhere 4 3
gets 5 $floating:5432 "2 $floating 10.0.0.5"
agree works shop/web "http://$floating:8080/" -- gets 4 $floating:8080 "2 * meshed"
says "$floating is a further address of shop/db" ztctl why shop/web "http://$floating:8080/"
agree fails shop/web "http://[fd00::2]:7000/" -- gets 4 "[fd00::2]:7000" "2 *"

step the second instance joins
agent 3 shop/db
await everywhere 4 3 meshed

step an address that the spec lacks keeps working
ip -n h2 address add 10.8.0.2/24 dev eth1
ip -n h4 route add 10.8.0.0/24 dev eth1 src 10.0.0.4
ip netns exec h2 sysctl -qw net.ipv4.conf.all.rp_filter=0
ip netns exec h4 sysctl -qw net.ipv4.conf.all.rp_filter=0
await gets 4 10.8.0.2:5432 "2 10.8.0.2 10.0.0.4"
gets 4 10.8.0.2:8080 "2 10.8.0.2 10.0.0.4"
fix="add 10.8.0.2 or its network to addresses in Workload shop/db"
says "$fix" ztctl why shop/web http://10.8.0.2:8080/
await says "$fix" ztctl plaintext
await says "$fix" ztctl suggest -n shop
denies_root() { ! ip netns exec h4 curl -q -sf -m 20 --noproxy '*' http://10.0.0.2:8080/; }
await denies_root # once the instance has joined, root cannot bypass the proxy
onboard 2 db
await gets 4 10.8.0.2:8080 "2 10.8.0.2 10.0.0.4 meshed"

step another namespace needs consent
{
    document Workload front/app ""
    document Grant shop/from-front "from: {workloads: [front/app]}, to: {services: [db], ports: [$(ztctl get workload shop/db -o yaml | sed -n 's/^ *- name: //p' | paste -sd,)]}"
} | apply
agent 5 front/app
await gets 5 10.0.0.2:8080 "2 10.0.0.2 10.0.0.5 meshed"
everywhere 5 2
gets 5 $floating:8080 "2 $floating 10.0.0.5"
says "add {workload: shop/db, addresses: [\"$floating\"]} to acceptAddresses in Workload front/app" ztctl why front/app "http://$floating:8080/"
document Workload front/app "acceptAddresses: [{workload: shop/db, addresses: [$floating]}]" >consent.yaml
says "Calls from front/app to port 5432 at $floating go to shop/db instead of that address without mutual TLS" ztctl plan -f consent.yaml
apply <consent.yaml
await gets 5 $floating:8080 "2 $floating 10.0.0.5 meshed"
everywhere 5 2

step a Block covers the further addresses of a host
from_root() { ip netns exec h4 curl -q -sf -g -m 20 --noproxy '*' "http://$1/"; }
not() { ! "$@"; }
from_root "[fd00::2]:5432" >/dev/null
ztctl block shop/web --reason test >block.log 2>&1
await not from_root "[fd00::2]:5432"
not from_root "10.9.0.2:8080"
ztctl unblock shop/web >block.log 2>&1
await everywhere 4 2 meshed

attributed() { ztctl plaintext | grep -E ' fd00::4 +shop/web '; }
await attributed

step the tolerance ends when the Exceptions are no longer open to all
edit() { ztctl get -n shop -o yaml | sed -E "$1" | ztctl apply -f - >apply.log 2>&1 || { cat apply.log; return 1; }; } # SCRIPT
edit 's|0\.0\.0\.0/0|10.0.0.0/8|'
await not from_root "10.9.0.2:8080"
await not from_root "10.9.0.2:5432"
everywhere 4 2 meshed
everywhere 5 2

step the other IP family refuses the callers that the spec does not mention
edit 's|fd00::/64|10.7.0.0/24|; s|::/0|fd00::5/128|'
await gets 4 "[fd00::2]:5432" "$refused"
gets 4 "[fd00::2]:8080" "$refused"
await gets 5 "[fd00::2]:5432" "2 fd00::2 fd00::5"
await gets 5 "[fd00::2]:8080" "2 fd00::2 fd00::5"
as 4 curl -q -sf -m 20 --noproxy '*' --resolve "db:8080:[fd00::2],10.0.0.2" http://db:8080/ | grep -q meshed

step an Exception does not open the other IP family of a host that an earlier release has intercepted
await gets 5 "[fd00::3]:5432" "3 fd00::3 fd00::5"
kill "${agents[3]}"
wait "${agents[3]}" || true
python3 -c '
import json
rules = json.load(open("agent3/interception.json"))
del rules["DualStack"], rules["ClosedFamily"]
json.dump(rules, open("agent3/interception.json", "w"))'
start 3 shop/db
await gets 5 10.0.0.3:8080 "3 10.0.0.3 10.0.0.5 meshed"
gets 5 "[fd00::3]:5432" "$refused"
await says "add fd00::3 or its network to addresses in Workload shop/db" ztctl why front/app "http://[fd00::3]:8080/"
edit 's|10\.7\.0\.0/24|fd00::/64|; s|fd00::5/128|::/0|'
await everywhere 4 2 meshed
await everywhere 4 3 meshed
await from_root "[fd00::2]:5432"

step the floating address moves while the server is down
ztctl get -n shop -o yaml | python3 -c '
import sys
print("---\n".join(d for d in sys.stdin.read().split("---\n") if "kind: Exception" not in d))' | ztctl apply -f - >apply.log 2>&1
await not from_root "[fd00::2]:5432"
everywhere 4 2 meshed
gets 5 "[fd00::2]:5432" "error *"
agree fails front/app "TCP [fd00::2]:5432" -- gets 5 "[fd00::2]:5432" "2 *"
ip netns exec h5 sysctl -qw net.ipv4.conf.all.rp_filter=0
ip -n h5 route replace 10.9.0.0/24 dev eth1 src 10.0.0.5
denied() { ! gets 5 10.9.0.2:5432 "2 *" && says "to acceptAddresses in Workload front/app" ztctl denied; }
await denied
says 'run "ztctl why"' ztctl can front/app "TCP $floating:5432"
kill -KILL $server
# The new holder drops the packets of unknown connections, so a pooled connection to the former holder would hang.
ip netns exec h3 nft -f - <<'END'
table inet firewall { chain input { type filter hook input priority 0; ct state new tcp flags & syn == 0 drop; ct state invalid drop; }; }
END
for n in 1 2 3; do gets 4 $floating:8080 "2 $floating 10.0.0.4 meshed"; done
move 2 3
sleep 2.5 # the age at which a connection accepts no more requests
gets 4 $floating:8080 "3 $floating 10.0.0.4 meshed"
gets 4 $floating:5432 "3 $floating 10.0.0.4"
gets 5 $floating:5432 "3 $floating 10.0.0.5"
move 3 2
await gets 4 $floating:5432 "2 $floating 10.0.0.4"
step done
