# Sets up a host at 10.0.0.1, and a network namespace "internet" with a DNS server and an HTTPS API. The host trusts
# the CA of that API like a public root. Everything is stored in /run, which disappears with the mount namespace.
set -euo pipefail
unset http_proxy https_proxy HTTP_PROXY HTTPS_PROXY no_proxy NO_PROXY
mount -t tmpfs tmpfs /run
mkdir /run/test
cd /run/test
cp "$TESTDATA"/{api.py,Get.java} "$GO_CLIENT" .
export HOME=$PWD ZTCTL_CONFIG=$PWD/ztd.admin.yaml
export {SSL_CERT_FILE,CURL_CA_BUNDLE,REQUESTS_CA_BUNDLE,NODE_EXTRA_CA_CERTS,PGSSLROOTCERT}="$PWD/ca.pem"
trap '[ $? = 0 ] || tail -n 5 ./*.log | cut -c 1-400' EXIT

step() { echo "== $*"; }
as_app() { setpriv --reuid=65534 --regid=65534 --clear-groups "$@"; }
outside() { ip netns exec internet "$@"; }
document() { # KIND NAMESPACE/NAME FIELDS
    echo "---"
    echo "{apiVersion: ztmesh.dev/v1alpha1, kind: $1, metadata: {namespace: ${2%/*}, name: ${2#*/}}, spec: {$3}}"
}
grant() { document Grant "shop/$1" "from: {workloads: [web]}, to: {services: [$1], ${2-}}"; }
prints() { # PATTERN COMMAND...: succeeds if the command's output matches, whatever its exit code
    local got
    got=$("${@:2}" 2>&1) || true
    [[ $got =~ $1 ]] || { printf '%s\n  printed: %s\n  want:    %s\n' "${*:2}" "$got" "$1"; return 1; }
}
await() {
    local deadline=$((SECONDS + ${PATIENCE:-120}))
    until "$@" >await.log 2>&1; do
        ((SECONDS < deadline)) || { echo "gave up waiting for: $*"; return 1; }
        sleep 0.2
    done
}
get() { as_app curl -sS -m 60 "$@"; }
start_agent() { # WORKLOAD DIRECTORY ADDRESS [FLAG...]
    ztctl token create --workload "$1" --out "$2.token" >/dev/null
    ztagent run --workload "$1" --server 127.0.0.1:7401 --token-file "$2.token" --data-dir "$2" --address "$3" --public-roots "$PWD/ca.pem" \
        --envoy "$ZT_ENVOY" --envoy-concurrency 1 --drain-timeout 0 "${@:4}" >"$2.log" 2>&1 &
}

step a network
ip link set lo up
ip netns add internet
ip link add eth0 type veth peer name eth0 netns internet
ip link set eth0 up
for device in lo eth0; do ip -n internet link set $device up; done
for n in 1 2 3; do ip address add 10.0.0.$n/24 dev eth0; done
for n in 53 60 61 62 63 64; do ip -n internet address add 10.0.0.$n/24 dev eth0; done
echo "nameserver 10.0.0.53" >resolv.conf
echo "127.0.0.1 localhost" >hosts
mount --bind resolv.conf /etc/resolv.conf
mount --bind hosts /etc/hosts
key=(-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2)
openssl req -x509 "${key[@]}" -subj /CN=root -keyout ca.key -out ca.pem -addext keyUsage=keyCertSign 2>/dev/null
openssl req -x509 "${key[@]}" -subj /CN=server -keyout server.key -out server.pem -CA ca.pem -CAkey ca.key -addext basicConstraints=CA:FALSE \
    -addext "subjectAltName=DNS:api.pay.test,DNS:files.test,DNS:other.test,DNS:login.test,DNS:db.test,DNS:s3.test,DNS:registry.test,DNS:*.cdn.test" 2>/dev/null
outside dnsmasq --keep-in-foreground --conf-file=/dev/null --pid-file= --user=root --no-resolv --no-hosts --local=/#/ \
    --address=/pay.test/10.0.0.60 --address=/files.test/other.test/login.test/10.0.0.61 --address=/cdn.test/10.0.0.62 \
    --host-record={ftp.test\,10.0.0.{64,63},half.test\,{10.0.0.53,fd00::53}} \
    --address=/db.test/10.0.0.63 --address=/s3.test/registry.test/10.0.0.64 --address=/local.cdn.test/127.0.0.1 \
    --synth-domain={one,two,three}.test,10.1.0.0/16 >dns.log 2>&1 &
outside python3 api.py >api.log 2>&1 &
await prints "^10.0.0.60:443" get https://api.pay.test/
