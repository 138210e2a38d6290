# Creates the two sites of docs/guides/networks.md as network namespaces, which are removed with the node. Both use 10.90.0.0/24,
# and neither has a route to the pods. The TUN devices wan and uplink must exist; they connect the router of branch to the node.

# machine SITE NAME HOST creates the machine SITE-NAME with the address 10.90.0.HOST.
machine() {
  local name=$1-$2 router=()
  [ "$1" = dc ] || router=(-n branch)
  ip netns add "$name"
  ip "${router[@]}" link add "to-$3" master "$1" up type veth peer name eth0 netns "$name"
  ip -n "$name" -batch - <<END
link set lo up
link set eth0 up
address add 10.90.0.$3/24 dev eth0
route add default via 10.90.0.1
route add unreachable 10.89.0.0/16
END
  mkdir -p -m 0755 "/run/machines/$name"
}

ip link add dc up type bridge
ip address add 10.90.0.1/24 dev dc
ip address add 198.51.100.254/24 dev wan
ip link set wan up
ip route add 203.0.113.0/24 dev eth0
nft -f - <<END
table ip sites {
  chain in { type nat hook prerouting priority -110; ip daddr 203.0.113.20 tcp dport 15443 dnat to 10.90.0.10; }
  chain out {
    type nat hook postrouting priority 100
    ip saddr 10.89.0.0/16 oifname dc masquerade
    oifname wan masquerade
  }
  chain forward { type filter hook forward priority 0; iifname { dc, wan } ct state new ct status ! dnat ip daddr 10.89.0.0/16 drop; }
}
END

ip netns add branch
ip link set uplink netns branch
ip -n branch -batch - <<END
link add branch up type bridge
address add 10.90.0.1/24 dev branch
address add 198.51.100.1/24 dev uplink
link set uplink up
route add default via 198.51.100.254
END
ip netns exec branch sysctl -qw net.ipv4.ip_forward=1
ip netns exec branch nft -f - <<END
table ip nat {
  chain in {
    type nat hook prerouting priority -100
    iifname uplink tcp dport 15443 dnat to 10.90.0.10
    iifname uplink tcp dport 15444 dnat to 10.90.0.11:15443
  }
  chain out { type nat hook postrouting priority 100; oifname uplink masquerade; }
}
END

for site in dc branch; do
  machine $site app 2
  machine $site orders 3
  machine $site gateway-1 10
done
machine branch gateway-2 11
echo nameserver 127.0.0.1 >/run/machines/resolv.conf
