# Compares kept-alive https:// calls that get a credential with the same calls over http://.
source "$TESTDATA/network.sh"

cp "$LOAD" .
outside ./load serve 10.0.0.60:9443 >load.log 2>&1 &
ztd --dev --data-dir ztd >ztd.log 2>&1 &
await ztctl status
{
    document Workload shop/web "intercept: all, accessLog: 'off', instanceCA: {}, terminateTLS: [pay]"
    document Credential shop/pay "hosts: [api.pay.test], header: {name: authorization}"
    document Service shop/pay "external: {hosts: [api.pay.test], port: 9443, credential: pay}"
    grant pay "methods: [GET]"
} >shop.yaml
ztctl apply --timeout 2m -f shop.yaml >apply.log 2>&1
start_agent shop/web web 10.0.0.1 --intercept 65534
ztctl credential set --timeout 2m shop/pay <<<key >set.log 2>&1
export SSL_CERT_FILE=$PWD/web-trust/bundle.pem
await get -f --cacert "$SSL_CERT_FILE" https://api.pay.test:9443/

compare() { as_app "$@" ./load compare http://api.pay.test:9443/ https://api.pay.test:9443/; }
echo "intercepted $(compare)"
echo "explicit $(compare env http_proxy=http://127.0.0.1:15001 https_proxy=http://127.0.0.1:15001)"
step done
