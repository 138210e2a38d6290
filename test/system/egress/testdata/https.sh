# Unchanged clients call https:// URLs without holding the keys. Every secret in this script contains the word CANARY.
source "$TESTDATA/network.sh"
registry=https://registry.test:8444

apply() { # FIELDS-OF-WEB [FIELDS-OF-THE-REGISTRY]
    {
        document Mesh mesh/mesh "trustDomain: mesh.example, decisions: {learn: [shop]}"
        document EdgeGateway edge/out "egress: {namespaces: [shop]}"
        document Workload shop/web "intercept: all, $1"
        document Credential shop/registry "hosts: [registry.test], header: {name: authorization, prefix: 'Bearer '}"
        document Service shop/registry "external: {hosts: [registry.test], port: 8444, credential: registry, ${2-}}"
        document Credential shop/pay "hosts: [api.pay.test], header: {name: authorization, prefix: 'Bearer '}"
        document Service shop/pay "external: {hosts: [api.pay.test], port: 443, credential: pay}"
        document Credential shop/s3 "hosts: [s3.test], aws: {service: s3, region: us-east-1}"
        document Service shop/s3 "external: {hosts: [s3.test], port: 9000, credential: s3}"
        document Service shop/files "external: {hosts: [files.test], port: 443, tls: {passthrough: true}}"
        document Service shop/cdn "external: {hosts: ['*.cdn.test'], port: 443}"
        grant registry "methods: [GET, POST], except: [{paths: [/admin]}]"
        for service in pay s3 files cdn; do grant $service; done
    } >shop.yaml
    ztctl apply --timeout 2m -f shop.yaml --yes >apply.log 2>&1
}
set_value() { ztctl credential set --timeout 2m "$1" <<<"$2" >>set.log 2>&1; }
# unrestarted runs a client with an empty environment, and app adds the variables from the manual.
unrestarted() { as_app env -i -C home HOME="$PWD/home" PATH="$PWD/node/bin:/usr/bin:/bin" PYTHONPATH="$PWD/pyclients" "$@"; }
app() {
    local variables
    mapfile -t variables < <(sed -n "/^SSL_CERT_FILE=/,/^JAVA_TOOL_OPTIONS=/s|/var/cache/ztagent/shop-web|$PWD/web-trust|p" "$TESTDATA/../../../../docs/guides/remove-api-key.md")
    unrestarted "${variables[@]}" "$@"
}
why() { ztctl why shop/web "$@"; }

step a registry and S3
for tool in node pyclients; do mkdir $tool; mount --bind "$TESTDATA/../../../../.bin/$tool" $tool; done
install -d -o 65534 home
mkdir -p www/npm www/simple/hello package hello-1.0.dist-info certs
echo hello >www/hello.txt
echo '{"name": "hello", "version": "1.0.0"}' >package/package.json
echo 'console.log("hello from npm")' >package/index.js
tar -czf www/hello.tgz package
echo '{"name": "hello", "dist-tags": {"latest": "1.0.0"}, "versions": {"1.0.0": {"name": "hello", "version": "1.0.0", "dist": {"tarball": "'$registry'/hello.tgz"}}}}' >www/npm/hello
printf 'Metadata-Version: 2.1\nName: hello\nVersion: 1.0\n' >hello-1.0.dist-info/METADATA
printf 'Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n' >hello-1.0.dist-info/WHEEL
: >hello-1.0.dist-info/RECORD
/usr/bin/python3 -m zipfile -c www/hello-1.0-py3-none-any.whl hello-1.0.dist-info
echo "<a href='$registry/hello-1.0-py3-none-any.whl'>hello</a>" >www/simple/hello/index.html
git init -q -b main work
git -C work -c user.name=test -c user.email=test@example.com commit -q --allow-empty -m "hello from git"
git clone -q --bare work www/hello.git
git -C www/hello.git update-server-info
echo CANARY-registry >registry.key
outside python3 "$TESTDATA/registry.py" >registry.log 2>&1 &
cp server.pem certs/public.crt
cp server.key certs/private.key
MINIO_ROOT_USER=AKIAEXAMPLE MINIO_ROOT_PASSWORD=CANARY-aws-secret MINIO_BROWSER=off MINIO_UPDATE=off \
    outside minio server --quiet --certs-dir certs --address 10.0.0.64:9000 minio >minio.log 2>&1 &
await prints " 401 " get -i $registry/hello.txt

step distributing trust changes no call
ztd --dev --data-dir ztd --log-level debug >ztd.log 2>&1 &
await ztctl status
apply ""
start_agent shop/web web 10.0.0.1 --intercept 65534 --log-level debug
agent=$!
await prints " current " ztctl status
set_value shop/registry CANARY-registry
set_value shop/pay CANARY-pay
set_value shop/s3 $'AWS_ACCESS_KEY_ID=AKIAEXAMPLE\nAWS_SECRET_ACCESS_KEY=CANARY-aws-secret'
system=$(sha256sum /etc/ssl/certs/*.{crt,pem} /etc/ssl/certs/java/cacerts)
apply "instanceCA: {}"
prints "key none$" app curl -sS -m 60 https://files.test/
prints "^curl: " app curl -sS -m 60 $registry/hello.txt
prints "terminateTLS" why $registry/hello.txt

step clients with the trust bundles
terminate="instanceCA: {}, terminateTLS: [registry, pay, s3, cdn]"
apply "$terminate"
await prints "^hello$" app curl -sS -m 60 $registry/hello.txt
prints "^hello$" app curl -sS -m 60 --http1.1 --tls-max 1.2 $registry/hello.txt
prints "^hello$" app curl -sS -m 60 -x http://127.0.0.1:15001 $registry/hello.txt
prints "^10.0.0.62:443" app curl -sS -m 60 https://a.cdn.test/
prints "hello from npm" app sh -c "npm install --no-audit --no-update-notifier --registry $registry/npm/ hello && node -e 'require(\"hello\")'"
prints "Successfully installed hello-1.0" app python3 -m pip install --disable-pip-version-check --index-url $registry/simple/ --target site hello
prints "hello from git" app sh -c "git clone -q $registry/hello.git && git -C hello log"
prints "hello.*key none$" app java ../Get.java $registry/hello.txt https://files.test/
prints "^you said hello$" app OPENAI_API_KEY=unused OPENAI_BASE_URL=$registry/v1 python3 -c '
import openai
for chunk in openai.chat.completions.create(model="any", messages=[{"role": "user", "content": "hello"}], stream=True):
    print(chunk.choices[0].delta.content, end="")'
await curl -fsS https://s3.test:9000/minio/health/ready
prints "^a b\+c/ü.txt 9000000$" app LANG=C.UTF-8 AWS_ACCESS_KEY_ID=unused AWS_SECRET_ACCESS_KEY=unused AWS_EC2_METADATA_DISABLED=true python3 -c '
import boto3, io
s3 = boto3.client("s3", endpoint_url="https://s3.test:9000", region_name="us-east-1")
s3.create_bucket(Bucket="reports")
s3.upload_fileobj(io.BytesIO(bytes(9_000_000)), "reports", "a b+c/ü.txt")
for odd in "Q3%20report.pdf", "time=10%3A00/part":
    s3.put_object(Bucket="reports", Key=odd, Body=odd.encode())
    assert s3.get_object(Bucket="reports", Key=odd)["Body"].read() == odd.encode()
key = s3.list_objects_v2(Bucket="reports", Prefix="a b+")["Contents"][0]["Key"]
print(key, len(s3.get_object(Bucket="reports", Key=key)["Body"].read()))'

step each request is authorized
prints " 403 " app curl -sSi -m 60 -X DELETE $registry/hello.txt
prints " 403 " app curl -sSi -m 60 $registry/admin
await prints "shop/registry.*/admin" ztctl denied
prints " 403 .*sni-mismatch" app curl -sSi -m 60 -H "Host: registry.test" https://api.pay.test/
prints " 403 .*sni-mismatch" app curl -sSi -m 60 -H "Host: files.test" https://api.pay.test/
prints "^10.0.0.60:443" app curl -sS -m 60 --resolve api.pay.test:443:10.0.0.61 https://api.pay.test/
prints "issuer: CN=root" app curl -sSv -m 60 https://other.test/

step why recognizes the clients that do not trust the CA
# Some clients load their CAs after they connect. On a busy machine, that can outlast the proxy's wait for the first bytes, so
# that the proxy passes the call without terminating TLS. The client therefore keeps calling, as a real application would.
untrusting() { # HOST COMMAND...
    unrestarted "${@:2}" >untrusting.log 2>&1 || true
    prints "not trust the instance CA.*web-trust/bundle.pem" why "https://$1/"
}
trusting() { # HOST COMMAND...
    app "${@:2}" >trusting.log 2>&1 || exit
    prints "no failed connection" why "https://$1/"
}
distrusts() { # HOST COMMAND...
    prints "no failed connection" why "https://$1/"
    await untrusting "$@"
    await trusting "$@"
}
distrusts curl.cdn.test curl -fsS -m 60 https://curl.cdn.test/
distrusts node.cdn.test node -e 'fetch("https://node.cdn.test/")'
distrusts python.cdn.test python3 -c 'import requests; requests.get("https://python.cdn.test/")'
distrusts java.cdn.test java ../Get.java https://java.cdn.test/
distrusts git.cdn.test sh -c 'git ls-remote https://git.cdn.test/ || true'
distrusts go.cdn.test ../get https://go.cdn.test/

step the CA survives a restart
cp web-trust/bundle.pem earlier.pem
kill $agent
wait $agent
ztagent run --data-dir web --address 10.0.0.1 --public-roots "$PWD/ca.pem" --envoy "$ZT_ENVOY" --envoy-concurrency 1 --drain-timeout 0 \
    --intercept 65534 --log-level debug >>web.log 2>&1 &
await prints "^hello$" get --cacert earlier.pem $registry/hello.txt

step a gateway adds the key
start_agent edge/out gateway 10.0.0.2 --egress-address 127.0.0.2
apply "$terminate" "via: edge/out"
await prints "shop/registry/registry.test" sh -c "setpriv --reuid=65534 curl -sS -m 60 --cacert earlier.pem $registry/hello.txt && cat gateway.log"
prints "^hello$" app curl -sS -m 60 $registry/hello.txt

step no value and no key is visible
prints "Permission denied" as_app cat web/instance-ca.pem
[ "$system" = "$(sha256sum /etc/ssl/certs/*.{crt,pem} /etc/ssl/certs/java/cacerts)" ]
mkdir visible
for proxy in web gateway; do
    for page in "config_dump?include_eds" stats clusters certs; do curl -fsS --unix-socket $proxy/envoy-admin.sock "http://admin/$page"; done
done >visible/envoy
for command in "get -o yaml" "credential list -o json" "status -o json" "decisions -o json" "log -o json" "denied -o json"; do
    ztctl $command
done >visible/api 2>&1
ztagent status --data-dir web -o json >visible/agent
ztctl backup visible/backup >backup.log 2>&1
everything=(visible ztd web web-trust gateway home ztd.log web.log gateway.log set.log apply.log)
prints "^$" grep -rlsE "CANARY|Q0FOQVJZ" "${everything[@]}"
prints "^web/instance-ca.pem$" grep -rlsF -e "$(grep -A 2 'BEGIN PRIVATE KEY' web/instance-ca.pem | tail -n 1)" "${everything[@]}"
prints "^$" grep -rls "PRIVATE KEY" visible web-trust ztd.log web.log

step undoing both steps leaves the application its other roots
apply "" "via: edge/out"
prints "^curl: " app curl -sS -m 60 $registry/hello.txt
prints "key none$" app curl -sS -m 60 https://files.test/

step done
