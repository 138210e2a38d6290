# Checks what happens to connections that are open before their agents start. Host h1 runs the server and is outside
# the mesh, h2 runs the callers web and batch, and h3 runs db. Host h4 runs the workload boxed in the container h5.
set -euo pipefail
mount -t tmpfs tmpfs /run
mkdir /run/netns
mkdir -m 777 events
export HOME=$PWD
chmod 755 . # give the applications' users access
umask 0
touch envoy
mount --bind "$ZT_ENVOY" envoy # so that all users can run it
cp "$(dirname "$0")/direct.py" .
echo 'nameserver 10.0.0.1' >resolv.conf
echo '10.0.0.11 ledger.example' >hosts
mount --bind resolv.conf /etc/resolv.conf # affects only the test's mount namespace
mount --bind hosts /etc/hosts
declare -A user=([web]=2001 [batch]=2002 [db]=2003 [boxed]=2004) agents=() clients=()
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
    ip -n "h$n" address add "fd00::$n/64" dev eth0 nodad
done
ip -n h1 address add 10.0.0.11/24 dev eth0
ip netns add h5
ip -n h4 link add br-shop type bridge
ip -n h4 link add v5 type veth peer name eth0 netns h5
ip -n h4 link set v5 master br-shop up
ip -n h4 address add 172.18.0.1/24 dev br-shop
ip -n h4 link set br-shop up
ip -n h5 link set eth0 up
ip -n h5 address add 172.18.0.5/24 dev eth0
ip -n h5 route add default via 172.18.0.1
on 4 sh -c 'echo 1 >/proc/sys/net/ipv4/ip_forward'
on 4 nft -f - <<'RULES'
table ip docker {
    chain publish { type nat hook prerouting priority -100; fib daddr type local tcp dport 8080 dnat to 172.18.0.5:80; }
    chain out { type nat hook postrouting priority 100; ip saddr 172.18.0.0/24 oifname eth0 masquerade; }
}
RULES

step() { echo "== $*"; }
# run uses exec, so that $! is the command's PID when it runs in the background.
run() { exec nsenter --net="/run/netns/h$1" -- setpriv --reuid="$2" --regid="$2" --clear-groups "${@:3}"; } # HOST USER COMMAND...
ctl() { on 1 ztctl "$@"; }
await() {
    local end=$((SECONDS + 120))
    until "$@" >await.log 2>&1; do
        [ $SECONDS -lt $end ] || { echo "gave up on: $*" && return 1; }
        sleep 0.1
    done
}
prints() { # PATTERN COMMAND...
    local out
    out=$("${@:2}" 2>&1) || true
    grep -qE -- "$1" <<<"$out" || { echo "no line matches '$1' in: $out" && return 1; }
}
lacks() { ! prints "$@" >/dev/null || { echo "unexpected '$1' in: $("${@:2}" 2>&1)" && return 1; }; }
document() { printf -- '---\napiVersion: ztmesh.dev/v1alpha1\nkind: %s\nmetadata: {namespace: shop, name: %s}\nspec: %s\n' "$@"; }
apply() { ctl apply --merge -f - --timeout 2m >apply.log 2>&1 || { cat apply.log && return 1; }; }
at() { date -u -d "$1" +%Y-%m-%dT%H:%M:%SZ; }
exception() { document Exception "$1" "{finding: plaintext, subject: '$2', peers: [$3], owner: shop, reason: test, until: $(at "${4:-+1 day}")}"; }
temporary() { sed 's|^metadata: {|&labels: {ztmesh.dev/temporary: "true"}, |'; }

python=(env PATH=/usr/local/bin:/usr/bin:/bin python3 -S direct.py)
listens() { [ -n "$(on "$1" ss -Htln "sport = :$2")" ]; }
serve() { # HOST USER PORT [MODE]
    run "$1" "$2" "${python[@]}" "${4:-serve}" "$3" &
    await listens "$1" "$3"
}
saw() { grep -qE "$2" "events/$1.events"; }
hold() { # NAME HOST USER ADDRESS PORT [SOURCE_PORT]
    run "$2" "$3" "${python[@]}" hold "$1" "${@:4}" &
    clients[$1]=$!
    await saw "$1" accepted
}
alive() {
    for name; do
        lacks ended cat "events/$name.events"
        : >"events/$name.events"
        kill -USR1 "${clients[$name]}"
        await saw "$name" .
        saw "$name" echo || { echo "$name was terminated" && return 1; }
    done
}
ended() { for name; do await saw "$name" client-ended && await saw "$name" server-ended; done; } # although both are silent
current() { prints "shop/$1 .* current " ctl status; }
start() { # HOST WORKLOAD FLAGS...
    local id=$((${user[$2]} + 100))
    if [ ! -d "$2" ]; then
        ctl token create --workload "shop/$2" --out "$2.token" >/dev/null 2>&1
        mkdir -m 700 "$2"
        chown $id "$2" "$2.token"
    fi
    run "$1" $id --inh-caps=+net_admin --ambient-caps=+net_admin ztagent run --envoy "$PWD/envoy" --envoy-concurrency 1 --workload "shop/$2" \
        --server 10.0.0.1:7401 --address "10.0.0.$1" --token-file "$2.token" --data-dir "$2" --drain-timeout 0 "${@:3}" >>"$2.log" 2>&1 &
    agents[$2]=$!
}
start_db() { start 3 db --intercept "${user[db]}"; }
stop() { kill "${agents[$1]}" && wait "${agents[$1]}"; }
start_server() {
    run 1 0 ztd run --data-dir ztd --advertise 10.0.0.1 >>ztd.log 2>&1 &
    server=$!
    await on 1 curl -sf 127.0.0.1:7403/readyz
}
db() { # MORE_PORTS [MORE_FIELDS]
    document Workload db "{serves: [{name: pg, port: 5432, protocol: tcp}, {name: http, port: 8080, protocol: http},
      {name: closed, port: 6000, protocol: tcp}$1]${2:-}}"
}

step applications without a mesh
(umask 077 && ztd init --trust-domain shop.example --data-dir ztd >/dev/null)
start_server
ctl context import ztd.admin.yaml
for port in 5432 8080 6000 7000; do serve 3 "${user[db]}" $port; done
serve 3 "${user[db]}" 7001 serve-once
serve 3 0 22
serve 2 "${user[batch]}" 9000
serve 1 0 5000
serve 5 0 80
hold web-pg 2 "${user[web]}" 10.0.0.3 5432
hold web-http 2 "${user[web]}" 10.0.0.3 8080
hold neighbor 2 "${user[web]}" 127.0.0.1 9000
hold outsider 1 0 10.0.0.3 5432
hold outsider6 1 0 fd00::3 5432
hold intruder 1 0 10.0.0.3 6000
hold intruder6 1 0 fd00::3 6000
hold local 3 0 127.0.0.1 6000
hold own-address 3 0 10.0.0.3 6000
hold ssh 1 0 10.0.0.3 22
hold unserved 1 0 10.0.0.3 7000
hold no-listener 1 0 10.0.0.3 7001
hold from-served-port 3 "${user[db]}" 10.0.0.1 5000 6000
hold ledger 3 "${user[db]}" 10.0.0.11 5000
hold root-outbound 3 0 10.0.0.1 5000
hold published 1 0 10.0.0.4 8080
hold from-container 5 0 10.0.0.1 5000
bystanders=(neighbor local own-address ssh no-listener root-outbound)
{
    db ''
    document Workload web '{}'
    document Workload batch '{serves: [{name: jobs, port: 9000, protocol: tcp}]}'
    document Workload boxed '{serves: [{name: raw, port: 8080, protocol: tcp}]}'
    exception to-boxed boxed:raw 10.0.0.1/32
    {
        for port in db:pg db:http batch:jobs; do
            document Grant "to-${port#*:}" "{from: {anyWorkload: true}, to: {services: [${port%:*}], ports: [${port#*:}]}, learn: true, until: $(at '+1 day')}"
            exception "outside-${port#*:}" $port "10.0.0.0/24, 'fd00::/64'"
        done
    } | temporary
} | apply

step the callee joins, and terminates only the connections without a permission
start_db
start 4 boxed --intercept-interface br-shop
await current db
ended intruder intruder6
alive web-pg web-http outsider outsider6 unserved from-served-port ledger "${bystanders[@]}"
prints '10.0.0.1 +shop/db:closed .*open connection terminated' ctl denied
prints 'terminated an open connection.*fd00::1' cat db.log
prints 'fd00::1 +shop/db:pg +1 +exception:shop/outside-pg' ctl plaintext
prints 'direct connections: +4 open' ztagent status --data-dir db

step the callers join
start 2 web --intercept "${user[web]}"
start 2 batch --intercept "${user[batch]}" --egress-address 127.0.0.2
await current web
await current batch
await prints 'shop/web +127.0.0.1:9000 \(shop/batch\)' ctl plaintext
prints 'direct-connection' ctl audit
hold proxied 2 "${user[web]}" 10.0.0.3 5432

step suggest keeps the ports open for the right callers
await prints 'shop/web keeps all methods' ctl suggest -n shop # a connection counts after a few seconds
await lacks 'shop/batch keeps all methods' ctl suggest -n shop
ctl suggest -n shop >suggested.yaml 2>suggest.log
prints 'shop/web keeps all methods and paths of shop/db:http' cat suggest.log
prints 'shop/db:pg stays open without TLS to 10.0.0.1/32, fd00::1/128,' cat suggest.log
prints 'shop/db:http is closed to callers without TLS, because its callers have joined' cat suggest.log
lacks skipped cat suggest.log
apply <suggested.yaml
alive web-pg web-http outsider outsider6 proxied "${bystanders[@]}"
prints '^allow' ctl can shop/web TCP shop/db:pg
prints '^allow' ctl can shop/web TCP shop/batch:jobs
prints '^den' ctl can shop/batch TCP shop/db:pg
await prints '10.0.0.2 \(shop/batch, shop/web\) +shop/db:pg +1 +grant:' ctl plaintext # Envoy's connection is not counted

step a Grant with paths does not keep a connection, which replay predicts
document Grant to-http '{from: {workloads: [web]}, to: {services: [db], ports: [http], paths: [/orders]}}' >narrow.yaml
prints 'shop/web .*shop/db.*direct connection' ctl plan --merge -f narrow.yaml --replay 1h
apply <narrow.yaml
lacks ESTAB on 3 ss -Htn 'sport = :8080' # as soon as the receipt is complete
ended web-http

step a port is added, and other destinations are refused
db ', {name: admin, port: 7000, protocol: tcp}' ', intercept: all' | apply
ended unserved
prints 'shop/db +10.0.0.11:5000 +1 +passed' ctl plaintext
hold passed 3 "${user[db]}" 10.0.0.1 5000
hold passed-ledger 3 "${user[db]}" 10.0.0.11 5000
await prints '10.0.0.1:5000' cat db/connections.json
await prints '10.0.0.11:5000' cat db/connections.json
crashed=$(pgrep -P "${agents[db]}" -x ztagent)
kill -KILL "$crashed" # the next agent must know the passed connections before Envoy logs them again
await lacks "^$crashed$" pgrep -x ztagent
await prints 'direct connections: +[1-9]' ztagent status --data-dir db
await current db
{
    db ', {name: admin, port: 7000, protocol: tcp}' ', intercept: all, otherDestinations: refuse'
    document Service ledger '{external: {hosts: [ledger.example], port: 5000, protocol: tcp, tls: {passthrough: true}}}'
    document Grant ledger '{from: {workloads: [db]}, to: {services: [ledger]}}'
} | apply
lacks "uid:${user[db]} " on 3 ss -Htne 'dst 10.0.0.1:5000' # as soon as the receipt is complete
ended from-served-port passed
alive ledger passed-ledger web-pg "${bystanders[@]}"
prints 'shop/db +10.0.0.1:5000 .*refused \(open connection terminated' ctl denied
document Block ledger '{workloads: [db], services: [ledger], reason: test}' | apply
ended ledger passed-ledger

step containers
await current boxed
alive published from-container
prints '10.0.0.1 +shop/boxed:raw +1 +exception:' ctl plaintext
{
    exception to-boxed boxed:raw 10.0.0.9/32
    document Workload boxed '{serves: [{name: raw, port: 8080, protocol: tcp}], intercept: all, otherDestinations: refuse}'
} | apply
for name in published from-container; do
    kill -USR1 "${clients[$name]}"
    await saw $name client-ended
done

step an upgraded agent tolerates connections, also after a restart, until a Block applies
stop db
on 3 nft flush ruleset
rm db/direct-connections.json # earlier releases do not write this file
hold inherited 1 0 10.0.0.3 6000
hold inherited-web 2 0 10.0.0.3 6000
start_db
await prints '10.0.0.1 +shop/db:closed +1 +tolerated' ctl plaintext
stop db
start_db
await current db
exception outside-db-pg db:pg 10.0.0.1/32 | apply
ended outsider6
alive inherited inherited-web outsider web-pg
document Block web '{workloads: [web], services: [db], reason: test}' | apply
ended web-pg inherited-web
alive inherited outsider "${bystanders[@]}"

step without servers, an Exception expires, and a connection that passed missing rules is terminated
exception outside-db-pg db:pg 10.0.0.1/32 '+8 seconds' | apply
kill "$server"
wait "$server" || true
ended outsider
workers=$(pgrep -P "${agents[db]}" -x ztagent || echo "${agents[db]}")
kill -STOP "$workers"
on 3 nft flush ruleset
hold leaked 1 0 10.0.0.3 7000
kill -CONT "$workers"
ended leaked
alive inherited "${bystanders[@]}"
step done
