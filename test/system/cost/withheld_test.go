//go:build system

package cost_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/fleet"
)

// TestWithheldDocuments checks a server that starts with stored documents that are far too large to build.
func TestWithheldDocuments(t *testing.T) {
	if !enterNamespace(t) {
		return
	}
	w := newWorld(t)
	app, err := zttest.NewHTTPApp("web", w.Block.At(30)+":8000")
	w.Check(err)
	t.Cleanup(app.Close)
	mesh := document("Mesh", "mesh/mesh", object{"trustDomain": trustDomain})
	raised := document("Mesh", "mesh/mesh", object{"trustDomain": trustDomain, "quotas": []object{{"namespaces": list("shop", "edge"), "memoryMiB": 1 << 20}}})
	grant := func(paths ...string) string {
		return document("Grant", "shop/teller", object{"from": fromBank, "to": object{"services": list("web"), "paths": paths}})
	}
	route := func(name string, rule object) string {
		return document("EdgeRoute", "shop/"+name, object{"gateways": list("edge/public"), "hosts": list(name + ".corp.example"), "schemes": list("http"), "rules": []object{rule}})
	}
	s := &specs{}
	small := document("Workload", "shop/web", object{"serves": []object{{"name": "p0", "port": 8000, "protocol": "http", "target": app.Address(), "encodedSlashes": "allow"}}}) +
		route("small", object{"redirect": object{"host": "small.example"}}) + grant("/read", "/pay")
	large := document("Grant", "shop/large", object{"from": object{"workloads": s.callers(1024)}, "to": object{"services": list("web"), "paths": numbered("/p%d/*/x/**", 256)}}) +
		route("large", object{
			"query": s.matches("%d"+s.text(250), 16, 1), "retry": object{"attempts": 2},
			"to": each(16, func(i int) object { return object{"service": "web", "subset": fmt.Sprint("v", i)} }),
		})
	small += s.others.String()
	others := document("EdgeGateway", "edge/public", gateway()) + document("Workload", "bank/teller", object{}) + redirect("one.example")

	apply := func(what, yaml string, wantCode int, wantText string, flags ...string) {
		t.Helper()
		if out, code := w.ztctl(yaml, append(list("apply", "--yes", "-f", "-"), flags...)...); code != wantCode || !strings.Contains(out, wantText) {
			t.Fatalf("%s: got exit code %d, want %d and %q:\n%s", what, code, wantCode, wantText, out)
		}
	}
	apply("the first apply", mesh+others+small, 0, "")
	apply("exceeding the quota", small+large, 1, "memoryMiB quota")
	apply("raising the quota", raised+small+large, 0, "")
	apply("lowering the quota", mesh, 0, "would withhold")
	w.Servers[0].Stop(patience)
	w.Check(w.Servers[0].Start(w.Site))
	w.Check(w.Servers[0].Ready(w.Context()))
	w.startProxies()

	transport := &http.Transport{DisableKeepAlives: true}
	call := func(path string) error {
		return fleet.Get(w.Context(), &http.Client{Transport: transport}, w.egress("bank/teller"), "web.shop.mesh", path)
	}
	visit := func(host string, want int) {
		t.Helper()
		req, err := http.NewRequestWithContext(w.Context(), http.MethodGet, fmt.Sprintf("http://%s:%d/", w.address("edge/public"), gatewayPort), nil)
		w.Check(err)
		req.Host = host + ".corp.example"
		resp, err := transport.RoundTrip(req)
		w.Check(err)
		if w.Check(resp.Body.Close()); resp.StatusCode != want {
			t.Fatalf("a request for %s: got status %d, want %d", req.Host, resp.StatusCode, want)
		}
	}
	w.Check(call("/pay"))
	visit("wiki", 302)
	visit("small", 302)
	visit("large", 503)
	if out, _ := w.ztctl("", "status"); !strings.Contains(out, "the proxies of edge/public, shop/web lack EdgeRoute shop/large, Grant shop/large") {
		t.Fatalf("the status does not name the workloads and the documents:\n%s", out)
	}

	apply("applying the stored documents again", small+large, 0, "")
	apply("another namespace's change at the gateway", redirect("two.example"), 0, "enforced")
	apply("narrowing access", grant("/read", "/list", "/search"), 4, "withheld Grant shop/large", "--merge")
	w.Check(fleet.WantDenied(call("/pay")))
	if out, code := w.ztctl("", "block", "bank/teller", "--in", "shop", "--service", "shop/web", "--reason", "a test"); code != 0 {
		t.Fatalf("ztctl block: got exit code %d, want 0:\n%s", code, out)
	}
	if err := call("/read"); err == nil {
		t.Fatal("the blocked caller can still call the workload")
	}

	apply("removing the documents", small, 0, "enforced")
	visit("large", 404)
	if out, _ := w.ztctl("", "status"); strings.Contains(out, "shop/large") {
		t.Fatalf("the status still names the removed documents:\n%s", out)
	}
	w.checkMemory()
}
