# Pauses callees, callers and gateways for 45 seconds each, while connections of every kind are open. The hosts are:
#
#   m1, m2          instances of shop/db
#   edge            the caller shop/web
#   outside         a laptop with ztctl
#   m3, m4          an edge gateway, and an egress gateway to the server on stranger
#   far             shop/far, which is in another network
#   relay1, relay2  that network's gateway
set -euo pipefail
here=$(dirname "$0")
source "$here/hosts.sh"
export HOME=$PWD ZTCTL_CONFIG=$PWD/ztd.admin.yaml
cp "$here/streams.py" /run/streams.py
add_host far 10.0.0.80
add_host relay1 10.0.0.81
add_host relay2 10.0.0.82
m1=${address[m1]}
echo "${address[m3]} gateway.test" >>/run/hosts
echo "${address[stranger]} api.test" >>/run/hosts

document() { echo "---"; echo "{apiVersion: ztmesh.dev/v1alpha1, kind: $1, metadata: {namespace: ${2%/*}, name: ${2#*/}}, spec: {$3}}"; }
base64url() { basenc --base64url -w0 | tr -d =; }
serve() { start "$1" server python3 /run/streams.py serve "$1"; }
gateway_agent() { # HOST WORKLOAD
    ztctl token create --workload "$2" --out "$1.token"
    nsenter --net="/run/netns/$1" ztagent run --workload "$2" --server 10.0.0.1:7401 --token-file "$1.token" --data-dir "agent-$1" \
        --envoy /run/envoy --envoy-concurrency 1 >>"$1-agent.log" 2>&1 &
    await is_current "$1"
}
query() { on "$1" timeout 10 bash -c "exec 3<>/dev/tcp/$2/$3 && echo >&3 && head -n 1 <&3"; } # HOST DESTINATION PORT
always() { for _ in {1..8}; do prints "$@"; done; }
within() { # SECONDS CHECK...: the limits leave a busy machine much time, but are far below the timeouts for a lost host
    local began=$SECONDS
    await "${@:2}"
    echo "${*:2}: $((SECONDS - began))s"
    [ $((SECONDS - began)) -le "$1" ] || { echo "that took more than ${1}s"; exit 1; }
}

held=()
hold() { # HOST NAME KIND DESTINATION PORT
    start "$1" "$2" python3 /run/streams.py hold "${@:3}" /run/round
    await test -s "$1-$2.log"
    prints "$(</run/round)" cat "$1-$2.log"
    held+=("$1-$2")
}
all_work() { # ROUND
    local name failed=
    echo "$1" >/run/next && mv /run/next /run/round
    for name in "${held[@]}"; do
        await grep -x -e "$1" -e closed "$name.log"
        prints "$1" tail -n 1 "$name.log" || failed=yes
    done
    [ -z "$failed" ]
}

# A paused host runs no process, and its kernel acknowledges nothing.
signal() { local host; for host in "${@:2}"; do ip netns pids "$host" | xargs kill "-$1"; done; } # SIGNAL HOST...
pause() { # HOST...
    local host
    for host; do ip link set "v-$host" nomaster; done
    paused=$SECONDS
    signal STOP "$@"
}
resume() { # HOST...: waits until the pause has lasted 45 seconds
    local host
    while [ $((SECONDS - paused)) -le 45 ]; do sleep 0.1; done
    signal CONT "$@"
    for host; do ip link set "v-$host" master hosts; done
}

step the mesh
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=gateway -keyout tls.key -out /run/tls.pem \
    -addext subjectAltName=DNS:gateway.test 2>/dev/null
openssl genrsa -out provider.key 2048
modulus=$(openssl rsa -in provider.key -noout -modulus | cut -d= -f2 | basenc --base16 -d | base64url)
jwt=$(printf '{"alg":"RS256","kid":"k"}' | base64url).$(printf '{"iss":"https://id.test","aud":"mesh","sub":"anna","iat":%d,"exp":%d}' $EPOCHSECONDS $((EPOCHSECONDS + 3600)) | base64url)
echo "$jwt.$(printf %s "$jwt" | openssl dgst -sha256 -sign provider.key | base64url)" >/run/anna.jwt
ztd --dev --data-dir ztd --node-listen 10.0.0.1:7401 >ztd.log 2>&1 &
await ztctl status
ports() { echo "serves: [{name: pg, port: 5432, protocol: tcp}, {name: site, port: 8080, protocol: http, upgrades: [websocket], continuous: $1}]"; }
{
    document Mesh mesh/mesh "trustDomain: mesh.example, networks: [{name: far, cidrs: [10.0.0.80/28], routed: true,
        gateway: {addresses: ['10.0.0.81:15443', '10.0.0.82:15443']}}]"
    document IdentityProvider mesh/corp "issuer: 'https://id.test', audiences: [mesh],
        jwks: {inline: '{\"keys\": [{\"kty\": \"RSA\", \"kid\": \"k\", \"alg\": \"RS256\", \"e\": \"AQAB\", \"n\": \"$modulus\"}]}'}"
    document Credential edge/public "hosts: [gateway.test], certificate: {}"
    document EdgeGateway edge/public "listeners: [{host: gateway.test, namespaces: [shop], certificate: public}]"
    document EdgeGateway edge/out "egress: {namespaces: [shop], destinations: [{hosts: [api.test], ports: [8080], namespaces: [shop]}]}"
    document Service shop/api "external: {hosts: [api.test], port: 8080, protocol: http, tls: {disabled: true}, via: edge/out}"
    document Exception shop/api "finding: plaintext-egress, subject: api, owner: shop, reason: test, until: '2099-01-01T00:00:00Z'"
    document Workload shop/db "$(ports true)"
    document Workload shop/far "$(ports false)"
    document Workload shop/web ""
    document Grant shop/web "from: {workloads: [web]}, to: {services: [db, far], ports: [pg, site]}"
    document Grant shop/sockets "from: {workloads: [web]}, to: {services: [db, far], ports: [site], upgrades: [websocket]}"
    document Grant shop/api "from: {workloads: [web]}, to: {services: [api]}"
    document Grant shop/people "from: {gateways: [edge/public], users: {provider: corp}}, to: {services: [db], ports: [pg]}"
} >shop.yaml
ztctl apply -f shop.yaml
ztctl credential set edge/public --cert /run/tls.pem --key tls.key
for host in m1 m2 far stranger; do serve $host; done
start_agent m1 db
start_agent edge web
start_agent far far
gateway_agent m3 edge/public
gateway_agent m4 edge/out
gateway_agent relay1 mesh/far
start outside connect "$(command -v ztctl)" connect db.shop.mesh:5432 --gateway gateway.test --ca-file /run/tls.pem --token-file /run/anna.jwt --listen 15432
await prints m1 query outside 127.0.0.1 15432
for service in db far; do
    await prints '??*' query edge $service.shop.mesh 5432
    await get edge -f http://$service.shop.mesh:8080/
done
await prints stranger get edge http://api.test:8080/
await prints m1 get edge "http://$m1:8080/"

step open connections, while each service has one instance
echo open >/run/round
for kind in busy idle; do
    hold edge $kind $kind db.shop.mesh 5432
    hold edge far-$kind $kind far.shop.mesh 5432
    hold outside tunnel-$kind $kind 127.0.0.1 15432
done
for kind in events websocket; do
    hold edge $kind $kind db.shop.mesh 8080
    hold edge far-$kind $kind far.shop.mesh 8080
done
hold edge direct-events events "$m1" 8080
hold edge api-events events api.test 8080
start_agent m2 db
await prints m2 get edge http://db.shop.mesh:8080/
await prints m2 query edge db.shop.mesh 5432

step paused callees get no new calls
pause m1 far stranger
within 30 always m2 get edge -m 2 http://db.shop.mesh:8080/
within 30 always m2 query edge db.shop.mesh 5432
resume m1 far stranger
within 30 prints m1 get edge -m 2 "http://$m1:8080/"
all_work callees

step paused callers
sleep 10 # brings the idle connections close to their first keepalive
pause edge outside
resume edge outside
all_work callers

step paused gateways
prints far get edge http://far.shop.mesh:8080/ # leaves a connection through relay1 in the pool
pause m3 m4 relay1
gateway_agent relay2 mesh/far
within 30 always far get edge -m 2 http://far.shop.mesh:8080/
resume m3 m4 relay1
all_work gateways

step a Block ends the streams of a caller that answers no pings
serving() { on "$1" ss -Htnp state established "sport = 8080" | grep -c python3; } # HOST
for host in m1 far stranger; do prints '[1-9]*' serving $host; done
signal STOP edge
ztctl block shop/web --reason test --no-wait
for host in m1 far stranger; do within 30 prints 0 serving $host; done
signal CONT edge
ztctl unblock shop/web --no-wait

step a rebooted host gets calls at once
stop m2 agent
m1_works() {
    local destination
    for destination in db.shop.mesh "$m1"; do
        always m1 query edge "$destination" 5432
        always m1 get edge -m 2 "http://$destination:8080/"
    done
}
await m1_works
pause m1
signal KILL m1
ip link delete v-m1
ip netns delete m1
sleep 33 # the next retransmissions on the old connections are about 20 seconds away
add_host m1 "$m1"
serve m1
start_agent m1 db
within 15 m1_works

step connections to a lost host end
held=()
for kind in busy idle; do hold edge lost-$kind $kind db.shop.mesh 5432; done
hold edge lost-events events db.shop.mesh 8080
ip link set v-m1 nomaster
for name in "${held[@]}"; do within 150 grep -x closed "$name.log"; done
echo "== done"
