# Generated calls are recorded, and must keep working with the unedited output of "ztctl suggest". Each round has its own
# servers, and keeps the Services of the earlier rounds.
source "$TESTDATA/network.sh"

calls() { as_app ./calls "$SEED" "$round" "$@"; }
apply() { ztctl apply --timeout 2m --merge --yes -f - >apply.log 2>&1; }
workload() { document Workload shop/web "intercept: all, otherDestinations: $1" | apply; }
suggests() { # FILE: succeeds if the suggestion has every server that a line of the file names
    ztctl suggest -n shop --since "$since" >suggested.yaml 2>suggest.log || return
    local server
    for server in $(grep -o '^[^:]*\.[^:]*' "$1"); do grep -qF "[$server]" suggested.yaml || { echo "no $server"; return 1; }; done
}

step servers with generated addresses
ip netns add servers
ip link add eth1 type veth peer name eth1 netns servers
ip address add 10.2.0.1/24 dev eth1
ip link set eth1 up
ip -n servers address add 10.2.0.2/24 dev eth1
for device in lo eth1; do ip -n servers link set $device up; done
ip -n servers route add local 10.1.0.0/16 dev lo
ip -n servers route add default via 10.2.0.1
ip route add 10.1.0.0/16 via 10.2.0.2
ztd --dev --data-dir ztd >ztd.log 2>&1 &
await ztctl status
workload refuse
start_agent shop/web web 10.0.0.1 --intercept 65534
await prints " current " ztctl status

step refused requests keep their HTTP version, their upgrade and their dialed server
await prints " 403" get -i --http2-prior-knowledge http://10-1-200-1.one.test/
prints " 403" get -i -H 'Connection: Upgrade' -H 'Upgrade: SPDY/3.1' http://10-1-200-2.one.test/
prints " 403" get -i --proxy 10.1.200.3:80 http://far.test:9000/
prints " 403" get --proxy 10.1.200.4:80 https://far.test/
await prints '10.1.200.4:80 is a forward proxy' ztctl suggest -n shop --denied
ztctl suggest -n shop --denied 2>suggest.log | tr -s ' \n' ' ' >suggested.yaml
for text in '200-1.one.test. port: 80 protocol: http2' '200-2.one.test. port: 80 protocol: tcp' 'addresses: .10.1.200.3.'; do
    prints "$text" cat suggested.yaml
done
prints '^0$' grep -c far.test suggested.yaml

for ((round = 0; round < ROUNDS; round++)); do
    step round $round: record
    ip netns exec servers ./calls "$SEED" $round serve >serve-$round.log 2>&1 &
    await grep -q serving serve-$round.log
    workload pass
    since=$(date -u +%FT%T.%NZ) # excludes the calls that the previous round has refused
    await prints "^10.1.$round.250$" calls mark 0
    await prints "10.1.$round.250" ztctl denied
    calls record >record-$round.log 2>&1 &
    await prints "recorded|want|refused|timeout" cat record-$round.log
    prints "recorded$" cat record-$round.log
    await suggests record-$round.log
    calls mark 1 >mark.log # its record follows those of all other calls
    await suggests mark.log
    prints '^0$' grep -c far.test suggested.yaml
    for text in "server sent first" "client sent first" "client sent a short message first"; do
        prints "$text" ztctl denied
        prints "$text" ztctl decisions --limit 0
    done

    step round $round: apply and refuse
    apply <suggested.yaml
    workload refuse
    PATIENCE=30 await calls check suggest.log
done

step why explains a connection that waits for a greeting
server=10-1-0-1.one.test
document Service shop/${server//./-} "external: {hosts: [$server], port: 2222, protocol: tcp, tls: {passthrough: true}}" | apply
as_app bash -c "read -r </dev/tcp/$server/2222" &
await prints "first five bytes.*serverFirst: true" ztctl why shop/web $server:2222
document Service shop/${server//./-} "external: {hosts: [$server], port: 2222, protocol: tcp, serverFirst: true, tls: {passthrough: true}}" | apply
await prints "found no problem" ztctl why shop/web $server:2222
step done
