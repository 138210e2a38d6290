# Checks what happens to connections that are open before their agents start. Host h2 runs the callers web and batch, h3 runs db,
# and h4 runs the workload boxed in its container.
. "$(dirname "$0")/four_hosts.sh"

db() { # MORE_PORTS [MORE_FIELDS]
    document Workload db "{serves: [{name: pg, port: 5432, protocol: tcp}, {name: http, port: 8080, protocol: http},
      {name: closed, port: 6000, protocol: tcp}$1]${2:-}}"
}

step applications without a mesh
init_server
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
hold later 3 "${user[db]}" 10.0.0.11 5000
db ', {name: admin, port: 7000, protocol: tcp}' ', intercept: all' | apply
ended unserved
prints 'shop/db +10.0.0.11:5000 +2 +passed' ctl plaintext
on 3 "${python[@]}" flush-tracking
alive later ledger web-pg outsider outsider6 "${bystanders[@]}"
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
alive later ledger passed-ledger web-pg "${bystanders[@]}"
prints 'shop/db +10.0.0.1:5000 .*refused \(open connection terminated' ctl denied
document Block ledger '{workloads: [db], services: [ledger], reason: test}' | apply
ended later ledger passed-ledger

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
