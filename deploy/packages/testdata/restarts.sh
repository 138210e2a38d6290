# Crashes and upgrades the agents of a caller and a database under load, and upgrades their Envoy. The database's host is
# a network namespace. Every upgrade installs a package.
set -Eeuo pipefail
trap 'echo "line $LINENO failed: $BASH_COMMAND"; cat calls.log; journalctl -o short -u "ztagent*" | grep -v ztmesh.access | tail -n 60' ERR
test "$(cat /proc/1/comm)" = systemd
step() { echo "== $(date +%T) $*"; }
await() {
  local end=$((SECONDS + 120))
  until "$@" >await.log 2>&1; do
    ((SECONDS < end)) || { echo "gave up waiting for: $*"; cat await.log; return 1; }
    sleep 0.2
  done
}
units=(web db)
property() { systemctl show -P "$1" "ztagent@$2"; }
status() { ztagent status --data-dir "/var/lib/ztagent/$1"; }
agent_of() { status "$1" | sed -n 's/^processes:.* agent //p'; }
envoys_of() { pgrep -u "ztagent-$1" -x envoy | xargs; }
is_replaced() { [ "$(agent_of "$1")" != "$2" ] && status "$1" | grep '^agent: *running'; } # UNIT AGENT
runs() { cmp "/proc/$1/exe" "$2"; }                                                       # PID FILE
has_one_envoy() { runs "$(envoys_of "$1")" /usr/lib/ztmesh/envoy; }
processes() { for unit in "${units[@]}"; do echo "$(property MainPID "$unit") $(envoys_of "$unit")"; done; }
as_web() { setpriv --reuid www-data --regid www-data --clear-groups env -C / HOME=/ "$@"; }
bin=$(echo /usr/lib/postgresql/*/bin)
sql() { as_web "$bin/psql" -XqAt -v ON_ERROR_STOP=1 -U postgres -h "$@"; }

# release installs the next version of the package from the files in the directory "package".
version=0
release() {
  sed -i "s/^Version: .*/Version: 0.3.$((++version))/" package/DEBIAN/control
  dpkg-deb -Znone --build package next.deb >/dev/null
  dpkg -i next.deb >/dev/null
}

step install
ip netns add db
ip link add db0 type veth peer name eth0 netns db
ip address add 198.51.100.1/24 dev db0
ip link set db0 up
ip -n db address add 198.51.100.2/24 dev eth0
ip -n db link set eth0 up
ip -n db link set lo up
ip -n db route add default via 198.51.100.1
dpkg -i /packages/0.1.0/*.deb >/dev/null
test "$(sysctl -n net.ipv4.tcp_migrate_req)" = 1
ip netns exec db sysctl -q -p /usr/lib/sysctl.d/50-ztmesh-agent.conf
dpkg-deb -R /packages/0.2.0/ztmesh-agent_*.deb package
rm package/DEBIAN/md5sums
cp /usr/bin/ztagent ztagent.0
cp package/usr/bin/ztagent ztagent.1
echo 'advertise: 198.51.100.1' >>/etc/ztmesh/ztd.yaml
sudo -u ztd ztd init --config /etc/ztmesh/ztd.yaml --trust-domain shop.example >/dev/null
systemctl start ztd
ztctl context import /var/lib/ztd/data.admin.yaml
document() { printf -- '---\napiVersion: ztmesh.dev/v1alpha1\nkind: %s\nmetadata: {namespace: %s, name: %s}\nspec: {%s}\n' "$@"; }
{
  document Mesh mesh mesh 'trustDomain: shop.example, routing: address'
  document Workload shop web ''
  document Workload shop db 'serves: [{name: http, port: 80, protocol: http, target: "127.0.0.1:8080"}, {name: sql, port: 5432, protocol: tcp}]'
  document Grant shop web-db 'from: {workloads: [web]}, to: {services: [db], ports: [http, sql]}'
} >mesh.yaml
ztctl apply -f mesh.yaml >/dev/null

in_db() { systemd-run --quiet --uid postgres -p NetworkNamespacePath=/run/netns/db "$@"; }
sudo -u postgres env -C / "$bin/initdb" --no-sync --auth trust /var/lib/postgresql/data >/dev/null
echo 'host all all all trust' >>/var/lib/postgresql/data/pg_hba.conf
in_db "$bin/postgres" -D /var/lib/postgresql/data -h '*' -k /tmp
in_db python3 /srv/load.py serve
mkdir /etc/systemd/system/ztagent@{db,old}.service.d
printf '[Service]\nNetworkNamespacePath=/run/netns/db\n' >/etc/systemd/system/ztagent@db.service.d/host.conf
for unit in web:www-data db:postgres; do
  name=${unit%:*}
  ztctl token create --workload "shop/$name" --out "$name.token" >/dev/null
  install -o ztagent -m 0400 "$name.token" /etc/ztmesh/agents/
  printf '%s\n' "workload: shop/$name" 'server: 198.51.100.1:7401' "token-file: /etc/ztmesh/agents/$name.token" "intercept: [${unit#*:}]" \
    'envoy-concurrency: 2' >"/etc/ztmesh/agents/$name.yaml"
  systemctl start "ztagent@$name"
done
await sql db.shop.mesh -c 'create table events (name text)'
await sql 198.51.100.2 -c 'select 1'
await as_web python3 -c 'import urllib.request as r; r.urlopen("http://db.shop.mesh/", b"")'
if timeout 5 "$bin/psql" -U postgres -h 198.51.100.2 -c 'select 1' 2>/dev/null; then false; fi # the database is reachable only through the mesh

step start the load, and open a transaction by name and another by address
setpriv --reuid www-data --regid www-data --clear-groups python3 /srv/load.py call 198.51.100.2 >calls.log &
load=$!
exec 4> >(sql db.shop.mesh >by-name.log 2>&1) 5> >(sql 198.51.100.2 >by-address.log 2>&1 4>&-)
events=0
execute() { # runs a statement in both transactions
  events=$((events + 1))
  for fd in 4 5; do echo "$1; select 'done $events';" >&$fd; done
  await grep -x "done $events" by-name.log
  await grep -x "done $events" by-address.log
}
rows=0
record() {
  execute "insert into events values ('$1')"
  rows=$((rows + 2))
}
execute begin
before=$(processes)

for round in {1..20}; do
  step "round $round: kill both agents, and upgrade them"
  for unit in "${units[@]}"; do
    agent=$(agent_of "$unit")
    kill -KILL "$agent"
    await is_replaced "$unit" "$agent"
  done
  record kill
  cp "ztagent.$((round % 2))" package/usr/bin/ztagent
  release
  for unit in "${units[@]}"; do runs "$(agent_of "$unit")" package/usr/bin/ztagent; done
  record upgrade
done
for unit in "${units[@]}"; do status "$unit" | grep '20 after a crash, 20 for a reload'; done
awk '/^RssAnon/ {m = $2 * 1024 / 1e6; printf "figure parent-memory %.1f MB goal <= 10 %s\n", m, m <= 10 ? "met" : "short"}' "/proc/$(property MainPID web)/status"

step a configuration error fails the reload and the upgrade, and the agent keeps serving
agent=$(agent_of web)
echo 'wokload: shop/web' >>/etc/ztmesh/agents/web.yaml
if systemctl reload ztagent@web; then false; fi
if release 2>release.log; then false; fi
grep 'ztagent@web.service was not upgraded.*unknown key wokload' release.log
test "$(agent_of web)" = "$agent"
sed -i /wokload/d /etc/ztmesh/agents/web.yaml
dpkg --configure ztmesh-agent >/dev/null
is_replaced web "$agent"
record mistake

step a reload applies a new configuration
(umask 077 && echo 0123456789abcdef >metrics.token)
install -o ztagent -m 0400 metrics.token /etc/ztmesh/agents/
printf '%s\n' 'metrics-listen: 127.0.0.1:15020' 'metrics-token-file: /etc/ztmesh/agents/metrics.token' >>/etc/ztmesh/agents/web.yaml
systemctl reload ztagent@web
python3 -c 'import urllib.request as r; print(r.urlopen("http://127.0.0.1:15020/metrics").read().decode())' | grep '^zt_agent_restarts_total.*crash.* 20$'

step an agent that crashes while its executable is damaged runs its previous executable
agent=$(agent_of web)
mv /usr/bin/ztagent ztagent.moved
install -m 0755 /dev/null /usr/bin/ztagent
kill -KILL "$agent"
await eval 'property StatusText web | grep "2[2-9] crashes.*ready"'
mv ztagent.moved /usr/bin/ztagent
record damage

step a downgrade reloads too, and restarts a unit that has no parent process
printf '[Service]\nType=exec\nExecStart=\nExecStart=/bin/sleep infinity\n' >/etc/systemd/system/ztagent@old.service.d/old.conf
echo 'workload: shop/web' >/etc/ztmesh/agents/old.yaml
systemctl start ztagent@old
old=$(property MainPID old)
dpkg -i /packages/0.2.0/ztmesh-agent_*.deb >/dev/null 2>&1
runs "$(agent_of web)" ztagent.1
await eval '[[ $(property MainPID old) != @(0|$old) ]]'
systemctl stop ztagent@old
record downgrade
test "$(processes)" = "$before"

for round in {1..5}; do
  step "round $round: upgrade Envoy"
  echo >>package/usr/lib/ztmesh/envoy
  release
  if [ "$round" = 1 ]; then
    for unit in "${units[@]}"; do await eval "status $unit | grep -i 'old envoy'"; done
    sleep 15 # the old processes stop accepting, and must stay for the transactions
    record envoy
    execute commit
    exec 4>&- 5>&-
    test "$(sql db.shop.mesh -c 'select count(*) from events')" = "$rows"
  fi
  for unit in "${units[@]}"; do await has_one_envoy "$unit"; done
done

step stop the load
kill "$load"
wait "$load"
cat calls.log
test "$(grep -c '^passed .* [1-9][0-9][0-9]\+$' calls.log)" = 5
if grep -q '^failed' calls.log; then false; fi
test "$(property NRestarts web) $(property NRestarts db)" = '0 0'

step stopping drains the proxy
sql db.shop.mesh -c 'select pg_sleep(5)' >/dev/null &
await eval "sql db.shop.mesh -c 'select wait_event from pg_stat_activity' | grep PgSleep"
systemctl stop ztagent@db
wait $!
test "$(property Result db)" = success
test -z "$(envoys_of db || true)"
echo '+ : done'
