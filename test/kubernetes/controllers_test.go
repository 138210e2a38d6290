//go:build kubernetes

package kubernetes_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest"
)

// TestControllers runs a site beside ExternalDNS, cert-manager and Flagger. No request may fail in any step. The
// controllers run on the node with an administrator's permissions, and their logs are next to those of Kubernetes.
func TestControllers(t *testing.T) {
	if !onNode(t) {
		return
	}
	t.Setenv("ZTCTL_CONFIG", "/run/ada.yaml")
	s := &site{test: t, roots: x509.NewCertPool(), urls: []string{"http://" + siteHost}}
	if s.publish(t); t.Failed() {
		return
	}
	runSteps(t,
		step{"certificates", s.certificates},
		step{"rejected edit", s.rejectedEdit},
		step{"releases", s.releases},
		step{"removal", s.removal},
	)
}

const (
	siteHost    = "www.shop.example"
	siteGateway = "kubectl -n edge %s gateways.gateway.networking.k8s.io/public "
	siteRule    = "{backendRefs: [{name: site, port: 80}]}"

	zoneServer         = "127.0.0.1:5353" // serves the records of ExternalDNS
	externalDNSMetrics = "127.0.0.1:7979"
)

// site is the state that the steps of TestControllers share.
type site struct {
	test    *testing.T // the controllers run until it ends
	address string     // of the gateway
	roots   *x509.CertPool
	urls    []string // those that work so far
}

// daemon runs a program from the PATH or from .bin/controllers until the whole test ends.
func (s *site) daemon(t *testing.T, env []string, name string, args ...string) {
	t.Helper()
	path := run(t, "PATH=$PWD/.bin/controllers:$PATH; command -v "+name)
	p, err := zttest.Start(zttest.Command{Name: name, Path: path, Args: args, Env: env, Log: filepath.Join(os.Getenv("NODE_DIR"), "out", "site-"+name+".log")})
	if err != nil {
		t.Fatal("FAILED: ", err)
	}
	s.test.Cleanup(func() {
		if p.Kill(); s.test.Failed() {
			s.test.Logf("log of %s:\n%s", name, zttest.Tail(p.Log(), 5))
		}
	})
}

// file writes a file that lasts until the whole test ends, and returns its path.
func (s *site) file(text string) string {
	path := filepath.Join(s.test.TempDir(), "file")
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		panic(err)
	}
	return path
}

// publicGatewayWith returns the Gateway, with a plain listener and an HTTPS listener for each host.
func publicGatewayWith(hosts ...string) string {
	const open = "allowedRoutes: {namespaces: {from: All}}"
	listeners := "{name: http, protocol: HTTP, port: 80, " + open + "}"
	for _, host := range hosts {
		listeners += fmt.Sprintf(", {name: %s, protocol: HTTPS, port: 443, hostname: %[1]s, tls: {certificateRefs: [{name: %[1]s}]}, %s}", host, open)
	}
	return "---\n{apiVersion: gateway.networking.k8s.io/v1, kind: Gateway, spec: {gatewayClassName: ztmesh, listeners: [" + listeners + "]}," +
		" metadata: {namespace: edge, name: public, annotations: {cert-manager.io/issuer: letsencrypt}}}\n"
}

func siteRoute(rules string) string {
	return gatewayObject("HTTPRoute", "site", "{parentRefs: [{namespace: edge, name: public}], hostnames: ["+siteHost+"], rules: ["+rules+"]}")
}

// publish installs the chart, and publishes the site over plain HTTP. ExternalDNS creates its record.
func (s *site) publish(t *testing.T) {
	provision(t)
	run(t, installGatewayCRDs+`
		kubectl create -f .bin/controllers/crds
		ctr -n k8s.io images import --base-name test.local/acmesolver .bin/controllers/acmesolver.oci.tar
		kubectl create namespace edge
		kubectl create namespace store; kubectl label namespace store ztmesh.dev/inject=true
		helm install ztmesh deploy/helm/ztmesh -n ztmesh --create-namespace --set 'owns={edge,store},gatewayAPI.namespaces={edge}' \
			--set image.registry=test.local,image.tag=test,trustDomain=shop.example,servers.replicas=1,trafficMetrics.enabled=true,`+enableGatewayAPI+`
		`+serversReady+"; kubectl wait gatewayclass/ztmesh --for condition=Accepted --timeout 5m")
	crdsEstablished(t)
	addAdmin(t)
	run(t, piped("kubectl apply -f -", publicGatewayWith()+siteRoute(siteRule))+fmt.Sprintf(siteGateway, "wait")+`--for condition=Programmed --timeout 5m
		kubectl -n store apply -f `+testdata+`/site.yaml
		kubectl -n store wait pod/caller --for condition=Ready --timeout 5m`)
	s.address = run(t, fmt.Sprintf(siteGateway, "get")+"-o 'jsonpath={.status.addresses[0].value}'")

	const etcd = "http://127.0.0.1:2379" // the cluster's
	s.daemon(t, nil, "coredns", "-conf", s.file("shop.example:5353 {\nbind 127.0.0.1\netcd {\nendpoint "+etcd+"\n}\n}\n"))
	s.daemon(t, []string{"ETCD_URLS=" + etcd}, "external-dns", "--kubeconfig="+os.Getenv("KUBECONFIG"), "--source=gateway-httproute", "--provider=coredns",
		"--policy=sync", "--txt-owner-id=shop", "--txt-prefix=owner-", "--interval=1s", "--metrics-address="+externalDNSMetrics)
	settle(t, "store")
	s.await(t, "http://"+siteHost, "200 first")
	eventually(t, outcomes("caller", "GET http://site/release"), "^200 first$")
}

// rejectedEdit adds a rule that ztmesh does not support. ExternalDNS deletes the records of a route that is not accepted.
func (s *site) rejectedEdit(t *testing.T) {
	const unsupported = "{matches: [{path: {value: /admin}}], backendRefs: [{name: site, port: 80}], " +
		"filters: [{type: ExtensionRef, extensionRef: {group: filters.example, kind: Auth, name: admin}}]}"
	stop := s.load(t)
	generation := run(t, piped("kubectl apply -o jsonpath={.metadata.generation} -f -", siteRoute(siteRule+", "+unsupported)))
	eventually(t, "kubectl -n store get httproute site -o 'jsonpath={.status.parents[*].conditions[*].observedGeneration}'", `\b`+generation+`\b`)
	const lastSync = "curl -sS " + externalDNSMetrics + "/metrics | grep ^external_dns_controller_last_sync_timestamp_seconds"
	for range 2 { // the first of them may have begun before the status changed
		eventually(t, lastSync+" | grep -cvxF '"+run(t, lastSync)+"'", "^1$")
	}
	if got, err := zone.LookupHost(t.Context(), siteHost); len(got) != 1 || got[0] != s.address {
		t.Errorf("FAILED: after a rejected edit, %s resolves to %v, %v", siteHost, got, err)
	}
	expect(t, routeCondition("site", "PartiallyInvalid"), "^True UnsupportedValue Fall Back.*ExtensionRef")

	run(t, piped("kubectl apply -f -", siteRoute(siteRule)))
	eventually(t, routeCondition("site", "PartiallyInvalid"), "^$")
	stop("first")
}

// removal shows that ExternalDNS does delete records.
func (s *site) removal(t *testing.T) {
	run(t, "kubectl -n store delete canaries,httproutes --all")
	s.await(t, "http://"+siteHost, "no such host")
}

var zone = &net.Resolver{PreferGo: true, Dial: func(ctx context.Context, network, _ string) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, network, zoneServer)
}}

// client returns a client that resolves the host for each connection, and follows no redirect.
func (s *site) client(keepAlive bool) *http.Client {
	return &http.Client{
		Timeout: 30 * time.Second, CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
		Transport: &http.Transport{
			DialContext: (&net.Dialer{Resolver: zone}).DialContext, DisableKeepAlives: !keepAlive,
			TLSClientConfig: &tls.Config{RootCAs: s.roots}, ForceAttemptHTTP2: true,
		},
	}
}

// visit asks a site for its release. It returns the status and the body, or an error message, and the certificate's serial number.
func visit(c *http.Client, url string) (outcome, serial string) {
	resp, err := c.Get(url + "/release")
	if err != nil {
		return err.Error(), ""
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err != nil {
		return err.Error(), ""
	}
	if resp.TLS != nil {
		serial = resp.TLS.PeerCertificates[0].SerialNumber.String()
	}
	return strings.TrimSpace(fmt.Sprint(resp.StatusCode, " ", string(body))), serial
}

// await waits until the outcome of a visit contains a text, and returns the certificate's serial number.
func (s *site) await(t *testing.T, url, want string) (serial string) {
	t.Helper()
	until(t, url+" gives "+want, func() error {
		var got string
		if got, serial = visit(s.client(false), url); !strings.Contains(got, want) {
			return fmt.Errorf("got %s", got)
		}
		return nil
	})
	return serial
}

// load visits the site's URLs over lasting and new connections, and calls it through the mesh, until stop is called.
// Every response must come from one of the given releases, and both paths must have seen each of them.
func (s *site) load(t *testing.T) (stop func(releases ...string)) {
	var (
		mu       sync.Mutex
		visitors sync.WaitGroup
		public   = map[string]int{}
	)
	ctx, cancel := context.WithCancel(t.Context())
	for _, url := range s.urls {
		for _, c := range []*http.Client{s.client(true), s.client(false)} {
			visitors.Go(func() {
				defer c.CloseIdleConnections()
				for tick := time.Tick(100 * time.Millisecond); ctx.Err() == nil; <-tick {
					outcome, _ := visit(c, url)
					if !strings.HasPrefix(outcome, "200 ") {
						outcome += time.Now().Format(" at 15:04:05 from ") + url
					}
					mu.Lock()
					public[outcome]++
					mu.Unlock()
				}
			})
		}
	}
	t.Cleanup(func() { // a step that fails may not get to call stop
		visitors.Wait()
		t.Logf("through the gateway: %.2000s", fmt.Sprint(public))
	})
	finish := start(t, inPod("caller")+"load 100ms 'GET http://site/release'")
	return func(releases ...string) {
		t.Helper()
		cancel()
		visitors.Wait()
		mesh := map[string]int{}
		for _, line := range regexp.MustCompile(`(?m)^(\d+) (.*)$`).FindAllStringSubmatch(finish(), -1) {
			mesh[line[2]] = must(strconv.Atoi(line[1]))
		}
		for path, got := range map[string]map[string]int{"gateway": public, "mesh": mesh} {
			others := maps.Clone(got)
			for _, release := range releases {
				delete(others, "200 "+release)
			}
			if len(others) > 0 || len(got) != len(releases) {
				t.Errorf("FAILED: want responses through the %s from exactly the releases %v, got %v", path, releases, got)
			}
		}
	}
}
