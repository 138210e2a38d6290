# Stops the applications, proxies and hosts of the workload shop/db on m1 and m2, while the server is down. Its callers
# are shop/web on edge, which includes a container, shop/job on m1, an excepted host, and a stranger.
set -euo pipefail
here=$(dirname "$0")
source "$here/hosts.sh"
export HOME=$PWD ZTCTL_CONFIG=$PWD/ztd.admin.yaml
cp "$here/peer.py" /run/peer.py
m1=${address[m1]} m2=${address[m2]}

document() { echo "---"; echo "{apiVersion: ztmesh.dev/v1alpha1, kind: $1, metadata: {namespace: shop, name: $2}, spec: {$3}}"; }
exception() { # PORT
    document Exception "$1" "finding: plaintext, subject: 'db:$1', peers: [10.0.0.16/28, 'fd00::30/128'], owner: shop, reason: test, until: '2099-01-01T00:00:00Z'"
}
serve() { start "$1" db python3 /run/peer.py serve "$1" 5432; await listens "$1" 5432; } # HOST
listens() { on "$1" ss -Hltn "sport = $2" | grep -q .; } # HOST PORT
call() { on "$1" python3 /run/peer.py call "${port:-5432}" "${@:2}"; } # HOST DESTINATION...
job() { (become m1 2001 python3 /run/peer.py call 5432 "$@"); }
status() { get edge -o /dev/null -w '%{http_code}' "$@" 2>/dev/null; }
agent_status() { ztagent status --data-dir "agent-$1"; }
always() { for _ in {1..12}; do prints "$@"; done; }
root_agent() { # HOST WORKLOAD FLAG...
    await create_token "$2" "$2"
    nsenter --net="/run/netns/$1" ztagent run --workload "shop/$2" --server 10.0.0.1:7401 --token-file "$2.token" --data-dir "agent-$2" \
        --envoy /run/envoy --envoy-concurrency 1 --drain-timeout 0s "${@:3}" >>"$2-agent.log" 2>&1 &
    pid[$2-agent]=$!
}

step a container network on edge
ip netns add container
install -d $data/container
ip -n edge link add br-web up type bridge
ip -n edge address add 172.18.0.1/24 dev br-web
ip -n edge link add v-container up master br-web type veth peer name eth0 netns container
ip -n container link set eth0 up
ip -n container address add 172.18.0.2/24 dev eth0
ip -n container route add default via 172.18.0.1

step the mesh
for host in m1 m2 edge outside; do ip -n $host address add "fd00::${address[$host]##*.}/64" dev eth0 nodad; done
ztd --dev --data-dir ztd --node-listen 10.0.0.1:7401 >ztd.log 2>&1 &
server=$!
await ztctl status
{
    document Workload db "serves: [{name: pg, port: 5432, protocol: tcp}, {name: site, port: 8080, protocol: http},
        {name: api, port: 8081, protocol: http, healthPath: /missing}, {name: idle, port: 8082, protocol: http}], addresses: ['fd00::/64']"
    document Workload web ""
    document Workload job ""
    document Grant whole "from: {workloads: [web, job]}, to: {services: [db], ports: [pg, api, idle]}"
    document Grant reads "from: {workloads: [web]}, to: {services: [db], ports: [site], methods: [GET]}"
    exception pg
    exception site
    exception idle
} >shop.yaml
ztctl apply -f shop.yaml
serve m2
start m1 api python3 -m http.server 8081
root_agent edge web --intercept $app --intercept-interface br-web
root_agent m1 job --intercept 2001 --egress-address 127.0.0.2
start_agent m1 db
start_agent m2 db
await prints '*current*current*current*current*' ztctl status
await prints m2 call edge "$m2"
await prints m2 job "$m2"
await prints m2 call edge fd00::12

step the tools show an application that is not listening
prints '*port pg: *is not listening*' agent_status m1
prints '*port pg: *is listening*' agent_status m2
await prints '*1 of 2 instances of shop/db are not listening on port pg*' ztctl why shop/web "TCP db:pg"
await prints '*is not listening on port idle, pg, site*' ztctl status
kill $server
wait $server || true

step connects fail, starting with the first
prints 'failed m2' call edge "$m1" "$m2"
prints 'failed m2' call edge fd00::11 fd00::12
await prints 'failed m2' call outside fd00::11 fd00::12
prints 'failed m2' call container "$m1" "$m2"
prints 'failed m2' job "$m1" "$m2"
prints 'failed m2' job 127.0.0.1 "$m2"
await prints 'failed m2' call outside "$m1" "$m2"
await always m2 call edge db.shop.mesh

step callers without permission learn nothing
prints closed call stranger "$m1"
prints closed call stranger "$m2"

step HTTP ports
port=8082 prints failed call edge "$m1"
port=8082 await prints failed call outside "$m1"
prints '*503' get outside -o /dev/null -w '%{http_code}' "http://$m1:8080/" # the port can deny single requests
prints 403 status -X POST "http://$m1:8080/"
prints 403 status -X POST http://db.shop.mesh:8080/
prints 503 status "http://$m1:8080/"
prints 200 status "http://$m1:8081/" # listening, but not ready

step an application can be called as soon as it listens, and sees only real calls
serve m1
prints m1 call edge "$m1" "$m2"
prints m1 call container "$m1"
prints m1 job "$m1"
prints m1 job 127.0.0.1
await prints m1 call outside "$m1"
prints m1 call edge fd00::11
prints 6 grep -c accepted m1-db.log

step the rules can be saved and restored
nsenter --net=/run/netns/edge nft list ruleset >edge.nft
nsenter --net=/run/netns/m1 nft list ruleset >m1.nft
grep -q guard_closed m1.nft
nsenter --net=/run/netns/stranger nft --check -f edge.nft
nsenter --net=/run/netns/stranger nft --check -f m1.nft

step an application that closes its listener keeps its connections
start edge graceful python3 /run/peer.py session 5432 "$m1" /run/graceful
await prints m1 cat edge-graceful.log
kill -USR1 "${pid[m1-db]}"
await prints 'failed m2' call edge "$m1" "$m2"
await always m2 call edge db.shop.mesh
touch /run/graceful
await prints '*then m1' cat edge-graceful.log

step a name whose instances are all dead
stop m2 db
await prints failed call edge db.shop.mesh
serve m2
prints m2 call edge "$m2"
await prints m2 call edge db.shop.mesh
stop m1 db
serve m1

step connections survive a short outage
session() { start edge "$1" python3 /run/peer.py session 5432 "$2" "$3"; await prints m1 cat "edge-$1.log"; } # NAME HOST FILE
session idle "$m1" /run/idle
session probing "$m1" -
session busy "$m1" /run/busy
session brief "$m1" /run/brief
ip link set v-m1 nomaster
touch /run/brief
sleep 4
ip link set v-m1 master hosts
await prints '*then*' cat edge-brief.log
prints '*then m1' cat edge-brief.log
prints m1 cat edge-probing.log

step a silent host soon ends only the connections that send frequent keepalives
ip link set v-m1 nomaster
touch /run/busy
await prints 'failed m2' call edge "$m1" "$m2"
await prints '*then closed*' cat edge-probing.log
sleep 6 # paused-hosts.sh checks that the other connections end later
ip link set v-m1 master hosts
await prints '*then*' cat edge-busy.log
prints '*then m1' cat edge-busy.log
await prints m1 call edge fd00::11
touch /run/idle
await prints '*then*' cat edge-idle.log
prints '*then m1' cat edge-idle.log
await prints m1 call edge "$m1"

step a connection ends early if its address accepts only new ones, as after a move
session moved "$m1" /run/moved
from=$(on m1 ss -Htn state established "dst ${address[edge]}" | awk '{sub(/.*:/, "", $4); print $4}' | paste -sd,)
nsenter --net=/run/netns/m1 nft -f - <<<"table inet moved { chain c { type filter hook prerouting priority -400; tcp sport {$from} drop; }; }"
touch /run/moved
began=$SECONDS
await prints '*then closed' cat edge-moved.log
[ $((SECONDS - began)) -lt 60 ] || { echo "the connection waited for the whole timeout"; exit 1; }
nsenter --net=/run/netns/m1 nft delete table inet moved

step a stopped proxy
stop m2 agent
await prints 'failed m1' call edge "$m2" "$m1"

step connections pass unchecked while the agent of the caller hangs
kill -STOP "${pid[web-agent]}"
prints m1 call edge "$m1"
echo "== done"
