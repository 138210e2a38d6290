# Sourced by test.sh. Installs the packages, runs a mesh and upgrades it.
: install and run a server
cd /packages/0.1.0
page 'Install a server.1'
test "$(ztd version)" = 0.1.0
test "$(ztctl --version)" = 'client: 0.1.0'
test "$(dpkg-query -Wf '${Conffiles}' ztmesh-server | awk 'NF {print $1}')" = /etc/ztmesh/ztd.yaml
test "$(systemctl is-enabled ztd)" = enabled
echo 'zone: here' >>/etc/ztmesh/ztd.yaml

: install and run an agent
if [ "$systemd" ]; then
  ztctl apply -f /root/spec.yaml
  page 'Install an agent for each workload.1'
  await eval 'ztctl status | grep "^shop/web .* current "'
  (exec 3<>/dev/tcp/192.0.2.1/80) # Envoy is allowed to listen on a privileged port
  # CAP_NET_BIND_SERVICE, CAP_NET_ADMIN
  grep '^CapEff:.*0000000000001400$' "/proc/$(process_of shop-web ztagent)/status"
  grep '^CapPrm:.*0000000000000400$' "/proc/$(envoy_of shop-web)/status" # only CAP_NET_BIND_SERVICE
  mkdir /run/ztagent/other # the agent must not see another instance's socket
  test "$(ls "/proc/$(systemctl show -P MainPID ztagent@shop-web)/root/run/ztagent")" = shop-web
  test -z "$(systemd-analyze verify --man=no ztd.service ztagent{,-intercept,-user,-wait}@shop-web.service 2>&1)"

  : run a second instance, whose name is too long for a user name
  jobs=shop-jobs.with-a-very-long-name
  ztctl token create --workload shop/jobs --out jobs.token
  install -o ztagent -m 0400 jobs.token /etc/ztmesh/agents/jobs.token
  printf '%s\n' 'workload: shop/jobs' 'server: ztd-1:7401' 'token-file: /etc/ztmesh/agents/jobs.token' 'egress-address: 127.0.0.2' \
    >"/etc/ztmesh/agents/$jobs.yaml"
  systemctl start "ztagent@$jobs"
  jobs_reads() { # opens a file with the privileges of the second instance's Envoy
    setpriv --reuid "$(stat -c %u "/proc/$(envoy_of $jobs)")" --regid ztagent --init-groups --{inh,ambient}-caps=+net_bind_service head -c 0 "$1"
  }
  jobs_reads "/proc/$(envoy_of $jobs)/root/var/lib/ztagent/$jobs/svid.pem"
  for secret in {,"/proc/$(envoy_of shop-web)/root"}/var/lib/ztagent/shop-web/svid.pem /etc/ztmesh/agents/shop-web.token; do
    test -r "$secret"
    if jobs_reads "$secret"; then false; fi
  done
  install -o ztagent -m 0400 jobs.token /etc/ztmesh/agents/jobs.token # a running agent can read a new join token
  await jobs_reads /etc/ztmesh/agents/jobs.token

  before=$(pids)
  echo 'intercept: [www-data]' >>/etc/ztmesh/agents/shop-web.yaml # takes effect with the upgrade
else
  apt-get install ./ztmesh-agent_*.deb
fi
[[ $(ztagent version) = 'ztagent 0.1.0 (go'* ]]
[[ $(/usr/lib/ztmesh/envoy --version) = */1.40.2/* ]]
diff - <(installed) <<<"$files"
has_completions vendor-completions
grep 'contain Go' /usr/share/doc/ztmesh-{server,agent,cli}/copyright
grep '^Envoy (https' /usr/share/doc/ztmesh-agent/copyright

: upgrade, the server first
cd /packages/0.2.0
if [ "$systemd" ]; then
  page Upgrade.1
  ztctl version | grep '^server: 0.2.0 '
  nft list tables | grep ztmesh/shop/web # the reload has turned interception on
  await eval 'ztctl status | grep "^shop/web .* current "'
  test -z "$(comm -12 <(sort <<<"$before") <(pids | sort) | grep .)"
  # Proxies on one host reach each other through the interception rules, although they run as different users.
  called() { # prints the status of a call to shop/web from the instance of shop/jobs with a given egress address
    exec 3<>"/dev/tcp/$1/15001"
    printf 'GET / HTTP/1.1\r\nHost: web.shop.mesh\r\nConnection: close\r\n\r\n' >&3
    head -n 1 <&3
  }
  await eval 'called 127.0.0.2 | grep " 403 "' # only the proxy of shop/web knows that the Grant does not allow GET
  test "$(systemctl is-enabled ztagent@shop-web ztagent-intercept@shop-web | uniq)" = enabled
  systemctl stop ztagent@shop-web
  chown -R ztagent /var/lib/ztagent/shop-web # as in releases that ran all instances as one user
  nft flush ruleset
  systemctl start ztagent-intercept@shop-web # as at boot, before the agent starts
  nft list tables | grep ztmesh
  systemctl start ztagent@shop-web
  test "$(stat -c %U /var/lib/ztagent/shop-web/svid.pem)" = ztagent-shop-web

  : run a network gateway
  . /root/gateway.sh
else
  apt-get install ./*.deb
fi
test "$(ztd version)" = 0.2.0
has_manual /usr/share/doc/ztmesh-{server,agent,cli}/manual
grep '^zone: here' /etc/ztmesh/ztd.yaml
test "$(systemctl is-enabled ztd)" = enabled
