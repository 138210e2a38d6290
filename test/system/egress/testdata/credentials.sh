# An application calls APIs without holding their keys. Every secret in this script contains the word CANARY, except
# for the OpenID provider's built-in client secret.
source "$TESTDATA/network.sh"

apply() { # [FIELDS-OF-THE-PAY-SERVICE [HOST]]
    {
        document Mesh mesh/mesh "trustDomain: mesh.example, decisions: {learn: [shop]}, vaultPaths: [{path: secret/shop/*, namespace: shop, hosts: [files.test]}]"
        document EdgeGateway edge/out "egress: {namespaces: [shop]}"
        document Workload shop/web "intercept: all"
        document Credential shop/pay "hosts: [${2:-api.pay.test}], header: {name: authorization, prefix: 'Bearer '}"
        document Service shop/pay "external: {hosts: [${2:-api.pay.test}], port: 443, credential: pay, ${1-}}"
        document Credential shop/files "hosts: [files.test], header: {name: authorization, prefix: 'Bearer '}, source: {vault: {path: secret/shop/files}}"
        document Service shop/files "external: {hosts: [files.test], port: 443, credential: files}"
        document Credential shop/stolen "hosts: [x.cdn.test], header: {name: authorization}, source: {vault: {path: secret/shop/files}}"
        document Service shop/stolen "external: {hosts: [x.cdn.test], port: 443, credential: stolen}"
        document Credential shop/oauth "hosts: [a.cdn.test], oauth: {tokenURL: 'https://login.test/oauth/token', clientID: sid1, scopes: [openid]}"
        document Service shop/oauth "external: {hosts: [a.cdn.test], port: 443, credential: oauth}"
        document Credential shop/s3 "hosts: [s3.test], aws: {service: s3, region: us-east-1}"
        document Service shop/s3 "external: {hosts: [s3.test], port: 9000, credential: s3}"
        for service in pay files stolen oauth s3; do grant $service; done
    } >shop.yaml
    ztctl apply --timeout 2m -f shop.yaml --yes >apply.log 2>&1
}
key() { echo "key $(printf 'Bearer %s' "$1" | sha256sum | cut -c 1-8)"; }
set_value() { ztctl credential set --timeout 2m "$1" <<<"$2" >>set.log 2>&1; }

step Vault, an OpenID provider and S3
export VAULT_ADDR=http://127.0.0.1:8200 VAULT_TOKEN=root
vault server -dev -dev-root-token-id=root -dev-no-store-token >vault.log 2>&1 &
outside oidc 127.0.0.1:9998 >oidc.log 2>&1 &
mkdir certs
cp server.pem certs/public.crt
cp server.key certs/private.key
MINIO_ROOT_USER=AKIAEXAMPLE MINIO_ROOT_PASSWORD=CANARY-aws-secret MINIO_BROWSER=off MINIO_UPDATE=off \
    outside minio server --quiet --certs-dir certs --address 10.0.0.64:9000 minio >minio.log 2>&1 &
await vault kv put secret/shop/files key=CANARY-vault-1
vault policy write ztmesh - <<<'path "secret/data/shop/*" { capabilities = ["read"] }' >/dev/null
(umask 077 && vault token create -policy=ztmesh -period=1h -field=token >vault.token)
VAULT_TOKEN= ztd --dev --data-dir ztd --vault "$VAULT_ADDR?token-file=$PWD/vault.token" --log-level debug >ztd.log 2>&1 &
await ztctl status
apply
start_agent shop/web web 10.0.0.1 --intercept 65534 --log-level debug

step a header
await prints "503.*shop/pay" get -i http://api.pay.test/
set_value shop/pay CANARY-0
await prints "$(key CANARY-0)" get -H "Authorization: the application's own" http://api.pay.test/
prints "^curl: " get https://api.pay.test/

step rotations under load
: >received
(while [ ! -e stop ]; do get -o /dev/null -w '%{http_code}\n' 'http://api.pay.test/[1-20]'; sleep 0.05; done >statuses 2>&1) &
load=$!
for n in $(seq 100); do
    set_value shop/pay "CANARY-$n"
    prints "$(key "CANARY-$n")" get http://api.pay.test/
done
touch stop
wait $load
prints "^200$" sort -u statuses
prints "^0$" grep -vc '^Bearer CANARY-' received
echo "$(wc -l <statuses) requests succeeded"

step a value from Vault
await prints "$(key CANARY-vault-1)" get http://files.test/
vault kv put secret/shop/files key=CANARY-vault-2 >/dev/null
prints "is stored" ztctl credential refresh shop/files
await prints "$(key CANARY-vault-2)" get http://files.test/
prints " 503 " get -i http://x.cdn.test/
prints "does not authorize the host x.cdn.test" ztctl credential list

step OAuth
set_value shop/oauth verysecret
await prints "key [0-9a-f]{8}$" get http://a.cdn.test/
prints "^Bearer .{20}" tail -n 1 received

step boto3
await curl -fsS https://s3.test:9000/minio/health/ready
set_value shop/s3 $'AWS_ACCESS_KEY_ID=AKIAEXAMPLE\nAWS_SECRET_ACCESS_KEY=CANARY-aws-secret'
await prints ListAllMyBucketsResult get http://s3.test/
prints "^a b\+c/ü.txt 9000000$" as_app env AWS_ACCESS_KEY_ID=unused AWS_SECRET_ACCESS_KEY=unused AWS_EC2_METADATA_DISABLED=true /usr/bin/python3 -c '
import boto3, io
s3 = boto3.client("s3", endpoint_url="http://s3.test", region_name="us-east-1")
s3.create_bucket(Bucket="reports")
s3.upload_fileobj(io.BytesIO(bytes(9_000_000)), "reports", "a b+c/ü.txt")
key = s3.list_objects_v2(Bucket="reports", Prefix="a b+")["Contents"][0]["Key"]
print(key, len(s3.get_object(Bucket="reports", Key=key)["Body"].read()))'

step a value goes nowhere else
prints "$(key CANARY-vault-2)$" get -L http://api.pay.test/redirect
prints "$(key CANARY-vault-2)$" get -H "Host: files.test" http://api.pay.test/
prints "^10.0.0.60:443" get --resolve api.pay.test:80:10.0.0.61 http://api.pay.test/
prints " 403 " get -i -X TRACE http://api.pay.test/

step two gateways
start_agent edge/out gateway1 10.0.0.2 --egress-address 127.0.0.2 --deregister-on-exit
first=$!
start_agent edge/out gateway2 10.0.0.3 --egress-address 127.0.0.3
apply "via: edge/out"
await prints "$(key CANARY-100)" get http://api.pay.test/
holders() { ztctl credential list -o json | jq -r '[.credentials[] | select(.credential == "shop/pay") | .holders[].workload] | join(" ")'; }
await prints "^edge/out edge/out$" holders
kill $first
wait $first
await prints "$(key CANARY-100)" get http://api.pay.test/

step no value is visible
mkdir visible
for proxy in web gateway2; do
    for page in "config_dump?include_eds" stats clusters; do curl -fsS --unix-socket $proxy/envoy-admin.sock "http://admin/$page"; done
done >visible/envoy
for command in "get -o yaml" "credential list -o json" "status -o json" "decisions -o json" "log -o json" "history -o json" "denied -o json"; do
    ztctl $command
done >visible/api 2>&1
ztctl backup visible/backup >backup.log 2>&1
prints "^$" grep -rlsE "CANARY|verysecret|Q0FOQVJZ" visible ztd web gateway1 gateway2 ztd.log web.log gateway1.log gateway2.log set.log apply.log

step edits and deletions withdraw values
apply "" other.test
await prints " 503 " get -i http://other.test/
apply "via: edge/out"
await prints " 200 .* key [0-9a-f]" get -i http://api.pay.test/
ztctl credential unset shop/pay >/dev/null
await prints " 503 " get -i http://api.pay.test/
vault kv delete secret/shop/files >/dev/null
prints "does not exist" ztctl credential refresh shop/files
await prints " 503 " get -i http://files.test/

step done
