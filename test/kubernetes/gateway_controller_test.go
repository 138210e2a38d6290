//go:build kubernetes

package kubernetes_test

import (
	"fmt"
	"regexp"
	"strings"
	"testing"
)

// TestGatewayAPIValues renders the chart's objects for the Gateway API.
func TestGatewayAPIValues(t *testing.T) {
	// With --reuse-values, a release of an earlier chart has no gatewayAPI.
	expect(t, renderChart+",gatewayAPI=null | grep -oE 'kind: StatefulSet|ztd-gateway|-gateway-api'", "^kind: StatefulSet$")
	expect(t, renderChart+",gatewayAPI.service.type=Other", "schema")
	expect(t, renderChart+",gatewayAPI.enabled=true,gatewayAPI.namespaces={kube-system}", "cannot list kube-system")
	for _, platform := range []string{"", ",platform=openshift"} {
		confined := render(t, ",gatewayAPI.enabled=true,gatewayAPI.namespaces={edge}"+platform)
		confined.equals(t, "edge", "Role/ztd-gateway-controller", "metadata", "namespace")
		if rules := fmt.Sprint(field(confined["ClusterRole/ztd-gateway-controller"], "rules")); regexp.MustCompile("secrets|deployments|patch").MatchString(rules) {
			t.Errorf("with gatewayAPI.namespaces%s, the controller has these cluster-wide rules: %s", platform, rules)
		}
	}
	m := render(t, ",gatewayAPI.enabled=true,gatewayAPI.replicas=0,gatewayAPI.drainSeconds=7,gatewayAPI.service.type=NodePort")
	m.equals(t, "ztmesh.dev/gateway", "GatewayClass/ztmesh", "spec", "controllerName")
	m.lists(t, "--kubernetes-gateway-api=main", "StatefulSet/ztd", "spec", "template", "spec", "containers", 0, "args")
	template := field(m["ConfigMap/ztd-gateway-controller"], "data", "template.yaml").(string)
	for _, want := range []string{"replicas: 0", "seconds: 7", "type: NodePort"} {
		if !strings.Contains(template, want) {
			t.Errorf("the template lacks %q:\n%s", want, template)
		}
	}

	const controller = "Deployment/ztd-gateway-controller"
	pod := func(path ...any) []any { return append([]any{controller, "spec", "template", "spec"}, path...) }
	const own = "{key: system, operator: Exists}"
	for _, values := range []string{
		"servers.tolerations=null", "servers.tolerations[0].key=system,servers.tolerations[0].operator=Exists",
		"gatewayAPI.controller.tolerations[0].key=system,gatewayAPI.controller.tolerations[0].operator=Exists",
	} {
		m = render(t, ",gatewayAPI.enabled=true,"+values)
		m.lists(t, "{key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 20}", pod("tolerations")...)
		if strings.Contains(values, "system") {
			m.equals(t, own, pod("tolerations", 0)...) // Kubernetes uses the first toleration that matches a taint
		}
	}
	m.equals(t, "2", controller, "spec", "replicas")
	m.equals(t, "{maxSurge: 0, maxUnavailable: 100%}", controller, "spec", "strategy", "rollingUpdate")
	m.equals(t, "null", pod("affinity", "podAntiAffinity", "requiredDuringSchedulingIgnoredDuringExecution")...)
	m.equals(t, "{topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app.kubernetes.io/name: ztd-gateway-controller, app.kubernetes.io/part-of: ztmesh}}}",
		pod("affinity", "podAntiAffinity", "preferredDuringSchedulingIgnoredDuringExecution", 0, "podAffinityTerm")...)
	m.lists(t, "--probe-listen=:7403", pod("containers", 0, "args")...)
	m.equals(t, "{path: /readyz, port: 7403}", pod("containers", 0, "readinessProbe", "httpGet")...)
	m.equals(t, "{path: /healthz, port: 7403}", pod("containers", 0, "livenessProbe", "httpGet")...)
}

// TestGatewayController runs the controller without servers. The test accepts the Gateways in their place.
func TestGatewayController(t *testing.T) {
	const crds = "GATEWAY_API_CRDS"
	t.Setenv(crds, run(t, "echo ${"+crds+":-$(go list -m -f '{{.Dir}}' sigs.k8s.io/gateway-api)/config/crd/standard}"))
	if !onNode(t) {
		return
	}
	const install = "helm install ztmesh deploy/helm/ztmesh -n ztmesh --create-namespace --set image.registry=test.local,image.tag=test," +
		"servers.replicas=0,webhook.url=https://127.0.0.1:7443,gatewayAPI.enabled=true,gatewayAPI.metadataPrefixes={corp.example}"
	expect(t, install, "needs the Gateway API's CRDs")
	run(t, "kubectl create -f $"+crds+"; kubectl create namespace edge; kubectl create namespace certs")
	crdsEstablished(t)
	run(t, install)
	runSteps(t, step{"objects", deployedObjects}, step{"changes", changedGateway}, step{"failures", undeployedGateways}, step{"secrets", listenerSecrets},
		step{"frozen replica", frozenController})
}

// frozenController stops one replica, as the loss of its node would. The other must deploy a Gateway before the liveness probe
// restarts the stopped one.
func frozenController(t *testing.T) {
	const pods = "kubectl -n ztmesh get pods -l app.kubernetes.io/name=ztd-gateway-controller -o jsonpath="
	const ready, restarts = pods + "'{.items[*].status.containerStatuses[0].ready}'", pods + "'{.items[0].status.containerStatuses[0].restartCount}'"
	eventually(t, ready, "^true true$")
	before := run(t, restarts)
	run(t, "id=$("+pods+"'{.items[0].status.containerStatuses[0].containerID}'); ctr -n k8s.io tasks kill -s STOP ${id#*://}")
	putGateway(t, "edge", "during", "True", "listeners: ["+plainListener+"]")
	eventually(t, objectsOfGateway("during"), "^5$")
	expect(t, restarts, "^"+before+"$")
	eventually(t, ready, "^false true$")
	eventually(t, ready, "^true true$")
}

const plainListener = "{name: http, protocol: HTTP, port: 80}"

// putGateway applies a Gateway of the class ztmesh, and sets its Accepted condition.
func putGateway(t *testing.T, namespace, name, accepted, spec string) {
	t.Helper()
	generation := run(t, piped("kubectl apply -o jsonpath={.metadata.generation} -f -", fmt.Sprintf(
		"---\n{apiVersion: gateway.networking.k8s.io/v1, kind: Gateway, metadata: {namespace: %s, name: %s}, spec: {gatewayClassName: ztmesh, %s}}", namespace, name, spec)))
	run(t, fmt.Sprintf(`kubectl -n %s patch gateway %s --subresource status --type merge -p 'status: {conditions: [{type: Accepted, status: "%s", `+
		`observedGeneration: %s, reason: Test, message: "", lastTransitionTime: "2026-01-01T00:00:00Z"}]}'`, namespace, name, accepted, generation))
}

func objectsOfGateway(name string) string {
	return "kubectl get serviceaccounts,deployments,services,pdb,networkpolicies -A -o name -l gateway.networking.k8s.io/gateway-name=" + name + " | wc -l"
}

func eventsOfGateway(name string) string {
	return "kubectl get events -A --field-selector involvedObject.kind=Gateway,involvedObject.name=" + name
}

func deployedObjects(t *testing.T) {
	putGateway(t, "edge", "web", "True", "listeners: ["+plainListener+", {name: a, protocol: HTTP, port: 15020}, {name: b, protocol: TCP, port: 22}], infrastructure: "+
		"{labels: {team: a, ztmesh.dev/inject: 'false'}, annotations: {note: a, corp.example/owner: a, other.example/image: a, io.runtime.Devices: a, ztmesh.dev/weight: '2'}}")
	eventually(t, objectsOfGateway("web,team=a"), "^5$")
	expect(t, "kubectl -n edge get deployment web-ztmesh -o jsonpath={.spec.template.metadata}",
		`"annotations":\{"corp.example/owner":"a","note":"a"\}.*/gateway-name":"web","team":"a","ztmesh.dev/inject":"true"`)
	expect(t, "kubectl -n edge get service web-ztmesh -o 'jsonpath={.spec.type} {.spec.ports[*].targetPort} {.metadata.annotations}'", `^LoadBalancer 80 \{.*other.example/image`)
	expect(t, eventsOfGateway("web"), "remove ztmesh.dev/inject, ztmesh.dev/weight")
	run(t, "kubectl -n edge delete service web-ztmesh")
	eventually(t, objectsOfGateway("web"), "^5$")
}

func changedGateway(t *testing.T) {
	const deployment = "kubectl -n edge get deployment web-ztmesh -o 'jsonpath={.spec.replicas} {.metadata.generation}'"
	putGateway(t, "edge", "web", "True", "listeners: ["+plainListener+"]")
	eventually(t, objectsOfGateway("web,team=a"), "^0$")
	expect(t, deployment, "^2 ")
	for _, replicas := range []string{"0", "3"} {
		before := run(t, "kubectl -n edge scale deployment web-ztmesh --replicas "+replicas+" >/dev/null; "+deployment)
		putGateway(t, "edge", "web", "True", "listeners: ["+plainListener+", {name: a, protocol: HTTP, port: 808"+replicas+"}]")
		eventually(t, "kubectl -n edge get service web-ztmesh -o 'jsonpath={.spec.ports[*].port}'", "^80 808"+replicas+"$")
		expect(t, deployment, "^"+replicas+before[1:]+"$")
	}
	expect(t, "kubectl -n edge get networkpolicy web-ztmesh -o 'jsonpath={.spec.ingress[*].ports[*].port}'", "^80 8083 15020$")
	for _, kind := range []string{"ClusterIP", "NodePort"} {
		run(t, "kubectl -n edge annotate --overwrite gateway web ztmesh.dev/service-type="+kind)
		eventually(t, "kubectl -n edge get service web-ztmesh", kind)
	}
	run(t, "kubectl -n edge annotate --overwrite gateway web ztmesh.dev/service-type=ExternalName")
	eventually(t, eventsOfGateway("web"), "set it to LoadBalancer")
}

func undeployedGateways(t *testing.T) {
	const listeners = "listeners: [" + plainListener + "]"
	run(t, "kubectl -n edge create serviceaccount taken-ztmesh")
	putGateway(t, "edge", "web", "False", listeners)
	putGateway(t, "edge", "rejected", "False", listeners)
	putGateway(t, "kube-system", "system", "True", listeners)
	putGateway(t, "edge", "taken", "True", listeners)
	eventually(t, eventsOfGateway("system"), "cannot run in the namespace kube-system")
	eventually(t, eventsOfGateway("taken"), "ServiceAccount edge/taken-ztmesh: the name is taken")
	for name, want := range map[string]string{"web": "^5$", "rejected": "^0$", "system": "^0$", "taken": "^0$"} {
		expect(t, objectsOfGateway(name), want)
	}
	run(t, piped("kubectl apply -f -", "---\n{apiVersion: gateway.networking.k8s.io/v1, kind: GatewayClass, metadata: {name: other}, spec: {controllerName: corp.example/other}}")+
		"kubectl -n edge patch gateway web --type merge -p 'spec: {gatewayClassName: other}'; kubectl -n edge delete serviceaccount taken-ztmesh")
	eventually(t, objectsOfGateway("web"), "^0$")
	eventually(t, objectsOfGateway("taken"), "^5$")
}

func listenerSecrets(t *testing.T) {
	const create = "kubectl create secret generic --from-literal tls.crt=a --from-literal tls.key=a "
	const readable = "kubectl get roles -A --field-selector metadata.name=ztd-gateway-certificates -o 'jsonpath={.items[*].rules[*].resourceNames}'"
	const serversCan = "kubectl auth can-i --as system:serviceaccount:ztmesh:ztd -n edge "
	run(t, create+"-n edge opaque; "+create+"-n certs shared --type kubernetes.io/tls")
	putGateway(t, "edge", "tls", "False", "listeners: [{name: a, protocol: HTTPS, port: 443, tls: {certificateRefs: [{name: opaque}, {name: late}, {name: shared, namespace: certs}]}}]")
	eventually(t, eventsOfGateway("tls"), "no Secret edge/late")
	expect(t, serversCan+"get secret/opaque", "^no$")
	run(t, create+"-n edge late --type kubernetes.io/tls")
	eventually(t, serversCan+"get secret/late", "^yes$")
	expect(t, readable, `^\["late"\]$`)
	run(t, piped("kubectl apply -f -", "---\n{apiVersion: gateway.networking.k8s.io/v1, kind: ReferenceGrant, metadata: {namespace: certs, name: edge}, "+
		"spec: {from: [{group: gateway.networking.k8s.io, kind: Gateway, namespace: edge}], to: [{group: '', kind: Secret}]}}"))
	eventually(t, readable, `^\["shared"\] \["late"\]$`)
	run(t, "kubectl -n certs delete referencegrant edge")
	eventually(t, readable, `^\["late"\]$`)
	run(t, "kubectl -n edge delete gateway tls")
	eventually(t, "kubectl get roles,rolebindings -A --field-selector metadata.name=ztd-gateway-certificates", "No resources")
	expect(t, serversCan+"create deployments", "^no$")
}
