# Simulates the hosts, each as a network namespace on a shared bridge, and defines the functions that run programs on
# them. The script's own namespace is the host of the ztmesh server.
declare -A address=([m1]=10.0.0.11 [m2]=10.0.0.12 [m3]=10.0.0.13 [m4]=10.0.0.14 [edge]=10.0.0.20 [outside]=10.0.0.30 [stranger]=10.0.0.66)
declare -A pid # by HOST-NAME
members=(m1 m2 m3)
app=65534 # the user of all applications
logs=$PWD
data=/run/data # in memory, so that a busy disk cannot stall an election

chmod 755 .
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /dev/shm
mkdir /run/netns $data
touch /run/envoy
mount --bind "$ZT_ENVOY" /run/envoy # so that all users can run it
hostname localhost
echo 'nameserver 10.0.0.1' >/run/resolv.conf
echo '127.0.0.1 localhost' >/run/hosts
mount --bind /run/resolv.conf /etc/resolv.conf # both mounts affect only the test's mount namespace
mount --bind /run/hosts /etc/hosts
ip link set lo up
ip link add hosts up type bridge
ip address add 10.0.0.1/24 dev hosts
add_host() { # HOST ADDRESS
    local host=$1
    address[$host]=$2
    ip netns add "$host"
    ip link add "v-$host" up master hosts type veth peer name eth0 netns "$host"
    ip -n "$host" link set lo up
    ip -n "$host" link set eth0 up
    ip -n "$host" address add "${address[$host]}/24" dev eth0
    ip -n "$host" route add default via 10.0.0.1
    echo "${address[$host]} $host" >>/run/hosts
    install -d -o $app -g $app "$data/$host"
}
for host in "${!address[@]}"; do add_host "$host" "${address[$host]}"; done
programs=$(printf '%s:' /usr/lib/postgresql/*/bin)/usr/lib/rabbitmq/bin:/usr/sbin:/usr/bin:/bin

step() { echo "== $* (${SECONDS}s)"; }

need() { # PROGRAM PACKAGE
    PATH=$programs command -v "$1" >/dev/null || { echo "$1 is missing: apt-get install $2"; exit 1; }
}

# await repeats a check until all of its commands succeed. The check runs outside of any condition, because bash
# would otherwise ignore set -e in it.
await() { # CHECK...
    local deadline=$((SECONDS + 300)) status
    while :; do
        set +e
        (set -e; "$@") >"$logs/await.log" 2>&1
        status=$?
        set -e
        [ $status != 0 ] || return 0
        [ $SECONDS -lt $deadline ] || { echo "timed out waiting for: $*"; exit 1; }
        sleep 1
    done
}

prints() { # PATTERN COMMAND...: the command's exit code does not matter
    local got
    got=$("${@:2}" 2>&1) || true
    [[ $got == $1 ]] || { echo "${*:2}: got '$got', want '$1'"; return 1; }
}

# become replaces the shell with a command that runs in the host's data directory.
become() { # HOST USER COMMAND...
    exec nsenter --net="/run/netns/$1" setpriv --reuid="$2" --regid="$2" --clear-groups \
        env -i -C "$data/$1" HOME="$data/$1" PATH="$programs" LC_ALL=C.UTF-8 "${@:3}"
}
on() { (become "$1" $app "${@:2}"); } # HOST COMMAND...
get() { on "$1" curl -sS -m 10 "${@:2}"; } # HOST CURL-ARGUMENT...
write() { on "$1" tee "$2" >/dev/null; } # HOST FILE

start() { # HOST NAME COMMAND...: the variable user selects another Unix user
    become "$1" "${user:-$app}" "${@:3}" >>"$logs/$1-$2.log" 2>&1 &
    pid[$1-$2]=$!
}

stop() { # HOST NAME...: ignores programs that the host does not run
    local name stopping=()
    for name in "${@:2}"; do
        [ -n "${pid[$1-$name]:-}" ] || continue
        stopping+=("${pid[$1-$name]}")
        if [ "$name" = postgres ]; then kill -INT "${pid[$1-$name]}"; else kill "${pid[$1-$name]}"; fi
        unset "pid[$1-$name]"
    done
    [ ${#stopping[@]} != 0 ] || return 0
    (sleep 120 && kill -KILL "${stopping[@]}") &>/dev/null & # as a service manager would
    wait "${stopping[@]}" || true
    kill $! 2>/dev/null || true
}

# start_agent runs an agent with its own user and one capability, as the package does. The drain timeout is short,
# because the connections between members never finish.
start_agent() { # HOST WORKLOAD
    if [ ! -d "agent-$1" ]; then
        await create_token "$1" "$2"
        mkdir "agent-$1"
        chown 2100:2100 "agent-$1" "$1.token"
    fi
    nsenter --net="/run/netns/$1" setpriv --reuid=2100 --regid=2100 --clear-groups --inh-caps=+net_admin --ambient-caps=+net_admin \
        ztagent run --workload "shop/$2" --server 10.0.0.1:7401 --token-file "$1.token" --data-dir "agent-$1" \
        --envoy /run/envoy --envoy-concurrency 1 --drain-timeout 2s --intercept $app >>"$1-agent.log" 2>&1 &
    pid[$1-agent]=$!
    await is_current "$1"
}
create_token() { rm -f "$1.token"; ztctl token create --workload "shop/$2" --out "$1.token"; } # HOST WORKLOAD
is_current() { ztctl status | grep -F " ${address[$1]} " | grep -w current; }
