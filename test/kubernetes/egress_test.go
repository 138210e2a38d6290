//go:build kubernetes

package kubernetes_test

import (
	"testing"
	"time"
)

// upgradeChart returns a script that changes values of the installed chart.
func upgradeChart(flags string) string {
	return "helm upgrade ztmesh deploy/helm/ztmesh -n ztmesh --reuse-values " + flags
}

// egress calls an external service from a pod that refuses other destinations, first directly and then through the
// chart's gateway. The pod "plain" plays the external server, under names that the cluster's DNS resolves.
func egress(t *testing.T) {
	const host = "plain.store.svc.cluster.local"
	_, plain := podOf(t, "plain")
	documents := func(via string) string {
		return document("Workload", "store/client", "{intercept: all, otherDestinations: refuse, attest: {kubernetes: {cluster: main}}}") +
			document("Service", "store/secure", "{external: {hosts: ["+host+"], port: 8443, tls: {passthrough: true}}}") +
			document("Service", "store/greeter", "{external: {hosts: ["+host+"], port: 5432, protocol: tcp, serverFirst: true, tls: {passthrough: true}}}") +
			document("Credential", "store/key", "{hosts: ["+host+"], header: {name: x-api-key}, source: {kubernetes: {cluster: main, secret: key}}}") +
			document("Service", "store/api", "{external: {hosts: ["+host+"], port: 8080, tls: {disabled: true}, credential: key"+via+"}}") +
			document("Exception", "store/api", `{finding: plaintext-egress, subject: api, owner: store, reason: test, until: "`+time.Now().Add(time.Hour).UTC().Format(time.RFC3339)+`"}`) +
			document("Grant", "store/client", "{from: {workloads: [client]}, to: {services: [secure, greeter, api]}}")
	}
	run(t, piped("kubectl apply -f -", documents(""))+`
		kubectl -n store wait ztmesh --all --for condition=Enforced --timeout 5m
		kubectl -n store create secret generic key --from-literal key=first
		kubectl -n store annotate secret key ztmesh.dev/hosts=`+host+` ztmesh.dev/custom-tls=true
		kubectl -n store create serviceaccount client
		kubectl -n store run client --image test.local/app:1 --overrides '{"spec": {"serviceAccountName": "client", "containers": [{"name": "app", "image": "test.local/app:1"}]}}'
		kubectl -n store wait pod/client --for condition=Ready --timeout 5m`)
	key := call("client", "GET http://"+host+":8080/key")
	eventually(t, call("client", "GET https://"+host+":8443/", "TCP "+host+":5432"), "^200 plain.*\nhello plain$")
	expect(t, call("client", "GET https://"+plain+":8443/", "GET http://"+plain+":8081/"), "^failed.*\n403 ")
	expect(t, key, "^503 ") // the chart does not let the servers read the Secret yet

	run(t, piped("ztctl apply -f -", document("EdgeGateway", "edge/out", "{egress: {namespaces: [store]}, attest: {kubernetes: {cluster: main}}}"))+
		upgradeChart(`--set 'credentials.namespaces={store}' --set 'gateways[0].name=out,gateways[0].namespace=edge,gateways[0].drainSeconds=1'`))
	refresh := "ztctl credential refresh store/key --no-wait" // the next poll may be 30 seconds away
	eventually(t, refresh, "is stored")
	eventually(t, key, "^200 first$")

	run(t, "kubectl -n edge rollout status deployment/out --timeout 5m\n"+piped("kubectl apply -f -", documents(", via: edge/out"))+
		`kubectl -n store patch secret key -p '{"stringData": {"key": "second"}}'`)
	eventually(t, refresh, "is stored")
	eventually(t, `ztctl credential list -o json | jq -r '[.credentials[].holders[].workload] | join(" ")'`, "^edge/out edge/out$")
	eventually(t, key, "^200 second$")
	run(t, "kubectl -n store annotate secret key ztmesh.dev/hosts-")
	eventually(t, refresh, "find no Secret")
	eventually(t, key, "^503 ")

	run(t, "kubectl -n store delete pod/client --wait=false\n"+piped("kubectl delete -f -", documents(""))+upgradeChart("--set-json 'gateways=[]'")+
		"\nkubectl -n edge wait pod --all --for delete --timeout 5m\nztctl apply --empty edge --yes")
	settle(t, "store")
}
