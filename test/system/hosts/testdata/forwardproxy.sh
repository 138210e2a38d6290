# Calls to external services with a real DNS server, first directly and then through Squid. The servers and Squid run
# in a second network namespace. The waits have no timeouts, because TestForwardProxy limits the script's run time.
set -euo pipefail
export HOME=$PWD ZTCTL_CONFIG=$PWD/ztd.admin.yaml
unset no_proxy NO_PROXY

step() { echo "== $*"; }
await() { until "$@" >await.log 2>&1; do sleep 0.2; done; }
internet() { ip netns exec internet "$@"; }
document() { echo "---"; echo "{apiVersion: ztmesh.dev/v1alpha1, kind: $1, metadata: {namespace: ${2%/*}, name: ${2#*/}}, spec: {$3}}"; }
# Each server responds with the address that it was called at.
responds() { # WANT CURL-ARGUMENTS...
    local got
    got=$(curl -s -m 30 --cacert server.pem -x 127.0.0.1:15001 -o body -w '%{http_code} %header{x-ztmesh-reason}' "${@:2}") || true
    [ "$got" != "200 " ] || got=$(<body)
    [ "$got" = "$1" ] || { echo "${*:2}: got $got, want $1"; return 1; }
}
apply() { # FIELDS-OF-THE-MESH
    {
        document Mesh mesh/mesh "trustDomain: mesh.example, $1"
        document Credential mesh/squid "hosts: [proxy.corp.test], header: {name: proxy-authorization, prefix: 'Basic '}"
        document IdentityProvider mesh/idp "issuer: 'https://keys.hidden.test', audiences: [shop], jwks: {uri: 'https://keys.hidden.test/keys', ca: $ca}"
        document Workload shop/web "serves: [{name: http, port: 8080, protocol: http}]"
        document Grant shop/users "from: {workloads: [web], users: {provider: idp}}, to: {services: [web]}"
        document Service shop/wild "external: {hosts: ['*.wild.test', api.hidden.test, '*.hidden.test', metadata.test], ports: [443, 8443], tls: {ca: $ca, passthrough: true}}"
        document Grant shop/wild "from: {workloads: [web]}, to: {services: [wild]}"
        document Credential shop/pay "hosts: [pay.hidden.test], oauth: {tokenURL: 'https://login.hidden.test/token', clientID: shop, ca: $ca}"
        document Service shop/pay "external: {hosts: [pay.hidden.test], port: 443, tls: {ca: $ca}, credential: pay}"
        document Grant shop/pay "from: {workloads: [web]}, to: {services: [pay]}"
    } >shop.yaml
    ztctl apply -f shop.yaml
}

step a network
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /dev/shm
ip link set lo up
ip netns add internet
ip link add eth0 type veth peer name eth0 netns internet
ip link set eth0 up
ip address add 10.0.0.1/24 dev eth0
ip -n internet link set lo up
ip -n internet link set eth0 up
for n in 53 60; do ip -n internet address add 10.0.0.$n/24 dev eth0; done
ip -n internet address add 198.51.100.1/32 dev lo # only Squid has a route to this address
for address in 169.254.169.254/32 240.77.0.9/32 fd00:ec2::254/128 64:ff9b::a9fe:a9fe/128; do ip address add $address dev lo; done
echo "nameserver 10.0.0.53" >resolv.conf
echo "127.0.0.1 localhost" >hosts
mount --bind resolv.conf /etc/resolv.conf
mount --bind hosts /etc/hosts
forbidden=(metadata=169.254.169.254 loopback=127.0.0.1 mapped=::ffff:169.254.169.254 nat64=64:ff9b::a9fe:a9fe aws=fd00:ec2::254 virtual=240.77.0.9 server=10.0.0.1)
records=(--host-record=a.wild.test,10.0.0.60 --host-record=proxy.corp.test,10.0.0.53 --host-record=metadata.test,169.254.169.254)
for f in "${forbidden[@]}"; do records+=("--host-record=${f%=*}.wild.test,${f#*=}"); done
internet dnsmasq -k -C /dev/null --pid-file= -R -h --local=/test/ "${records[@]}" &
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout server.key -out server.pem -subj /CN=test -days 2 \
    -addext 'subjectAltName=DNS:*.wild.test,DNS:*.hidden.test,DNS:metadata.test' 2>/dev/null
ca="\"$(awk '{printf "%s\\n", $0}' server.pem)\""
cat >server.py <<'END'
import http.server, socket, ssl, threading
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.respond(self.connection.getsockname()[0].removeprefix('::ffff:').encode(), 'text/plain')
    def do_POST(self):
        self.rfile.read(int(self.headers['Content-Length']))
        self.respond(b'{"access_token": "token", "token_type": "Bearer", "expires_in": 3600}', 'application/json')
    def respond(self, body, content_type):
        self.send_response(200)
        self.send_header('Content-Type', content_type)
        self.send_header('Content-Length', len(body))
        self.end_headers()
        self.wfile.write(body)
class Server(http.server.ThreadingHTTPServer):
    address_family = socket.AF_INET6
    def server_bind(self):  # the default looks up the machine's name
        self.socket.bind(self.server_address)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain('server.pem', 'server.key')
for port in 443, 8443:
    server = Server(('::', port), Handler)
    server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    threading.Thread(target=server.serve_forever).start()
END
python3 server.py 2>forbidden.log &
internet python3 server.py 2>internet.log &
# Squid gives up its privileges, so its files are in a directory that every user can read.
mkdir -m 777 /run/squid
echo "198.51.100.1 api.hidden.test a.hidden.test keys.hidden.test bundle.hidden.test login.hidden.test pay.hidden.test metadata.test" >/run/squid/hosts
printf '%s\n' "mesh:$(openssl passwd -apr1 first)" "next:$(openssl passwd -apr1 second)" >/run/squid/users
cat >/run/squid/squid.conf <<END
http_port 10.0.0.53:3128
visible_hostname proxy
hosts_file /run/squid/hosts
pid_filename none
cache_log /run/squid/cache.log
access_log stdio:/run/squid/access.log
cache deny all
pinger_enable off
auth_param basic program /usr/lib/squid/basic_ncsa_auth /run/squid/users
acl known proxy_auth REQUIRED
acl usual port 443
http_access deny !usual
http_access allow known
END
chmod a+r /run/squid/*
internet squid -N -f /run/squid/squid.conf &
await curl -sf --cacert server.pem https://a.wild.test/
await curl -sfk https://127.0.0.1:8443/
: >forbidden.log

step wildcards
ztd --dev --data-dir ztd --node-listen 10.0.0.1:7401 >ztd.log 2>&1 &
await ztctl status
apply ""
ztctl token create --workload shop/web --out web.token
ztagent run --workload shop/web --server 10.0.0.1:7401 --token-file web.token --data-dir web --address 10.0.0.1 \
    --envoy "$ZT_ENVOY" --envoy-concurrency 1 --drain-timeout 0 >web.log 2>&1 &
await responds 10.0.0.60 http://a.wild.test/
responds 10.0.0.60 http://a.wild.test:8443/
responds 10.0.0.60 https://a.wild.test:8443/
responds "503 no-address" http://missing.wild.test/
for f in "${forbidden[@]}"; do
    responds "503 no-address" "http://${f%=*}.wild.test/"
    responds "000 " "https://${f%=*}.wild.test/"
done
await bash -c 'ztctl status | grep api.hidden.test'

step a forward proxy
proxy="forwardProxy: {url: 'http://proxy.corp.test:3128', noProxy: [wild.test], credential: squid}"
apply "$proxy, federation: [{trustDomain: partner.test, endpoint: {url: 'https://bundle.hidden.test/'}}]"
await responds "503 forward-proxy" http://api.hidden.test/ # the Credential has no value yet
await bash -c 'curl -s -m 30 -x 127.0.0.1:15001 http://api.hidden.test/; grep tunnel_response:407 web.log'
printf mesh:first | base64 | ztctl credential set mesh/squid
await responds 198.51.100.1 http://api.hidden.test/
responds 198.51.100.1 https://api.hidden.test/
await responds 198.51.100.1 http://a.hidden.test/
responds 198.51.100.1 https://a.hidden.test/
responds 10.0.0.60 http://a.wild.test/
responds "503 forward-proxy" http://api.hidden.test:8443/
await grep 'tunnel_response:403' web.log
responds "503 no-address" http://metadata.test/
ztctl status >status.txt || true
if grep api.hidden.test status.txt; then exit 1; fi

step token requests
echo client-secret | ztctl credential set shop/pay
await responds 198.51.100.1 http://pay.hidden.test/

step key sets and bundles
encode() { printf %s "$1" | base64 -w0 | tr '+/' '-_' | tr -d =; }
token=$(encode '{"alg":"ES256"}').$(encode '{"iss":"https://keys.hidden.test","aud":"shop","sub":"u","exp":4000000000}').$(encode "$(printf %064d 1)")
fetches_keys() { curl -s -m 30 -x 127.0.0.1:15001 -H "Authorization: Bearer $token" http://web.shop.mesh/ && grep 'GET /keys' internet.log; }
await fetches_keys
# A changed endpoint is fetched at once. The server's certificate is not publicly trusted, so only the tunnel succeeds.
apply "$proxy, federation: [{trustDomain: partner.test, endpoint: {url: 'https://bundle.hidden.test/again'}}]"
await grep 'TUNNEL/200.*CONNECT bundle.hidden.test:443 mesh' /run/squid/access.log

step a new value
printf next:second | base64 | ztctl credential set mesh/squid
uses_new_value() { responds 198.51.100.1 "https://$1/" && grep "TUNNEL/200.*CONNECT $1:443 next" /run/squid/access.log; }
await uses_new_value api.hidden.test
await uses_new_value a.hidden.test

step another port suspends the value until the edit is undone
apply "${proxy/3128/3129}"
await responds "000 " https://a.hidden.test/
ztctl credential list >credentials.txt
grep 'suspended.*port 3129' credentials.txt
apply "$proxy"
await uses_new_value a.hidden.test

if grep -r -D skip -e "$(printf mesh:first | base64)" -e "$(printf next:second | base64)" web web.log ztd ztd.log; then exit 1; fi
if grep GET forbidden.log; then exit 1; fi

step done
