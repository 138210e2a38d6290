package agent_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/svid/jwtsvid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// withWorkloadAPI enables the Workload API in cfg. It returns the new configuration and the address of the
// socket.
func withWorkloadAPI(t *testing.T, cfg agent.Config) (agent.Config, string) {
	t.Helper()
	cfg.WorkloadAPI = filepath.Join(mesh.ShortDir(t), "run", "workload.sock")
	return cfg, "unix://" + cfg.WorkloadAPI
}

// TestWorkloadAPI calls the Workload API through a SPIFFE library. The application must receive renewed
// certificates and JWTs that others can verify, and must receive neither while its workload is blocked.
func TestWorkloadAPI(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "60s")
	cfg, socket := withWorkloadAPI(t, c.config(t, "shop/web"))
	cfg.Now = halfLifeAhead
	start(t, cfg).waitServing(t)
	ctx, cancel := context.WithTimeout(t.Context(), 2*mesh.Patience)
	defer cancel()

	source := must(workloadapi.NewX509Source(ctx, workloadapi.WithClientOptions(workloadapi.WithAddr(socket))))(t)
	defer source.Close()
	first := must(source.GetX509SVID())(t)
	if first.ID.String() != "spiffe://shop.example/ns/shop/sa/web" {
		t.Errorf("the application is %s", first.ID)
	}
	mesh.Until(t, "the application gets a renewed certificate", func() bool {
		now, err := source.GetX509SVID()
		return err == nil && now.Certificates[0].SerialNumber.Cmp(first.Certificates[0].SerialNumber) != 0
	})

	client := must(workloadapi.New(ctx, workloadapi.WithAddr(socket)))(t)
	defer client.Close()
	cloud := jwtsvid.Params{Audience: "cloud"}
	token := must(client.FetchJWTSVID(ctx, cloud))(t)
	if again := must(client.FetchJWTSVID(ctx, cloud))(t); again.Marshal() != token.Marshal() {
		t.Error("the second call got another token")
	}
	validated := must(client.ValidateJWTSVID(ctx, token.Marshal(), "cloud"))(t)
	if validated.ID != first.ID || time.Until(validated.Expiry) > 5*time.Minute {
		t.Errorf("the token is for %s, until %s", validated.ID, validated.Expiry)
	}
	if _, err := client.ValidateJWTSVID(ctx, token.Marshal(), "other"); status.Code(err) != codes.InvalidArgument {
		t.Errorf("a token for another audience: %v", err)
	}
	bundles := must(client.FetchJWTBundles(ctx))(t)
	if _, err := jwtsvid.ParseAndValidate(token.Marshal(), bundles, []string{"cloud"}); err != nil {
		t.Error(err)
	}

	blocked := fmt.Sprintf(spec, "60s") + `---
apiVersion: ztmesh.dev/v1alpha1
kind: Block
metadata: {namespace: shop, name: stolen}
spec: {workloads: [web], reason: stolen}
`
	fetch := func() codes.Code {
		_, x509 := client.FetchX509SVID(ctx)
		_, jwt := client.FetchJWTSVID(ctx, cloud)
		if status.Code(x509) != status.Code(jwt) {
			return codes.Unknown
		}
		return status.Code(x509)
	}
	c.Apply(blocked)
	mesh.Until(t, "a blocked application gets nothing", func() bool { return fetch() == codes.PermissionDenied })
	c.Apply(fmt.Sprintf(spec, "60s"))
	mesh.Until(t, "the application gets its identity again", func() bool { return fetch() == codes.OK })
}

const proxylessSpec = `apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec:
  serves: [{name: http, port: 8080, protocol: http}]
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec:
  serves: [{name: http, port: 8080, protocol: http, target: "%s"}]
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: web-reads-orders}
spec:
  from: {workloads: [web]}
  to: {services: [orders], methods: [GET]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: orders-reads-web}
spec:
  from: {workloads: [orders]}
  to: {services: [web], methods: [GET], paths: [%s]}
`

// TestProxyless runs the example application from docs/guides/workload-api.md, which has no proxy. The
// application calls a proxy in the mesh and is called by that proxy. Both enforce the grants, and a revision
// counts as applied only after the application enforces it.
func TestProxyless(t *testing.T) {
	t.Parallel()
	bin := t.TempDir()
	check(t, zttest.Build(bin, "./docs/examples/workload-api"))
	example := filepath.Join(bin, "workload-api")
	c := newCluster(t, "1h")
	target := c.NewApp()
	c.Apply(fmt.Sprintf(proxylessSpec, target, "/hello"))
	orders := start(t, withEnvoy(t, c.config(t, "shop/orders")))
	orders.waitServing(t)
	cfg, socket := withWorkloadAPI(t, c.config(t, "shop/web"))
	cfg.Proxyless = true
	start(t, cfg).waitServing(t)

	log := &mesh.Log{}
	app := must(zttest.Start(zttest.Command{
		Name: "the application", Path: example, Stderr: log,
		Args: []string{"-listen", net.JoinHostPort(cfg.Address, "8080"), "-orders", net.JoinHostPort(orders.cfg.Address, "8080")},
		Env:  append(os.Environ(), "SPIFFE_ENDPOINT_SOCKET="+socket),
	}))(t)
	t.Cleanup(func() {
		app.Kill()
		if t.Failed() {
			t.Logf("log of the application:\n%s", log)
		}
	})
	mesh.Until(t, "the instance is connected without an Envoy", func() bool {
		in := c.instances("shop/web")
		return len(in) == 1 && in[0].Connected && in[0].Proxyless
	})

	client := &http.Client{Timeout: 30 * time.Second, Transport: &http.Transport{
		DisableKeepAlives: true, Proxy: http.ProxyURL(must(url.Parse("http://" + net.JoinHostPort(orders.cfg.EgressAddress, "15001")))(t)),
	}}
	call := func(method, path string) (int, string) {
		req := must(http.NewRequestWithContext(t.Context(), method, "http://web.shop.mesh"+path, nil))(t)
		resp, err := client.Do(req)
		if err != nil {
			return 0, err.Error()
		}
		defer resp.Body.Close()
		body, _ := io.ReadAll(resp.Body)
		return resp.StatusCode, string(body)
	}
	mesh.Until(t, "the application answers with what orders says", func() bool {
		code, body := call("GET", "/hello")
		return code == http.StatusOK && strings.Contains(body, "GET /orders")
	})
	for _, denied := range [][2]string{{"POST", "/hello"}, {"GET", "/other"}} {
		if code, body := call(denied[0], denied[1]); code != http.StatusForbidden {
			t.Errorf("%v: %d %s", denied, code, body)
		}
	}
	c.Confirm(fmt.Sprintf(proxylessSpec, target, "/other"))
	if code, body := call("GET", "/hello"); code != http.StatusForbidden {
		t.Errorf("after the grant has changed: %d %s", code, body)
	}
	if code, body := call("GET", "/other"); code != http.StatusOK {
		t.Errorf("what the new grant allows: %d %s", code, body)
	}
}
