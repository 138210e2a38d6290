# Adds unmodified applications to the mesh. Host h4 runs the callers, h5 runs two services that initially listen on
# all addresses, and h6 is outside the mesh. Each application runs as a different Unix user.
set -euo pipefail
source "$WHY_SH"
ZTCTL=ctl
mount -t tmpfs tmpfs /run
mkdir /run/netns
export HOME=$PWD
chmod 755 . # give the applications' users access
touch envoy
mount --bind "$ZT_ENVOY" envoy # so that all users can run it
web=2001 worker=2002 orders=2003 db=2004 agents=2100
printf 'nameserver 10.0.0.6\nsearch corp.example\n' >resolv.conf
mount --bind resolv.conf /etc/resolv.conf # affects only the test's mount namespace
cp /etc/passwd passwd
for user in web worker orders db; do
    echo "app-$user:x:${!user}:${!user}::/tmp:/bin/sh" >>passwd
done
mount --bind passwd /etc/passwd
ip link add hosts type bridge
ip link set hosts up
for n in 1 4 5 6; do
    ip netns add "h$n"
    ip link add "v$n" type veth peer name eth0 netns "h$n"
    ip link set "v$n" master hosts up
    ip -n "h$n" link set lo up
    ip -n "h$n" link set eth0 up
    ip -n "h$n" address add "10.0.0.$n/24" dev eth0
done

step() { echo "== $*"; }
on() { nsenter --net="/run/netns/h$1" -- "${@:2}"; }
as() { on "$1" setpriv --reuid="$2" --regid="$2" --clear-groups -- "${@:3}"; } # HOST USER COMMAND...
# run is like as, but uses exec so that $! is the command's PID when it runs in the background.
run() { exec nsenter --net="/run/netns/h$1" -- setpriv --reuid="$2" --regid="$2" --clear-groups -- "${@:3}"; } # HOST USER COMMAND...
ctl() { on 6 ztctl "$@"; }
limit=30 # the request timeout in seconds; shorter in await and fails, where requests may hang
await() { local limit=5; until "$@" >await.log 2>&1; do sleep 0.1; done; }

agent() { # HOST WORKLOAD EGRESS-ADDRESS
    local dir="agent-$2"
    if [ ! -d "$dir" ]; then
        ctl token create --workload "shop/$2" --out "$2.token"
        mkdir "$dir"
        chown "$agents:$agents" "$dir" "$2.token"
    fi
    nsenter --net="/run/netns/h$1" -- setpriv --reuid=$agents --regid=$agents --clear-groups --inh-caps=+net_admin --ambient-caps=+net_admin -- \
        ztagent run --workload "shop/$2" --server 10.0.0.1:7401 --token-file "$2.token" --data-dir "$dir" \
        --egress-address "$3" --intercept "app-$2" --envoy "$PWD/envoy" --drain-timeout 1s >>"$2.log" 2>&1 &
    eval "agent_$2=$!"
}
server() {
    run 1 0 ztd run --data-dir ztd --advertise 10.0.0.1 >>ztd.log 2>&1 &
    ztd=$!
    await on 1 curl -sf 127.0.0.1:7403/readyz
}
get() { as 4 "$1" curl -s -m "$limit" -o /dev/null -w '%{http_code}' "$2"; } # USER URL
fails() { local limit=5; ! "$@" || { echo "works: $*" >&2; return 1; }; }
says() { [ "$("${@:2}" || true)" = "$1" ] || { echo "want $1: ${*:2}" >&2; return 1; }; }

step a mesh
ztd init --trust-domain shop.example --data-dir ztd
server
ctl context import ztd.admin.yaml
cat >spec.yaml <<'SPEC'
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: worker}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec:
  serves: [{name: http, port: 8080, protocol: http}]
  aliases: [orders.old.example]
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: db}
spec: {serves: [{name: pg, port: 5432, protocol: tcp}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: web-reads-orders}
spec: {from: {workloads: [web]}, to: {services: [orders], methods: [GET]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: web-uses-db}
spec: {from: {workloads: [web, orders]}, to: {services: [db]}}
SPEC
ctl apply -f spec.yaml

step applications that are not aware of the mesh
mkdir site
echo seven >site/7
chmod -R a+rX site
run 5 $orders /usr/bin/python3 -m http.server 8080 --directory site >site.log 2>&1 & # listens on all addresses
site=$!
mkdir pg
chown $db pg
pg=$(ls -d /usr/lib/postgresql/*/bin | tail -n 1)
as 5 $db "$pg/initdb" -D pg -U shop -A trust >pg.log
echo "host all all all trust" >>pg/pg_hba.conf
as 5 $db "$pg/postgres" -D pg -h '*' -k "$PWD/pg" >>pg.log 2>&1 &

step agents add the applications to the mesh
agent 5 orders 127.0.0.5
agent 5 db 127.0.0.6
agent 4 web 127.0.0.4
agent 4 worker 127.0.0.7
await says 200 get $web http://orders.shop.mesh/7
for url in http://orders/7 http://orders.shop/7 http://orders.old.example/7 http://orders.shop.mesh:8080/7; do
    says 200 get $web "$url"
done
await says 403 get $worker http://orders.shop.mesh/7
says 403 get $web http://nothing.shop.mesh/
await says 1 as 4 $web psql -h db.shop.mesh -U shop -d postgres -Atc 'select 1'
says 1 as 4 $web psql -h db -U shop -d postgres -Atc 'select 1'
fails as 4 $worker psql -h db.shop.mesh -U shop -d postgres -Atc 'select 1' 2>worker.log
compare() { agree "$1" "shop/$2" "$3" -- says 200 get "${!2}" "$3"; } # OUTCOME WORKLOAD URL
compare works web http://orders.old.example/7
compare fails worker http://orders.shop.mesh/7
agree works shop/web postgres://shop@db/postgres -- as 4 $web psql postgres://shop@db/postgres -c 'select 1'
agree fails shop/worker "TCP db" -- as 4 $worker psql -h db.shop.mesh -U shop -d postgres -c 'select 1'

step an application that listens on its address only
kill "$site"
run 5 $orders /usr/bin/python3 -m http.server 8080 --bind 10.0.0.5 --directory site >>site.log 2>&1 &
site=$!
await says 200 get $web http://orders.shop.mesh/7

step calls between the services of one host
says 1 as 5 $orders psql -h db.shop.mesh -U shop -d postgres -Atc 'select 1'

step outside hosts cannot bypass the proxy
fails on 6 curl -s -m 2 http://10.0.0.5:8080/7
says 200 as 5 $orders curl -s -m "$limit" -o /dev/null -w '%{http_code}' http://10.0.0.5:8080/7 # local health checks still work

step callers that are not in the mesh yet
ip -n h5 address add 10.0.0.55/24 dev eth0
cat spec.yaml - >plaintext.yaml <<SPEC
---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: shop, name: old-clients}
spec:
  finding: plaintext
  subject: orders:http
  peers: [10.0.0.0/24]
  owner: shop
  reason: they join next
  until: $(date -u -d '+1 day' +%Y-%m-%dT%H:%M:%SZ)
SPEC
ctl apply -f plaintext.yaml
for address in 10.0.0.5 10.0.0.55; do # the Workload lists no addresses, so the proxy delivers the calls to all of them
    await says 200 on 6 curl -s -m 5 -o /dev/null -w '%{http_code}' -H 'Host: orders' "http://$address:8080/7"
done
fails says 200 as 4 9999 curl -s -m 2 -o /dev/null -w '%{http_code}' -H 'Host: orders' http://10.0.0.5:8080/7 # the Exception excludes hosts that intercept calls
await ctl plaintext
ctl apply -f spec.yaml

step many kinds of clients
cat >get.py <<'PY'
import urllib.request
print(urllib.request.urlopen("http://orders.shop.mesh/7").status)
PY
cat >Get.java <<'JAVA'
import java.net.*;
class Get {
    public static void main(String[] args) throws Exception {
        System.out.println(((HttpURLConnection) new URL("http://orders.shop.mesh/7").openConnection()).getResponseCode());
    }
}
JAVA
cat >get.c <<'C'
#include <netdb.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>
int main(void) {
    struct addrinfo *a, want = {.ai_socktype = SOCK_STREAM};
    if (getaddrinfo("orders.shop.mesh", "80", &want, &a)) return 1;
    int fd = socket(a->ai_family, SOCK_STREAM, 0);
    if (connect(fd, a->ai_addr, a->ai_addrlen)) return 2;
    const char *request = "GET /7 HTTP/1.0\r\nHost: orders.shop.mesh\r\n\r\n";
    char answer[13] = {0};
    write(fd, request, strlen(request));
    for (size_t n = 0; n < 12;) {
        ssize_t got = read(fd, answer + n, 12 - n);
        if (got <= 0) return 3;
        n += got;
    }
    return puts(answer + 9) < 0;
}
C
musl-gcc -static -o get-musl get.c
for client in "/usr/bin/python3 get.py" "/usr/bin/node -e fetch('http://orders.shop.mesh/7').then(r=>console.log(r.status))" "/usr/bin/java Get.java" "./get-musl" "$GO_CLIENT"; do
    # shellcheck disable=SC2086 # word splitting is intended
    says 200 as 4 $web env HOME=/tmp $client
done

if [ -n "${ZT_BENCH:-}" ]; then
    step "request rate of intercepted calls, compared with explicit calls to the egress port"
    kill "$site"
    run 5 $orders "$GO_CLIENT" 10.0.0.5:8080 &
    site=$!
    await says 200 get $web http://orders.shop.mesh/7
    rate() { as 4 $web ab -q -k -c 16 -n 5000 "$@" 2>&1 | awk '/^Requests per second/ {print $4}'; }
    rate http://orders.shop.mesh/7 >ab.log
    for _ in $(seq 16); do
        echo "$(rate -H 'Host: orders.shop.mesh' http://127.0.0.4:15001/7) $(rate http://orders.shop.mesh/7)"
    done | awk '{e += $1; i += $2} END {r = i / e; printf "figure intercepted-rate %.3f of-explicit goal >= 0.98 %s\n", r, r >= 0.98 ? "met" : "short"}'
    step "an agent with 1,000 more services"
    for n in $(seq 1000); do
        printf -- '---\napiVersion: ztmesh.dev/v1alpha1\nkind: Workload\nmetadata: {namespace: many, name: s%d}\nspec: {serves: [{name: http, port: 80, protocol: http}]}\n' "$n"
        printf -- '---\napiVersion: ztmesh.dev/v1alpha1\nkind: Grant\nmetadata: {namespace: many, name: g%d}\nspec: {from: {workloads: [shop/web]}, to: {services: [s%d]}}\n' "$n" "$n"
    done >many.yaml
    ctl apply -f many.yaml >many.log
    says 503 get $web http://s1000.many.mesh/ # the service has no instances
    sleep 10 # wait for freed memory to be returned to the system
    awk '/^VmRSS/ {m = $2 * 1024 / 1e6; printf "figure agent-memory %.1f MB goal <= 40 %s\n", m, m <= 40 ? "met" : "short"}' "/proc/$(pgrep -P "$agent_web")/status"
fi

step Envoy dies: calls are refused, and work again
pid=$(pgrep -f "agent-web/bootstrap.json" | tail -n 1)
kill -KILL "$pid"
await says 200 get $web http://orders.shop.mesh/7

step the agent and its parent process are killed: names do not resolve until they are back
kill -KILL "$agent_web"
wait "$agent_web" || true
await flock -n agent-web/lock true # the agent ends a moment after its parent
fails says 200 get $web http://orders.shop.mesh/7
agent 4 web 127.0.0.4
await says 200 get $web http://orders.shop.mesh/7

step the rules are flushed
on 4 nft flush ruleset
await says 200 get $web http://orders.shop.mesh/7
on 5 nft flush ruleset
await on 5 nft list table inet ztmesh/shop/orders
fails on 6 curl -s -m 2 http://10.0.0.5:8080/7

step calls to destinations outside the mesh
echo outside >site/outside
on 6 /usr/bin/python3 -m http.server 8000 --directory site >outside.log 2>&1 &
intercept() { # SETTINGS of shop/web
    sed "/name: web}/{n;s/spec: .*/spec: {$1}/}" spec.yaml >changed.yaml
    ctl apply -f changed.yaml
}
await says 200 get $web http://10.0.0.6:8000/7
intercept 'intercept: all'
through_envoy() { get $web http://10.0.0.6:8000/7 && grep -q 'listener.:.out/sort/' web.log; }
await through_envoy
compare unknown web http://10.0.0.6:8000/7
says 200 get $web http://10.0.0.6:8000/7
intercept 'intercept: all, otherDestinations: refuse'
await fails says 200 get $web http://10.0.0.6:8000/7
compare fails web http://10.0.0.6:8000/7
says 200 get $web http://orders/7
intercept 'intercept: "off"'
await says 200 get $web http://10.0.0.6:8000/7
fails says 200 get $web http://orders/7
limit=5 compare fails web http://orders/7
intercept ''
await says 200 get $web http://orders/7

step a blocked caller
ctl block shop/web --service shop/orders --reason test
fails says 200 get $web http://orders.shop.mesh/7
limit=5 compare fails web http://orders.shop.mesh/7

step the hosts restart while the control plane is down
kill "$ztd"
wait "$ztd" || true
for a in web orders db worker; do
    pid="agent_$a"
    kill "${!pid}"
    wait "${!pid}" || true
done
for h in 4 5; do # a restarted host has no rules
    on $h nft flush ruleset
done
on 4 ztagent intercept --data-dir agent-web
fails as 4 $web psql -h db.shop.mesh -U shop -d postgres -Atc 'select 1' 2>web-alone.log
agent 5 orders 127.0.0.5
agent 5 db 127.0.0.6
agent 4 web 127.0.0.4
await says 1 as 4 $web psql -h db.shop.mesh -U shop -d postgres -Atc 'select 1'
await says 1 as 5 $orders psql -h db.shop.mesh -U shop -d postgres -Atc 'select 1'
fails says 200 get $web http://orders.shop.mesh/7 # still blocked
step done
