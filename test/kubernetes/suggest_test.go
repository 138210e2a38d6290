//go:build kubernetes

package kubernetes_test

import (
	"regexp"
	"testing"
)

// TestSuggestIdleCallers enforces a learned policy before a CronJob, a webhook and Prometheus have made their calls.
func TestSuggestIdleCallers(t *testing.T) {
	if !onNode(t) {
		return
	}
	t.Setenv("ZTCTL_CONFIG", "/run/ada.yaml")
	provision(t)
	new(cluster).install(t)
	addAdmin(t)
	const manifests = testdata + "/idle.yaml"
	run(t, `kubectl create namespace shop; kubectl label namespace shop ztmesh.dev/inject=true
		env -u ZTCTL_CONFIG ztctl onboard -n shop --for 3d --port orders:5432=server-first -f `+manifests+` | kubectl apply -f -
		kubectl -n shop wait ztmesh --all --for condition=Ready --timeout 5m
		kubectl -n shop apply -f `+manifests)
	settle(t, "shop")

	const (
		ztctl   = "kubectl -n ztmesh exec ztd-0 -- ztctl "
		suggest = ztctl + "suggest -n shop "
		fromWeb = "kubectl -n shop exec deploy/web -c app -- app call "
	)
	enforce := func(flags string, want ...string) {
		t.Helper()
		out := run(t, suggest+flags+` >/run/learned.yaml; cat /run/learned.yaml; kubectl apply -f /run/learned.yaml
			kubectl -n shop wait ztmesh --all --for condition=Enforced --timeout 5m >/dev/null`)
		t.Log(out)
		for _, pattern := range want {
			if !regexp.MustCompile(pattern).MatchString(out) {
				t.Errorf("FAILED: the output of suggest does not match %s", pattern)
			}
		}
	}
	eventually(t, ztctl+"status", `it is idle, but the API server \(ValidatingWebhookConfiguration orders\) may need it`)
	eventually(t, fromWeb+"'GET http://orders:8080/orders/7'", "^200 ")
	eventually(t, suggest, `/orders/\*`)

	enforce("", "CronJob shop/backup .* has not run", "has not called the webhook port shop/orders:https", "has not scraped shop/orders:http-metrics")
	expect(t, suggest, "nothing to suggest")
	expect(t, fromWeb+"'GET http://orders:8080/orders/8' 'GET http://orders:8081/metrics' 'GET http://orders:8081/debug' 'TCP orders:5432'",
		"^200 .*\n200 .*\n403 (?s:.*)\nfailed")
	expect(t, ztctl+"status", "it is idle, but CronJob shop/backup may need it")

	backup := func(name string) {
		run(t, "kubectl -n shop create job "+name+" --from cronjob/backup; kubectl -n shop wait job/"+name+" --for condition=Complete --timeout 5m")
		expect(t, "kubectl -n shop logs job/"+name+" -c app", "^200 orders-.*\n.*orders-")
	}
	backup("first")
	eventually(t, suggest, "to-orders-sql is replaced")
	enforce("", `paths: \[/export\]`, "has not scraped shop/web:http")
	backup("second")

	// The API server rejects the application's self-signed certificate, which proves that the port is open.
	const callWebhook = "kubectl -n shop create quota probe --dry-run=server"
	expect(t, callWebhook, "x509")
	eventually(t, suggest, "reason: called from outside the mesh")
	enforce("--close-idle=prometheus", "no access is kept", "to remove the expired documents")
	expect(t, callWebhook, "x509")
	expect(t, ztctl+"status -o json | grep -cE '(grant|exception)-expires'", "^0$")
}
