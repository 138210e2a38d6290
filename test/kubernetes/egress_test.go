//go:build kubernetes

package kubernetes_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/webca"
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
	terminatesTLS(t)
	run(t, "kubectl -n store annotate secret key ztmesh.dev/hosts-")
	eventually(t, refresh, "find no Secret")
	eventually(t, key, "^503 ")

	run(t, "kubectl -n store delete pod/client --wait=false\n"+piped("kubectl delete -f -", documents(""))+upgradeChart("--set-json 'gateways=[]'")+
		"\nkubectl -n edge wait pod --all --for delete --timeout 5m\nztctl apply --empty edge --yes")
	settle(t, "store")
}

// terminatesTLS calls an https:// URL with the node's curl and Python, from a pod that has neither the key nor any
// setting for the CA. The gateway edge/out adds the key.
func terminatesTLS(t *testing.T) {
	const host = "api.store.svc.cluster.local"
	ca := webca.New(t)
	certificate, key := ca.IssuePEM(host)
	documents := document("Workload", "store/tools", "{intercept: all, instanceCA: {}, terminateTLS: [https], attest: {kubernetes: {cluster: main}}}") +
		document("Credential", "store/https", "{hosts: ["+host+"], header: {name: x-api-key}, source: {kubernetes: {cluster: main, secret: https}}}") +
		document("Service", "store/https", fmt.Sprintf("{external: {hosts: [%s], port: 8443, tls: {ca: %q}, credential: https, via: edge/out}}", host, ca.PEM())) +
		document("Grant", "store/tools", "{from: {workloads: [tools]}, to: {services: [https], methods: [GET], paths: [/key]}}") + fmt.Sprintf(`---
{apiVersion: v1, kind: List, items: [
  {apiVersion: v1, kind: Secret, metadata: {name: https, annotations: {ztmesh.dev/hosts: %s, ztmesh.dev/custom-tls: "true"}}, stringData: {key: third}},
  {apiVersion: v1, kind: ConfigMap, metadata: {name: tools}, data: {AWS_CA_BUNDLE: /from-configmap}},
  {apiVersion: v1, kind: ServiceAccount, metadata: {name: tools}},
  {apiVersion: v1, kind: Service, metadata: {name: api}, spec: {clusterIP: None, selector: {app: api}}},
  {apiVersion: v1, kind: Pod, metadata: {name: api, labels: {app: api, ztmesh.dev/inject: "false"}}, spec: {serviceAccountName: tools,
    containers: [{name: app, image: "test.local/app:1", args: [app, serve], env: [{name: CERTIFICATE, value: %q}]}]}}]}`, host, certificate+key)
	const pod = `{apiVersion: v1, kind: Pod, metadata: {name: tools}, spec: {serviceAccountName: tools, terminationGracePeriodSeconds: 1,
  volumes: [{name: usr, hostPath: {path: /usr}}, {name: lib, hostPath: {path: /lib}}, {name: lib64, hostPath: {path: /lib64}}],
  containers: [{name: app, image: "test.local/app:1", command: [/usr/bin/sleep, infinity],
    env: [{name: GIT_SSL_CAINFO, value: /own}], envFrom: [{configMapRef: {name: tools}}],
    volumeMounts: [{name: usr, mountPath: /usr, readOnly: true}, {name: lib, mountPath: /lib, readOnly: true}, {name: lib64, mountPath: /lib64, readOnly: true}]}]}}`
	run(t, piped("kubectl -n store apply -f -", documents)+"kubectl -n store wait ztmesh --all --for condition=Enforced --timeout 5m\n"+
		piped("kubectl -n store apply -f -", pod)+"kubectl -n store wait pod/tools pod/api --for condition=Ready --timeout 5m")

	const inTools, url = "kubectl -n store exec tools -c app -- /usr/bin/", "https://" + host + ":8443/"
	eventually(t, inTools+"curl -sS -m 20 "+url+"key", "^third$")
	expect(t, inTools+`python3 -c 'import requests; print([requests.get("`+url+`" + path).status_code for path in ("key", "other")])'`, `^\[200, 403\]$`)
	expect(t, inTools+"printenv GIT_SSL_CAINFO AWS_CA_BUNDLE", "^/own\n/from-configmap$")
	expect(t, inTools+`bash -c '/usr/bin/ls /var/run/ztmesh-trust /var/lib/ztagent; : >$SSL_CERT_FILE'`, "(?s)No such file.*Read-only file system")
	passesOthers(t, inTools)
	run(t, "kubectl -n store delete pod/tools --wait=false\n"+piped("kubectl -n store delete --wait=false -f -", documents))
}

// passesOthers checks the calls of a pod that passes other destinations. The parameter starts a command in that pod.
func passesOthers(t *testing.T, inPod string) {
	_, plain := podOf(t, "plain")
	run(t, inPod+"bash -c '/usr/bin/sleep 600 </dev/udp/"+plain+"/8125 &>/dev/null &'")
	eventually(t, inPod+"curl -sS -m 20 http://"+plain+":8081/ http://"+plain+":9/ 2>&1", `(?s)^plain.*curl: \(7\)`) // the connect fails
	expect(t, inPod+"curl -sS -m 20 http://"+plain+":8081/", "^plain")
	eventually(t, "ztctl denied -n store", plain+":8125")
}
