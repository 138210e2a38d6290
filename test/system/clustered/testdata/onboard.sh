# Runs the VM commands of docs/guides/onboard.md on these hosts:
#
#   m1, m2, m3  the members of an etcd cluster, which run as the user etcd
#   edge        the clients, which run as the user web
#   stranger    a host that never gets an agent
#
# The writers open their connections before any agent exists, and a visitor opens one for each request. No call may fail.
set -euo pipefail
here=$(dirname "$0")
source "$here/hosts.sh"
source "$here/products/etcd.sh"
export HOME=$PWD ZTCTL_CONFIG=$PWD/ztd.admin.yaml

declare -A uid=([root]=0 [etcd]=2001 [web]=2002 [ztagent]=2100) application=([m1]=etcd [m2]=etcd [m3]=etcd [edge]=web)
hosts=(m1 edge m2 m3) # the clients join after one member, and before the others
for name in "${!uid[@]}"; do echo "$name:x:${uid[$name]}:${uid[$name]}::/:/bin/false"; done >/run/passwd
mount --bind /run/passwd /etc/passwd # affects only the test's mount namespace
app=${uid[web]}
for host in "${hosts[@]}" stranger; do
    chown "${uid[${application[$host]:-web}]}" "$data/$host"
    mkdir -p "/run/$host/agents"
done
write edge etcd_writer.py <"$here/etcd_writer.py"

# Each block of commands in the guide's section becomes a file guide-STEP.sh.
awk -v steps='variables declare start replace verify reopen remove' '
    BEGIN { count = split(steps, step) }
    /^## / { section = $0 }
    /^```/ { file = section == "## Onboard a VM" && /sh$/ ? "guide-" step[++n] ".sh" : ""; next }
    file { print >file }
    END { if (n != count) { print "the guide has " n " blocks of commands, want " steps; exit 1 } }' "$here/../../../../docs/guides/onboard.md"

# guide runs one block of the guide. The VM's directories are moved below /run.
guide() { # STEP HOST
    local vm=$2 app=${application[$2]}
    eval "$(sed "s#/etc/ztmesh#/run/$vm#g; s#/var/lib/ztagent#/run/$vm#g" "guide-$1.sh")"
}
ssh() { # HOST sudo COMMAND...: the VM has no ztctl login
    if [ "$3" = systemctl ]; then
        "systemctl_$4" "$1" "${6#ztagent@}"
    else
        nsenter --net="/run/netns/$1" env -u ZTCTL_CONFIG HOME="/run/$1" "${@:3}"
    fi
}
systemctl_enable() { # HOST INSTANCE: the drain timeout is short, because the connections between members never finish
    install -d -o ztagent -m 700 "/run/$1/$2"
    nsenter --net="/run/netns/$1" setpriv --reuid=2100 --regid=2100 --clear-groups --inh-caps=+net_admin --ambient-caps=+net_admin \
        ztagent run --config "/run/$1/agents/$2.yaml" --data-dir "/run/$1/$2" --envoy /run/envoy --envoy-concurrency 1 --drain-timeout 2s >>"$1-agent.log" 2>&1 &
    pid[$1-agent]=$!
}
systemctl_disable() { stop "$1" agent; }

start_member() { user=${uid[etcd]} etcd_start "$1"; }
member_pids() { pgrep -x etcd | sort | xargs; }
# new_clients opens new connections to each member. The second call uses etcd's HTTP gateway, which dials the member itself.
new_clients() { # HOST
    local member
    for member in "${members[@]}"; do
        on "$1" etcdctl --endpoints "$member:2379" --dial-timeout 20s --command-timeout 20s put key value
        get "$1" -m 20 -f "http://$member:2379/v3/kv/put" -d '{"key": "a2V5"}'
    done >>clients.log
}
# await_writes waits until each writer has had more writes acknowledged, and checks that no call has failed.
await_writes() {
    local member before
    for member in "${members[@]}"; do
        before=$(wc -l <"edge-writer-$member.log")
        until [ "$(wc -l <"edge-writer-$member.log")" -gt $((before + 20)) ]; do
            kill -0 "${pid[edge-writer-$member]}" || { echo "a write to $member failed"; exit 1; }
            sleep 0.2
        done
    done
    prints '' cat edge-visitor.log
}
# direct prints the inbound connections that bypass a proxy, as pairs of a caller and a port.
direct() {
    ztctl plaintext -n shop -o json | python3 -c '
import json, sys
print(*sorted({c["peer"] + ">" + c["port"] for c in json.load(sys.stdin).get("direct", []) if c.get("callers") and c["reason"] != "loopback"}))'
}
all_direct='10.0.0.11>tcp-2380 10.0.0.12>tcp-2380 10.0.0.13>tcp-2380 10.0.0.20>tcp-2379'
sessions() { nsenter --net=/run/netns/edge ss -Htnp state established dport 2379 | grep -E 'python|etcdctl' | awk '{print $3, $4}' | sort; }

step start the cluster and the load
for host in "${members[@]}"; do start_member "$host"; done
user=${uid[etcd]} start m1 admin python3 -um http.server 0 # a port that the kernel chose
for host in m1 m2; do user=${uid[etcd]} start $host site python3 -m http.server 8000; done
await new_clients stranger
await get edge http://m1:8000/
await get edge http://m2:8000/
await grep -o 'port [0-9]*' m1-admin.log
admin=$(cut -d' ' -f2 await.log)
start edge watch etcdctl --endpoints m1:2379 watch --prefix --rev 1 load/
for host in "${members[@]}"; do start edge "writer-$host" python3 etcd_writer.py "${address[$host]}"; done
start edge visitor sh -c 'until [ -e stop ]; do
    for url in m1:8000/ m2:8000/ m3:2379/metrics; do curl -fsSI -o /dev/null -m 120 $url || exit; done; sleep 0.05; done'
await grep -q load/ edge-watch.log
await_writes
pids=$(member_pids)
opened=$(sessions)
prints 4 wc -l <<<"$opened"
ztd --dev --data-dir ztd --node-listen 10.0.0.1:7401 >ztd.log 2>&1 &
await ztctl status

step declare the applications
for host in "${hosts[@]}"; do guide declare "$host" 2> >(tee "onboard-$host.log" >&2); done
await grep "^warning: left port $admin of python3" onboard-m1.log

for host in "${hosts[@]}"; do
    step "start the agent of $host"
    guide start "$host" >/dev/null
    await is_current "$host"
    # The rules leave root alone, so its calls resemble those of a caller that has not learned of the new instance yet.
    [ "$host" != m2 ] || nsenter --net=/run/netns/edge curl -q -fsSI --noproxy '*' -m 20 m2:8000/ m2:2379/metrics >/dev/null
    await_writes
    # This connection is newer than the callee's agent, but older than the caller's. No other call uses its port.
    [ "$host" != m1 ] || start edge idle bash -c 'exec 3<>/dev/tcp/m1/2381 && printf "GET /health HTTP/1.1\r\nHost: m1\r\n\r\n" >&3 && cat <&3'
done

step replace the temporary documents
await grep health edge-idle.log
await prints "$all_direct" direct
await prints '*http-8000 is replaced*tcp-2381 is replaced*' ztctl suggest -n shop # agents report in batches
guide replace edge
cat learned.yaml
grep -qF 'methods: [HEAD]' learned.yaml
grep -q 'Warning: 10.0.0.20 has an instance of shop/web, but has called shop/etcd:tcp-2381 without TLS' learned.yaml
await_writes
guide verify edge

step new clients connect, and a stranger does not
new_clients edge
get edge -f http://m1:2381/health >/dev/null
for host in "${members[@]}"; do
    for port in 2379 2380; do
        if get stranger "http://$host:$port/version"; then echo "a stranger reached $host:$port"; exit 1; fi
    done
done
await prints '*10.0.0.66*' ztctl denied
if get edge http://m1:2380/version; then echo "a client reached the port for members"; exit 1; fi
get edge -f "http://m1:$admin/" >/dev/null

step onboarding again changes nothing
for host in "${hosts[@]}"; do
    guide declare "$host" >again.out
    prints 'no changes' head -n 1 again.out
done

step no write failed or was lost
sleep 15 # lets the agents evaluate the open connections several times under the learned policy
await_writes
prints "$all_direct" direct
prints "$opened" sessions
prints "$pids" member_pids
write edge stop </dev/null
for host in "${members[@]}"; do
    wait "${pid[edge-writer-$host]}"
    unset "pid[edge-writer-$host]"
done
sort edge-writer-*.log >written
keys() { grep '^load/' | sort | cmp - written; }
for host in "${members[@]}"; do on edge etcdctl --endpoints "$host:2379" --command-timeout 60s get --prefix --keys-only load/ | keys; done
watched() { keys <edge-watch.log; }
await watched
stop edge watch
echo "$(wc -l <written) writes were acknowledged, stored and watched"

for host in "${members[@]}"; do
    step "$host restarts and rejoins"
    stop "$host" etcd
    start_member "$host"
    await new_clients edge
done
await prints '' direct

step take the VMs out of the mesh
guide reopen m1
guide reopen edge
for host in "${hosts[@]}"; do
    guide remove "$host"
    prints '' nsenter --net="/run/netns/$host" nft list tables
    await new_clients edge
done
new_clients stranger
echo "== done"
