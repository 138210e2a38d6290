# Recording changes nothing: passed calls keep their connect errors, source addresses and keepalives, also on the ports
# of declared services.
source "$TESTDATA/network.sh"
cp "$TESTDATA/passed.py" .
client() { as_app /usr/bin/python3 passed.py "$@"; }
apply() { # FIELDS-OF-WEB
    {
        document Workload shop/web "$1"
        document Service shop/pay "external: {hosts: [api.pay.test], port: 443, tls: {passthrough: true}}"
        document Service shop/files "external: {hosts: [files.test], port: 443}"
        grant pay
    } | ztctl apply --timeout 2m -f - --yes >apply.log 2>&1
}
unchanged() {
    prints "^ECONNREFUSED$" client call 10.0.0.62 5433
    prints "^ECONNREFUSED$" client call fd00::62 5433
    prints "^EHOSTUNREACH$" client call 10.0.0.70 443
    prints "^10.0.0.61:443 " get --resolve 'other.test:443:[fd00::62],10.0.0.70,10.0.0.61' https://other.test/
    local sources
    sources=$(echo 10.0.0.{1,2,3}{,,,})
    prints "^$sources$" client call 10.0.0.62 5432 $sources
    prints "^fd00::1 fd00::2$" client call fd00::62 5432 fd00::1 fd00::2
    for source in 10.0.0.2 10.0.0.3; do
        prints " from $source " get --interface $source https://other.test/
        prints "^from $source.from $source$" get --interface $source http://other.test/{1,2}
    done
}

step without the mesh
for n in 1 2; do ip address add fd00::$n/64 dev eth0 nodad; done
ip -n internet address add fd00::62/64 dev eth0 nodad
ip -n internet address add 10.0.0.70/24 dev eth0
outside nft 'table inet firewall { chain in { type filter hook input priority 0;
    ct state invalid drop; ip daddr 10.0.0.70 reject with icmp host-unreachable; }; }'
outside sh -c 'cd /proc/sys/net/netfilter; echo 9 >nf_conntrack_tcp_timeout_established; echo 0 >nf_conntrack_tcp_loose'
outside python3 passed.py serve 5432 6001 6002 6003 >server.log 2>&1 &
await prints "^10.0.0.1$" client call 10.0.0.62 5432
unchanged

step while the destinations are recorded
ztd --dev --data-dir ztd >ztd.log 2>&1 &
await ztctl status
apply "intercept: all"
start_agent shop/web web 10.0.0.1 --intercept 65534
await prints "403" get -i http://files.test/
client idle 10.0.0.62 6001 12 >idle.log 2>&1 &
idle=$!
client idle 10.0.0.62 6002 600 >lost.log 2>&1 &
await grep first lost.log
outside nft add rule inet firewall in tcp dport 6002 drop
unchanged
prints "^10.0.0.1$" client call a.cdn.test 6003
prints "^1$" grep -c 'accepted 6003' server.log
prints "^curl: " get --interface 10.0.0.2 --resolve files.test:443:10.0.0.64 https://files.test/

step an address that the host gains
ip address add 10.0.0.4/24 dev eth0
await prints "^10.0.0.4$" client call 10.0.0.62 5432 10.0.0.4
apply "intercept: all"
await prints " current " ztctl status

step the records have names, failed connects and UDP
as_app bash -c 'echo hits >/dev/udp/10.0.0.63/8125'
prints "^ECONNREFUSED$" client call db.test 5433
for destination in other.test:443 a.cdn.test:6003 db.test:5433 10.0.0.63:8125; do await prints $destination ztctl denied; done
prints 'udpDestinations: ."10.0.0.63:8125"' ztctl suggest -n shop

step suggest warns of the calls that would lose their source address
for destination in other.test:443 other.test:80; do
    await prints "warning: $destination was called by shop/web from a source address[^;]*;[^;]*ip route add [A-Za-z ]* src " ztctl suggest -n shop
done
ztctl suggest -n shop 2>suggest.log >/dev/null
prints '^0$' grep -c 'a.cdn.test:6003 was called by' suggest.log

step keepalives
wait $idle
prints "second 10.0.0.1" cat idle.log
await grep -E 'does not respond.*10.0.0.62:6002' web.log

step nothing passes or is probed under refuse
apply "intercept: all, otherDestinations: refuse"
outside nft add rule inet firewall in ct state new tcp dport 6003 counter # an earlier connection still sends keepalives
prints "^(ECONNRESET)?$" client call 10.0.0.62 6003 10.0.0.2
prints "6003 counter packets 0 " outside nft list ruleset

step undo
apply "intercept: mesh"
unchanged
step done
