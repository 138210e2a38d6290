//go:build kubernetes

package kubernetes_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// TestManagedValues renders the chart's values for managed clusters.
func TestManagedValues(t *testing.T) {
	podOf := func(m manifests, name string) manifests {
		return field(m[name], "spec", "template", "spec").(map[string]any)
	}
	t.Run("webhook", func(t *testing.T) {
		// With --reuse-values, a release of an earlier chart has no value for the port.
		for values, port := range map[string]int{"": 10250, ",webhook.port=null": 10250, ",webhook.port=9443": 9443} {
			m := render(t, values)
			podOf(m, "StatefulSet/ztd").lists(t, fmt.Sprintf("--webhook-listen=:%d", port), "containers", 0, "args")
			podOf(m, "StatefulSet/ztd").lists(t, fmt.Sprintf("{name: webhook, containerPort: %d}", port), "containers", 0, "ports")
			m.lists(t, "{name: webhook, port: 7443, targetPort: webhook}", "Service/ztd", "spec", "ports")
			m.equals(t, "7443", "MutatingWebhookConfiguration/ztmesh", "webhooks", 0, "clientConfig", "service", "port")
		}
		expect(t, renderChart+",webhook.port=7405", "reserve the ports")
		expect(t, renderChart+",webhook.external=true,webhook.url=https://ztd.corp.example", "needs servers.expose")
		m := render(t, ",webhook.external=true,servers.expose=LoadBalancer,webhook.url=https://ztd.corp.example:7443")
		m.equals(t, "{url: 'https://ztd.corp.example:7443/inject/main'}", "MutatingWebhookConfiguration/ztmesh", "webhooks", 0, "clientConfig")
		m.lists(t, "{name: webhook, port: 7443, targetPort: webhook}", "Service/ztd-external", "spec", "ports")
		podOf(m, "StatefulSet/ztd").lists(t, "--webhook-host=ztd.corp.example", "containers", 0, "args")
	})

	t.Run("vault", func(t *testing.T) {
		const url, flag = ",credentials.vault.url=https://vault.example", "--vault=https://vault.example"
		// With --reuse-values, a release of an earlier chart has no values for the login.
		pod := podOf(render(t, url+",credentials.vault.secret=vault,credentials.vault.kubernetes=null"), "StatefulSet/ztd")
		pod.lists(t, flag, "containers", 0, "args")
		pod.lists(t, "{name: VAULT_TOKEN, valueFrom: {secretKeyRef: {name: vault, key: token}}}", "containers", 0, "env")
		expect(t, renderChart+url, "or set credentials.vault.kubernetes.role")

		login := url + ",credentials.vault.kubernetes.role=ztmesh"
		pod = podOf(render(t, login), "StatefulSet/ztd")
		pod.lists(t, flag+"?auth=kubernetes&auth-role=ztmesh&auth-path=kubernetes&jwt-file=/etc/ztmesh/vault-login/token", "containers", 0, "args")
		pod.lists(t, "{name: vault-login, mountPath: /etc/ztmesh/vault-login, readOnly: true}", "containers", 0, "volumeMounts")
		pod.lists(t, "{name: vault-login, projected: {sources: [{serviceAccountToken: {path: token, audience: vault, expirationSeconds: 600}}]}}", "volumes")
		expect(t, renderChart+login+" | grep -c VAULT_TOKEN", "^0$")
		expect(t, renderChart+login+",credentials.vault.privateCA=true", "Vault's CA certificate")
		pod = podOf(render(t, login+",credentials.vault.privateCA=true,credentials.vault.secret=vault,credentials.vault.kubernetes.path=k8s/east"), "StatefulSet/ztd")
		pod.lists(t, flag+"?ca-file=/etc/ztmesh/vault/ca.crt&auth=kubernetes&auth-role=ztmesh&auth-path=k8s%2Feast&jwt-file=/etc/ztmesh/vault-login/token",
			"containers", 0, "args")
		pod.lists(t, "{name: VAULT_TOKEN, valueFrom: {secretKeyRef: {name: vault, key: token, optional: true}}}", "containers", 0, "env")
	})

	t.Run("owns", func(t *testing.T) {
		for _, values := range []string{",'owns=team-*'", ",'owns={shop,team-*}'"} {
			podOf(render(t, values), "StatefulSet/ztd").lists(t, "--kubernetes-owns=main=team-*", "containers", 0, "args")
		}
	})

	t.Run("platforms", func(t *testing.T) {
		for values, want := range map[string][2]string{
			"":                                     {"/opt/cni/bin", "/etc/cni/net.d"},
			" --kube-version v1.33.5-gke.1200":     {"/home/kubernetes/bin", "/etc/cni/net.d"},
			" -a security.openshift.io/v1":         {"/var/lib/cni/bin", "/etc/kubernetes/cni/net.d"},
			",platform=k3s":                        {"/var/lib/rancher/k3s/data/cni", "/var/lib/rancher/k3s/agent/etc/cni/net.d"},
			",platform=openshift,cni.binDir=/mine": {"/mine", "/etc/kubernetes/cni/net.d"},
		} {
			m := render(t, ",cni.enabled=true"+values)
			for i, dir := range want {
				podOf(m, "DaemonSet/ztmesh-cni").equals(t, dir, "volumes", i, "hostPath", "path")
			}
			m.equals(t, "[system-node-critical]", "ResourceQuota/ztmesh-cni", "spec", "scopeSelector", "matchExpressions", 0, "values")
			if got := m["Role/ztd-scc"] != nil && m["Role/ztmesh-cni-scc"] != nil; got != strings.Contains(values, "openshift") {
				t.Errorf("%q: the chart permits security context constraints: %t", values, got)
			}
		}
	})

	t.Run("examples", func(t *testing.T) {
		page, err := os.ReadFile(repository + "/docs/operations/helm.md")
		if err != nil {
			t.Fatal(err)
		}
		values := ",trafficMetrics.enabled=true"
		for i, block := range strings.Split(string(page), "```text\nservers:\n")[1:] {
			example, _, _ := strings.Cut(block, "```")
			file := filepath.Join(t.TempDir(), fmt.Sprint(i, ".yaml"))
			os.WriteFile(file, []byte("servers:\n"+example), 0o600)
			values += " --values " + file
		}
		m := render(t, values)
		m.equals(t, "{networking.gke.io/load-balancer-type: Internal}", "Service/ztd-external", "metadata", "annotations")
		m.equals(t, "[10.0.0.0/8]", "Service/ztd-external", "spec", "loadBalancerSourceRanges")
		pod := podOf(m, "StatefulSet/ztd")
		pod.lists(t, "--upstream-ca=vault:https://vault.example:8200/v1/pki?ca-file=/etc/ztmesh/vault-ca/ca.crt", "containers", 0, "args")
		pod.lists(t, "{name: vault-ca, configMap: {name: vault-ca}}", "volumes")
		for _, containers := range []string{"initContainers", "containers"} {
			pod.lists(t, "{name: VAULT_TOKEN, valueFrom: {secretKeyRef: {name: vault-token, key: token}}}", containers, 0, "env")
			pod.lists(t, "{name: vault-ca, mountPath: /etc/ztmesh/vault-ca, readOnly: true}", containers, 0, "volumeMounts")
		}
	})
}

// blockProbe closes the path of the servers' probes. The servers need most of a minute to report the problem, so other
// steps run before unreachableWebhook.
func blockProbe(t *testing.T) {
	expect(t, "ztctl status | grep -c webhook", "^0$")
	run(t, `kubectl patch validatingwebhookconfigurations/ztmesh -p '{"webhooks": [{"name": "probe.ztmesh.dev", "clientConfig": {"url": "https://127.0.0.1:1"}}]}'`)
}

// unreachableWebhook deletes the injection webhook, so it must be the last step.
func unreachableWebhook(t *testing.T) {
	eventually(t, "ztctl status", "the API server cannot call the webhook.*connection refused; allow connections")
	run(t, `kubectl patch validatingwebhookconfigurations/ztmesh -p '{"webhooks": [{"name": "probe.ztmesh.dev", "clientConfig": {"url": "https://127.0.0.1:7443/validate/east"}}]}'`)
	eventually(t, "ztctl status | grep -c webhook", "^0$")
	expect(t, "kubectl get events -n default -l ztmesh.dev/webhook-probe", "No resources")
	run(t, "kubectl delete mutatingwebhookconfigurations/ztmesh")
	eventually(t, "ztctl status", "the API server never calls the webhook")
}

// limitedNamespace lets the API server check sidecars against a strict LimitRange and a quota.
func limitedNamespace(t *testing.T) {
	run(t, "kubectl create namespace limited; kubectl label namespace limited ztmesh.dev/inject=true\n"+piped("kubectl -n limited apply -f -", `
{apiVersion: v1, kind: ResourceQuota, metadata: {name: quota}, spec: {hard: {limits.cpu: 750m, limits.memory: 512Mi}}}
---
{apiVersion: v1, kind: LimitRange, metadata: {name: range}, spec: {limits: [
  {type: Container, min: {cpu: 50m}, max: {cpu: 1, memory: 256Mi}, maxLimitRequestRatio: {cpu: 3, memory: 3}}]}}`))
	for requests, want := range map[string]string{`"cpu": "500m"`: "Guaranteed 250m 250m 256Mi", `"cpu": "250m"`: "Burstable 84m 250m 256Mi"} {
		eventually(t, `kubectl -n limited run trial --image app --dry-run=server --overrides '{"spec": {"containers": [{"name": "app", "image": "app",
			"resources": {"requests": {`+requests+`}, "limits": {"cpu": "500m", "memory": "256Mi"}}}]}}' \
			-o 'jsonpath={.status.qosClass} {.spec.initContainers[1].resources.requests.cpu} {.spec.initContainers[1].resources.limits.cpu} {.spec.initContainers[1].resources.limits.memory}'`,
			"(?m)^"+want+"$")
	}
}

// foreignNetwork gives the node a network like those of Kubespray and Multus. The directories belong to another
// user, and the configuration is a file with a single plugin.
func foreignNetwork(t *testing.T) {
	run(t, `cd /run/kube/cni
		sed -e '1s/"plugins": \[//' -e '2s/{//' -e '$s/]}$//' pods.conflist >next
		mv next pods.conf; rm pods.conflist; chown 990 . /var/lib/cni/bin`)
}
