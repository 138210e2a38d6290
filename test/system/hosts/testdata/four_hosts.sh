# Sourced by the scripts that run agents on four hosts. Host h1 runs the server and is outside the mesh. Host h4 has a bridge
# with the container h5.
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
init_server() {
    (umask 077 && ztd init --trust-domain shop.example --data-dir ztd >/dev/null)
    start_server
    ctl context import ztd.admin.yaml
}
start_server() {
    run 1 0 ztd run --data-dir ztd --advertise 10.0.0.1 >>ztd.log 2>&1 &
    server=$!
    await on 1 curl -sf 127.0.0.1:7403/readyz
}
