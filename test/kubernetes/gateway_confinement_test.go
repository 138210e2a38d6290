//go:build kubernetes

package kubernetes_test

import (
	"fmt"
	"testing"
)

// TestGatewayConfinement sets gatewayAPI.namespaces on a running installation and removes it again. It also checks
// which pods can enroll as a Gateway.
func TestGatewayConfinement(t *testing.T) {
	if !onNode(t) {
		return
	}
	t.Setenv("ZTCTL_CONFIG", "/run/ada.yaml")
	provision(t)
	run(t, installGatewayCRDs+`
		openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=a.example -addext subjectAltName=DNS:a.example -keyout /run/tls.key -out /run/tls.crt
		for namespace in edge certs other; do
			kubectl create namespace $namespace; kubectl -n $namespace create secret tls cert --cert /run/tls.crt --key /run/tls.key
		done
		helm install ztmesh deploy/helm/ztmesh -n ztmesh --create-namespace --wait --set 'owns={edge,other}' `+
		"--set trustDomain=shop.example,image.registry=test.local,image.tag=test,servers.replicas=1,"+enableGatewayAPI)
	addAdmin(t)
	runSteps(t, step{"all namespaces", unconfinedGateways}, step{"listed namespaces", confinedGateways},
		step{"foreign account", foreignGatewayAccount}, step{"undo", unconfinedAgain})
}

// applyGateway returns a script that applies a Gateway with the Secret "cert" of a namespace, and a ReferenceGrant for it.
func applyGateway(namespace, name, secretNamespace string) string {
	return piped("kubectl apply -f -", fmt.Sprintf(`---
{apiVersion: gateway.networking.k8s.io/v1, kind: Gateway, metadata: {namespace: %[1]s, name: %[2]s}, spec: {gatewayClassName: ztmesh,
  listeners: [{name: https, protocol: HTTPS, port: 443, hostname: a.example, tls: {certificateRefs: [{namespace: %[3]s, name: cert}]}}]}}
---
{apiVersion: gateway.networking.k8s.io/v1, kind: ReferenceGrant, metadata: {namespace: %[3]s, name: %[2]s},
  spec: {from: [{group: gateway.networking.k8s.io, kind: Gateway, namespace: %[1]s}], to: [{group: "", kind: Secret}]}}`, namespace, name, secretNamespace))
}

// falseConditions returns a script that prints the false conditions of a Gateway and its listeners.
func falseConditions(namespace, name string) string {
	return "kubectl -n " + namespace + " get gateways.gateway.networking.k8s.io " + name +
		` -o 'jsonpath={range .status..conditions[?(@.status=="False")]}{.type} {.reason} {.message}{"\n"}{end}'`
}

// visitGateway returns a script that prints the status of an HTTPS request to a Gateway.
func visitGateway(namespace, name string) string {
	return "curl -s -m 5 -o /dev/null -w '%{http_code}' --cacert /run/tls.crt https://a.example --resolve a.example:443:$(kubectl -n " +
		namespace + " get service " + name + "-ztmesh -o jsonpath={.spec.clusterIP})"
}

func canI(account, action string) string {
	return "kubectl auth can-i --as system:serviceaccount:ztmesh:" + account + " " + action
}

const servesWithoutRoute = "^404$"

func unconfinedGateways(t *testing.T) {
	run(t, applyGateway("edge", "front", "edge")+applyGateway("other", "outside", "other"))
	eventually(t, visitGateway("edge", "front"), servesWithoutRoute)
	eventually(t, visitGateway("other", "outside"), servesWithoutRoute)
}

func confinedGateways(t *testing.T) {
	const pods = "kubectl -n edge get pods -o name -l gateway.networking.k8s.io/gateway-name=front"
	before := run(t, pods)
	run(t, upgradeChart("--wait --set 'gatewayAPI.namespaces={edge,certs}'"))
	for _, action := range []string{"get secret/cert", "create deployments", "create serviceaccounts", "patch role/ztd-gateway-certificates"} {
		expect(t, canI("ztd-gateway-controller", action+" -n edge"), "^yes$")
		for _, where := range []string{" -n other", " -n ztmesh", " -A"} {
			expect(t, canI("ztd-gateway-controller", action+where), "^no$")
		}
	}
	eventually(t, canI("ztd", "get secret/cert -n other"), "^no$")
	eventually(t, `kubectl -n other get gateways.gateway.networking.k8s.io outside -o 'jsonpath={.status.conditions[?(@.type=="PartiallyInvalid")].message}'`,
		`^Fall Back: .*gatewayAPI.namespaces.*\(certs, edge\)`)
	eventually(t, visitGateway("other", "outside"), "^000$")

	run(t, applyGateway("edge", "back", "other"))
	eventually(t, falseConditions("edge", "back"), "ResolvedRefs RefNotPermitted .*Secret other/cert.*gatewayAPI.namespaces")
	run(t, applyGateway("edge", "back", "certs"))
	eventually(t, visitGateway("edge", "back"), servesWithoutRoute)
	expect(t, visitGateway("edge", "front"), servesWithoutRoute)
	expect(t, pods, "^"+before+"$")

	// A listed namespace that has lost its Role does not keep a restarted controller from serving the others.
	run(t, `kubectl -n edge delete gateways.gateway.networking.k8s.io back; kubectl -n certs delete role ztd-gateway-controller
		kubectl -n ztmesh delete pods -l app.kubernetes.io/name=ztd-gateway-controller; kubectl -n edge delete service front-ztmesh`)
	eventually(t, visitGateway("edge", "front"), servesWithoutRoute)
}

func foreignGatewayAccount(t *testing.T) {
	const refusals = "ztctl log refusals"
	pod := func(name, labels string) string {
		return "kubectl -n edge run " + name + " --image test.local/app:1 -l ztmesh.dev/inject=true" + labels +
			` --overrides '{"spec": {"serviceAccountName": "taken-ztmesh", "terminationGracePeriodSeconds": 1}}'` + "\n"
	}
	run(t, "kubectl -n edge create serviceaccount taken-ztmesh\n"+pod("early", "")+applyGateway("edge", "taken", "edge"))
	eventually(t, eventsOfGateway("taken"), "the name is taken")
	run(t, pod("labeled", ",app.kubernetes.io/managed-by=ztd-gateway-controller"))
	eventually(t, refusals, "service account edge/taken-ztmesh does not belong to Gateway taken")
	eventually(t, "kubectl -n edge logs labeled -c ztmesh", "refused")
	expect(t, "ztctl status", "connected, 2 pods") // front and outside

	run(t, "kubectl -n edge delete pod/labeled serviceaccount/taken-ztmesh")
	eventually(t, visitGateway("edge", "taken"), servesWithoutRoute)
	run(t, pod("late", ""))
	eventually(t, refusals, "pod edge/late does not belong to Gateway taken")
	expect(t, "ztctl status", "connected, 3 pods")

	// A gateway keeps serving if its account loses its owner, but not if the account is another application's.
	run(t, `kubectl -n ztmesh scale deployment/ztd-gateway-controller --replicas 0
		kubectl -n ztmesh wait pods -l app.kubernetes.io/name=ztd-gateway-controller --for delete --timeout 5m
		for name in front taken; do kubectl -n edge patch serviceaccount $name-ztmesh --type merge -p 'metadata: {ownerReferences: null}'; done
		kubectl -n edge label serviceaccount taken-ztmesh app.kubernetes.io/managed-by-
		kubectl -n ztmesh scale deployment/ztd-gateway-controller --replicas 2`)
	eventually(t, "ztctl status", "connected, 2 pods")
	expect(t, "ztctl status", "edge/front .* current ")
}

func unconfinedAgain(t *testing.T) {
	run(t, upgradeChart("--set-json 'gatewayAPI.namespaces=[]'"))
	eventually(t, visitGateway("other", "outside"), servesWithoutRoute)
	eventually(t, falseConditions("other", "outside"), "^$")
	expect(t, "kubectl get roles -A --field-selector metadata.name=ztd-gateway-controller", "No resources")
}
