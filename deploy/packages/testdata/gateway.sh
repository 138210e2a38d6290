# Sourced by install.sh. Runs a network gateway from the agent package, calls shop/web through it from another network, and
# removes it again.
start_agent() { # INSTANCE WORKLOAD SETTING...
  ztctl token create --workload "$2" --out "/root/$1.token"
  install -o ztagent -m 0400 "/root/$1.token" /etc/ztmesh/agents
  printf '%s\n' "workload: $2" 'server: ztd-1:7401' "token-file: /etc/ztmesh/agents/$1.token" "${@:3}" >"/etc/ztmesh/agents/$1.yaml"
  systemctl start "ztagent@$1" || { journalctl -o cat -u "ztagent@$1" && false; }
}
network='{name: site, cidrs: [192.0.2.0/24], routed: true, gateway: {addresses: ["192.0.2.1:15443"]}}'
ztctl apply -f <(sed "s|trustDomain: shop.example|&, networks: [$network]|" /root/spec.yaml)
start_agent mesh-site mesh/site 'egress-address: 127.0.0.4'
start_agent shop-remote shop/jobs 'address: 127.0.0.3' 'egress-address: 127.0.0.3'
await eval 'called 127.0.0.3 | grep " 403 "'
systemctl stop ztagent@shop-remote
await eval 'journalctl -o cat -u ztagent@mesh-site | grep "\"caller\":\"spiffe://shop.example/ns/shop/sa/jobs\".*\"target\":\"192.0.2.1:80\""'
systemctl stop ztagent@mesh-site
rm /etc/ztmesh/agents/{mesh-site,shop-remote}.*
ztctl deregister "$(ztctl status | awk '$1 == "shop/jobs" && $3 == "127.0.0.3" {print $2}')"
ztctl apply -f /root/spec.yaml
