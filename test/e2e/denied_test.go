package e2e_test

import (
	"fmt"
	"net/http"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const stock = `---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: store, name: stock}
spec: {serves: [{name: http, port: 8080, protocol: http, target: %q}]}
`

// TestDenied checks that every server lists the denials that proxies have reported to any server. Denials are
// reported by the callee's proxy, or by the caller's proxy if the caller has no grant for the callee.
func TestDenied(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{Servers: 3})
	m.Apply(fmt.Sprintf(shopSpec, m.NewApp()) + fmt.Sprintf(stock, m.NewApp()))
	m.Enrol("shop/orders").UseServers(m.Servers[1]).Start()
	web := m.Enrol("shop/web").UseServers(m.Servers[2]).Start()
	waitReachable(t, m, web)
	began := time.Now()
	client := &http.Client{Transport: &http.Transport{}}
	t.Cleanup(client.CloseIdleConnections)
	for _, call := range [][3]string{
		{http.MethodDelete, orders, "/orders/7?card=4711"}, {http.MethodDelete, orders, "/orders/8"}, {http.MethodGet, "stock.store.mesh", "/"},
	} {
		if a, err := web.Call(client, call[0], call[1], call[2]); err != nil || a.Status != 403 {
			t.Errorf("call %v: got %+v, %v, want 403", call, a, err)
		}
	}
	list := func(s *mesh.Server, req *ztv1.ListDeniedRequest) []*ztv1.Denial {
		t.Helper()
		req.Since = timestamppb.New(began.Add(-time.Second))
		var resp *ztv1.ListDeniedResponse
		m.Until(fmt.Sprintf("%s reaches all other servers", s), func() bool { // on a busy machine, a peer can respond too late
			resp = mesh.Retry(m, "an answer", func() (*ztv1.ListDeniedResponse, error) { return s.Admin().ListDenied(t.Context(), req) })
			return len(resp.Unreachable) == 0
		})
		if resp.Dropped > 0 {
			t.Errorf("server %s dropped %d denials, want none", s, resp.Dropped)
		}
		return resp.Denied
	}
	for _, s := range m.Servers {
		m.Until(fmt.Sprintf("%s tells of all", s), func() bool {
			// The two DELETE requests share one denial, and their reports can arrive separately.
			all := list(s, &ztv1.ListDeniedRequest{})
			return len(all) == 2 && all[0].Count+all[1].Count >= 3
		})
		for _, want := range []struct {
			req                         *ztv1.ListDeniedRequest
			service, method, path, host string
			count                       uint64
		}{
			{&ztv1.ListDeniedRequest{Service: "shop/orders"}, "shop/orders", "DELETE", "/orders/*", "", 2},
			{&ztv1.ListDeniedRequest{Namespace: "store", Caller: "shop/web"}, "store/stock", "GET", "/", "stock.store.mesh", 1},
		} {
			got := list(s, want.req)
			if len(got) != 1 {
				t.Fatalf("server %s, request %v: got the denials %v, want 1", s, want.req, got)
			}
			if d := got[0]; d.Service != want.service || d.Port != "http" || d.Method != want.method || d.Path != want.path || d.Host != want.host ||
				d.Caller != "spiffe://shop.example/ns/shop/sa/web" || d.Reason != "default" || d.Count != want.count {
				t.Errorf("server %s reports the denial %v, want %+v", s, d, want)
			}
		}
	}
	if got := list(m.Servers[0], &ztv1.ListDeniedRequest{Caller: "shop/orders"}); len(got) != 0 {
		t.Errorf("a caller without denied requests: got %v, want none", got)
	}

	// An editor sees denials whose callee or caller is in one of the editor's namespaces.
	for namespace, want := range map[string]int{"store": 1, "shop": 2, "bank": 0} {
		key, csr := m.NewCSR()
		added := mesh.Retry(m, "an editor", func() (*ztv1.AddAdminResponse, error) {
			return m.Admin().AddAdmin(t.Context(), &ztv1.AddAdminRequest{Name: "of-" + namespace, Role: "editor", Namespaces: []string{namespace}, Csr: csr})
		})
		editor := ztv1.NewAdminServiceClient(m.Dial(m.Servers[1].Addresses().Admin, m.NewKeyPair(key, added.Chain)))
		var resp *ztv1.ListDeniedResponse
		m.Until("the editor's server to reach all other servers", func() bool {
			resp = mesh.Retry(m, "an answer", func() (*ztv1.ListDeniedResponse, error) {
				return editor.ListDenied(t.Context(), &ztv1.ListDeniedRequest{Since: timestamppb.New(began)})
			})
			return len(resp.Unreachable) == 0
		})
		if len(resp.Denied) != want {
			t.Errorf("the editor of namespace %s sees the denials %v, want %d", namespace, resp.Denied, want)
		}
	}

	m.Servers[2].Stop()
	var resp *ztv1.ListDeniedResponse
	m.Until("the running servers to reach each other", func() bool {
		resp = mesh.Retry(m, "an answer", func() (*ztv1.ListDeniedResponse, error) {
			return m.Servers[0].Admin().ListDenied(t.Context(), &ztv1.ListDeniedRequest{})
		})
		return !slices.Contains(resp.Unreachable, m.Servers[1].ID())
	})
	if len(resp.Unreachable) != 1 || resp.Unreachable[0] != m.Servers[2].ID() {
		t.Errorf("server %s is stopped, but the unreachable servers are %v", m.Servers[2].ID(), resp.Unreachable)
	}
}
