//go:build kubernetes

package kubernetes_test

import (
	"os"
	"strings"
	"testing"
)

const (
	prometheusAddress = "127.0.0.1:9090"
	canaryPhase       = "kubectl -n store get canary site -o jsonpath={.status.phase}"
)

// siteCanary hands the site's Deployment, Service and route over to Flagger. The route gets the Service as a second
// parent, so that calls through the mesh follow the weights too.
const siteCanary = `
apiVersion: flagger.app/v1beta1
kind: Canary
metadata: {namespace: store, name: site}
spec:
  targetRef: {apiVersion: apps/v1, kind: Deployment, name: site}
  service:
    port: 80
    targetPort: 8080
    hosts: [` + siteHost + `]
    gatewayRefs: [{namespace: edge, name: public}, {group: "", kind: Service, name: site, port: 80}]
  analysis:
    interval: 15s
    threshold: 6
    stepWeights: [20, 50]
    metrics:
    - {name: errors, templateRef: {name: ztmesh-error-rate}, thresholdRange: {max: 0.01}, interval: 1m}
    - {name: latency, templateRef: {name: ztmesh-latency}, thresholdRange: {max: 1.5}, interval: 1m}
`

// releases has Flagger adopt the running site, promote one release, and roll back a slow one. Flagger judges them with
// the shipped templates, by the traffic metrics that Prometheus reads from the server.
func (s *site) releases(t *testing.T) {
	token := run(t, "kubectl -n ztmesh get secret ztd-traffic-metrics -o jsonpath={.data.token} | base64 -d")
	server := run(t, "kubectl -n ztmesh get pod ztd-0 -o jsonpath={.status.podIP}")
	s.daemon(t, nil, "prometheus", "--web.listen-address="+prometheusAddress, "--storage.tsdb.path="+s.test.TempDir(), "--config.file="+s.file(
		"{scrape_configs: [{job_name: traffic, scrape_interval: 5s, authorization: {credentials: '"+token+"'}, static_configs: [{targets: ['"+server+":7406']}]}]}"))
	s.daemon(t, nil, "flagger", "-kubeconfig="+os.Getenv("KUBECONFIG"), "-mesh-provider=gatewayapi:v1", "-metrics-server=http://"+prometheusAddress,
		"-control-loop-interval=2s", "-log-level=info", "-port=18080")
	templates := strings.ReplaceAll(monitoringFile(t, "canary-flagger.yaml"), "prometheus.monitoring:9090", prometheusAddress)

	stop := s.load(t)
	run(t, piped("kubectl -n store apply -f -", templates+"---"+siteCanary))
	eventually(t, canaryPhase, "^Initialized$")
	settle(t, "store")
	stop("first")

	stop = s.load(t)
	release(t, "RELEASE=second", "Succeeded")
	stop("first", "second")

	stop = s.load(t)
	release(t, "RELEASE=slow DELAY=5s", "Failed") // Flagger deletes the pod at once, and the application does not wait for its requests
	expect(t, "kubectl -n store get events --field-selector involvedObject.kind=Canary", `Halt site.store advancement latency \S+ > 1.5`)
	stop("second", "slow")

	stop = s.load(t)
	expect(t, outcomes("caller", "GET http://site/release"), "^200 second$")
	s.await(t, "http://"+siteHost, "200 second")
	stop("second")
}

// release changes the site's environment, and checks Flagger's verdict. It first waits until the metrics have no requests
// of an earlier version, on which the release could pass.
func release(t *testing.T, environment, want string) {
	t.Helper()
	eventually(t, "curl -sS "+prometheusAddress+`/api/v1/query --data-urlencode 'query=rate(zt_traffic_requests_total{subset="site-canary"}[1m]) > 0'`, `"result":\[\]`)
	run(t, "kubectl -n store set env deployment/site "+environment)
	eventually(t, canaryPhase, "^Progressing$")
	eventually(t, canaryPhase, "^(Succeeded|Failed)$")
	expect(t, canaryPhase, "^"+want+"$")
	settle(t, "store")
}
