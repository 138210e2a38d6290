//go:build kubernetes

package kubernetes_test

import (
	"regexp"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/webca"
)

// publicGateway publishes a path of orders through two pods of the chart's gateway. The pods run under the restricted Pod
// Security Standard, so the step needs the CNI plugin.
func publicGateway(t *testing.T) {
	const host = "shop.corp.example"
	const nodePort = "30043" // Kubernetes assigns random node ports only from 30086 upward
	ca := webca.New(t)
	certificate, key := ca.IssueFiles(host)
	root := t.TempDir() + "/root.pem"
	published := document("EdgeRoute", "store/shop", "{gateways: [edge/public], hosts: ["+host+"], rules: [{to: [{service: orders, port: http}]}]}") +
		document("Grant", "store/visitors", "{from: {gateways: [edge/public], anonymous: true}, to: {services: [orders], ports: [http], methods: [GET], paths: [/client]}}")
	run(t, piped("cat >"+root, ca.PEM())+
		piped("ztctl apply -f -",
			document("Credential", "edge/site", "{hosts: ["+host+"], certificate: {}, source: {kubernetes: {cluster: main, secret: site}}}")+
				document("EdgeGateway", "edge/public", "{listeners: [{host: "+host+", namespaces: [store], certificate: site}], attest: {kubernetes: {cluster: main}}}"))+
		piped("kubectl apply -f -", published)+`
		kubectl label namespace edge pod-security.kubernetes.io/enforce=restricted
		kubectl -n edge create secret tls site --cert `+certificate+` --key `+key+`
		kubectl -n edge annotate secret site ztmesh.dev/hosts=`+host+"\n"+
		upgradeChart(`--set 'credentials.namespaces={store,edge}' --set-json 'gateways=[{"namespace": "edge", "name": "public", "drainSeconds": 1, `+
			`"service": {"type": "NodePort"}, "ports": [{"port": 443, "nodePort": `+nodePort+`}, {"port": 8080, "targetPort": 80}]}]'`)+`
		kubectl -n edge rollout status deployment/public --timeout 5m
		kubectl -n store wait ztedgeroutes/shop --for condition=Enforced --timeout 5m`)
	eventually(t, "ztctl credential refresh edge/site --no-wait", "is stored") // the next poll may be 30 seconds away

	// The requests come from the network of the pod "plain", which has no sidecar. They go to the node port and to each pod.
	_, client := podOf(t, "plain")
	curl := "nsenter -n -t " + pidOf(t, "store", "plain", "app") + " curl -sS -m 10 --cacert " + root + " -w ' %{http_code}' --connect-to ::"
	pods := strings.Fields(run(t, "kubectl -n edge get pods -o 'jsonpath={.items[*].status.podIP}'"))
	if len(pods) != 2 {
		t.Fatalf("the gateway's pods have the addresses %q, want two", pods)
	}
	for _, pod := range pods {
		eventually(t, curl+pod+":443 -H 'X-Real-IP: 192.0.2.9' https://"+host+"/client", "^"+regexp.QuoteMeta(client)+" 200$")
		eventually(t, curl+pod+":443 https://"+host+"/orders/7", " 401$")
	}
	eventually(t, curl+"10.88.0.2:"+nodePort+" https://"+host+"/client", "^"+regexp.QuoteMeta(client)+" 200$")

	// A pod with a sidecar reaches the gateway's Service like any server outside the mesh.
	eventually(t, call("deploy/web", "GET http://public.edge:8080/.well-known/ztmesh/health"), "^200")
	expect(t, "ztctl status | grep -c 'Service edge/public'", "^0$")
	eventually(t, piped("kubectl apply --dry-run=server -f -", document("Grant", "store/approved",
		"{from: {gateways: [edge/public], users: {provider: corp, subjects: [ada]}}, to: {services: [orders]}, approval: {grant: visitors, request: r1}}")),
		"only the servers can create a grant with an approval")

	run(t, piped("kubectl delete -f -", published)+upgradeChart("--set-json 'gateways=[]'")+
		"\nkubectl -n edge wait pod --all --for delete --timeout 5m")
	eventually(t, "ztctl apply --empty edge --yes >/dev/null && echo removed", "removed$")
	eventually(t, "ztctl status", "connected, 5 pods")
}

// TestChartGateways renders the objects of gateways.
func TestChartGateways(t *testing.T) {
	gateway := func(keys string) string {
		return ` --set-json 'gateways=[{"namespace": "edge", "name": "door"` + keys + `}]'`
	}
	podSpec := func(m manifests) manifests {
		return field(m["Deployment/door"], "spec", "template", "spec").(map[string]any)
	}

	t.Run("egress", func(t *testing.T) {
		m := render(t, gateway(""))
		m.equals(t, "null", "Service/door")
		m.equals(t, "null", "NetworkPolicy/door")
		podSpec(m).equals(t, "{preStop: {sleep: {seconds: 10}}}", "containers", 0, "lifecycle")
	})

	t.Run("defaults", func(t *testing.T) {
		m := render(t, gateway(`, "service": {}`))
		m.equals(t, `
type: LoadBalancer
externalTrafficPolicy: Local
selector: {app.kubernetes.io/name: ztmesh-gateway, app.kubernetes.io/instance: door, app.kubernetes.io/part-of: ztmesh}
ports: [{name: https, port: 443, targetPort: 443}, {name: http, port: 80, targetPort: 80}]`, "Service/door", "spec")
		m.equals(t, "[{from: [], ports: [{port: 443}, {port: 80}]}, {ports: [{port: 15443}]}, {ports: [{port: 15020}], from: [{namespaceSelector: {}}]}]",
			"NetworkPolicy/door", "spec", "ingress")
		m.equals(t, "1", "PodDisruptionBudget/door", "spec", "maxUnavailable")
		pod := podSpec(m)
		pod.equals(t, "50", "terminationGracePeriodSeconds")
		pod.equals(t, "{preStop: {sleep: {seconds: 30}}}", "containers", 0, "lifecycle")
		pod.equals(t, `{runAsNonRoot: true, runAsUser: 65534, runAsGroup: 65534, allowPrivilegeEscalation: false, readOnlyRootFilesystem: true,
			capabilities: {drop: [ALL]}, seccompProfile: {type: RuntimeDefault}}`, "containers", 0, "securityContext")
	})

	t.Run("customized", func(t *testing.T) {
		m := render(t, gateway(`, "drainSeconds": 90, "egressPort": 16000, "allowFrom": [{"ipBlock": {"cidr": "192.0.2.0/24"}}],
			"ports": [{"port": 443, "targetPort": 8443, "nodePort": 30443}, {"port": 8443}],
			"service": {"type": "NodePort", "externalTrafficPolicy": "Cluster", "annotations": {"lb": "nlb"}}`))
		m.equals(t, "[{name: tcp-443, port: 443, targetPort: 8443, nodePort: 30443}, {name: tcp-8443, port: 8443, targetPort: 8443}]", "Service/door", "spec", "ports")
		m.equals(t, "Cluster", "Service/door", "spec", "externalTrafficPolicy")
		m.equals(t, "{lb: nlb}", "Service/door", "metadata", "annotations")
		m.lists(t, "{from: [{ipBlock: {cidr: 192.0.2.0/24}}], ports: [{port: 8443}]}", "NetworkPolicy/door", "spec", "ingress")
		m.lists(t, "{ports: [{port: 16000}]}", "NetworkPolicy/door", "spec", "ingress")
		podSpec(m).equals(t, "110", "terminationGracePeriodSeconds")

		m = render(t, ",networkPolicy.enabled=false"+gateway(`, "service": {"type": "ClusterIP"}`))
		m.equals(t, "null", "Service/door", "spec", "externalTrafficPolicy")
		m.equals(t, "null", "NetworkPolicy/door")
	})

	t.Run("network", func(t *testing.T) {
		render(t, "").equals(t, "null", "Namespace/ztmesh-gateway")
		m := render(t, ",networkGateway.enabled=true")
		m.equals(t, "false", "ServiceAccount/ztmesh-gateway", "automountServiceAccountToken")
		m.equals(t, "Cluster", "Service/ztmesh-gateway", "spec", "externalTrafficPolicy")
		m.equals(t, "45", "Deployment/ztmesh-gateway", "spec", "template", "spec", "terminationGracePeriodSeconds")
		m = render(t, ",networkGateway.enabled=true,networkGateway.port=16443,networkGateway.nodePort=30443,networkGateway.service.type=NodePort")
		m.equals(t, "[{name: tunnels, port: 16443, targetPort: 16443, nodePort: 30443}]", "Service/ztmesh-gateway", "spec", "ports")
		m.lists(t, "{from: [], ports: [{port: 16443}]}", "NetworkPolicy/ztmesh-gateway", "spec", "ingress")
	})

	t.Run("invalid", func(t *testing.T) {
		for keys, want := range map[string]string{
			`"ports": [{"port": 443, "targetPort": 15020}]`:                                 "cannot publish the port 15020",
			`"ports": [{"port": 70000}]`:                                                    "65,?535",
			`"ports": [{"port": 443, "nodePort": 30443}], "service": {"type": "ClusterIP"}`: "sets a nodePort",
			`"service": {"type": "NodePort", "loadBalancerClass": "a"}`:                     "need the service.type LoadBalancer",
			`"allowFrom": [{"podSelector": {}}]`:                                            "set service or ports too",
		} {
			expect(t, renderChart+gateway(", "+keys), want)
		}
	})
}
