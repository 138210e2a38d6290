# curl uses passive FTP through port ranges. The name ftp.test has two addresses in a changing order, and the IPv6
# address of half.test is unreachable.
source "$TESTDATA/network.sh"

apply() { # FIELDS-OF-WEB [FIELDS-OF-EACH-EXTERNAL]
    local ports="port: 21, portRanges: [50000-50100], tls: {passthrough: true}, ${2-}"
    {
        document EdgeGateway shop/out "egress: {}"
        document Workload shop/web "$1"
        document Service shop/ftp "external: {hosts: [ftp.test, half.test, files.test, '*.cdn.test'], $ports}"
        document Service shop/lab "external: {addresses: [10.0.0.60/32], $ports}"
        grant ftp; grant lab
    } >shop.yaml
    ztctl apply --timeout 2m -f shop.yaml --yes >apply.log 2>&1
}
ftp() { get -m 20 "$@"; }
transfers() { # PATTERN [CURL-OPTION...]
    await prints "$1" ftp "${@:2}" ftp://files.test/a
    prints "^(file at 10.0.0.63 for [0-9.]+){3}$" ftp "${@:2}" ftp://ftp.test/{a,b,c}
    for url in ftp://a.cdn.test/a ftp://10.0.0.60/a; do
        prints "$1" ftp "${@:2}" $url
    done
    prints "^8000000$" ftp "${@:2}" -o /dev/null -w '%{size_download}' ftp://files.test/large
}
uploads() { # NAME
    ftp -T upload "ftp://files.test/$1"
    prints "^$(sha256sum upload | cut -d ' ' -f 1)$" ftp "ftp://files.test/$1"
}
greeting() { as_app timeout 20 bash -c "head -n 1 </dev/tcp/$1/$2"; }

outside python3 "$TESTDATA/ftp.py" >ftp.log 2>&1 &
head -c 3000000 /dev/urandom >upload
ztd --dev --data-dir ztd >ztd.log 2>&1 &
await ztctl status
await prints "^file at" ftp ftp://files.test/a

step suggest proposes a range
document Workload shop/web "intercept: all" | ztctl apply -f - --yes >apply.log 2>&1
start_agent shop/web web 10.0.0.1 --intercept 65534
proposed() { ftp ftp://files.test/a && prints 'files.test look dynamic.*"portRanges: \[50000-50999\]"' ztctl suggest -n shop; }
await proposed

step other destinations are refused
apply "intercept: all, otherDestinations: refuse"
transfers "^file at .* for 10.0.0.1$"
uploads direct
prints "^file at 10.0.0.61" ftp --disable-epsv --no-ftp-skip-pasv-ip ftp://files.test/a
prints "^file at 10.0.0.53" ftp ftp://half.test/a
prints "^no session$" greeting files.test 50100
prints "^$" greeting files.test 50101
prints "^$" greeting 10.0.0.60 50101
prints "selects the external service shop/ftp" ztctl why shop/web "TCP files.test:50042"
prints "21, 50000-50100" ztctl why shop/web "TCP files.test:50101"

step tunnels
transfers "^file at" -p -x http://127.0.0.1:15001

step a gateway, with only the calls to services intercepted
start_agent shop/out gateway 10.0.0.2 --egress-address 127.0.0.2
apply "intercept: mesh" "via: out"
transfers "^file at"
uploads gateway
for host in ftp.test '[*].cdn.test'; do
    await grep "shop/ftp/$host:[*]" gateway.log
done
prints "^no session$" greeting files.test 50101

step a forward proxy
apply "intercept: mesh"
document Mesh mesh/mesh "trustDomain: mesh.example, forwardProxy: {url: 'http://10.0.0.53:3128', noProxy: [ftp.test]}" |
    ztctl apply --timeout 2m --merge -f - --yes >apply.log 2>&1
await prints "for 10.0.0.53$" ftp ftp://files.test/a
for url in ftp://a.cdn.test/a ftp://10.0.0.60/a; do
    prints "^file at .* for 10.0.0.53$" ftp $url
done
prints "^file at 10.0.0.63 for 10.0.0.1$" ftp ftp://ftp.test/a
uploads proxy

step a Block ends an open data connection
as_app bash -c 'cat </dev/tcp/ftp.test/50042; echo ended' >open.log 2>&1 &
await grep "no session" open.log
ztctl block --timeout 2m --service shop/ftp --reason test >block.log
await grep ended open.log
prints "^$" greeting ftp.test 50042

step done
