package e2e_test

import (
	"fmt"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const movingSpec = `apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec: {serves: [{name: http, port: 8080, protocol: http, target: %[1]q}, {name: idle, port: 8081, protocol: http, target: %[1]q}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: shop, name: moving}
spec: {finding: plaintext, subject: "orders:http", peers: [127.0.0.0/8], owner: shop, reason: callers move, until: 2099-01-01T00:00:00Z}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: shop, name: idle}
spec: {finding: plaintext, subject: "orders:idle", peers: [127.0.0.0/8], owner: shop, reason: callers move, until: 2099-01-01T00:00:00Z}
`

// TestMovingInSteps checks plaintext access while callers migrate into the mesh. Only callers that have not
// migrated may call without TLS, and only while their workload is not blocked. Every server must report these
// calls, regardless of which server the proxy is connected to.
func TestMovingInSteps(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{Servers: 2})
	m.Apply(fmt.Sprintf(movingSpec, m.NewApp()))
	in := m.Enrol("shop/orders").UseServers(m.Servers[1]).Start()
	web := m.EnrolAgent("shop/web")
	call := func(from string) int {
		t.Helper()
		d := net.Dialer{Timeout: mesh.Patience, LocalAddr: &net.TCPAddr{IP: net.ParseIP(from)}}
		c, err := d.DialContext(t.Context(), "tcp", in.At(8080))
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		if err := c.SetDeadline(time.Now().Add(mesh.Patience)); err != nil {
			t.Fatal(err)
		}
		got, err := mesh.Exchange(c, mesh.Request("GET", orders, "/"))
		if err != nil {
			t.Fatal(err)
		}
		return got.Status
	}
	answers := func(what string, status int) {
		t.Helper()
		m.Until(fmt.Sprintf("web gets %d: %s", status, what), func() bool { return call(web.Address) == status })
		if got := call("127.0.0.1"); got != 200 {
			t.Errorf("%s: somebody else gets %d", what, got)
		}
	}
	answers("it has not moved", 200)
	web.Intercept(true)
	answers("it intercepts its calls", 403)
	web.Intercept(false)
	answers("it has moved back", 200)
	mesh.Retry(m, "a Block", func() (*ztv1.BlockResponse, error) {
		return m.Admin().Block(t.Context(), &ztv1.BlockRequest{Namespace: "shop", Name: "web", Block: &ztv1.Block{Workloads: []string{"web"}, Reason: "test"}})
	})
	answers("it is blocked", 403)

	for _, reason := range []string{"intercepts", "block:shop/web"} {
		m.Until("it is reported as denied for the reason "+reason, func() bool {
			resp, err := m.Admin().ListDenied(t.Context(), &ztv1.ListDeniedRequest{Service: "shop/orders"})
			return err == nil && slices.ContainsFunc(resp.Denied, func(d *ztv1.Denial) bool {
				return d.Reason == reason && d.Caller == web.Address && strings.Contains(strings.Join(d.Hints, ""), "lock") // the hint describes the current state, in which web is blocked
			})
		})
	}
	for _, s := range m.Servers {
		var resp *ztv1.ListPlaintextResponse
		list := func() []*ztv1.PlaintextPort {
			resp = mesh.Retry(m, "an answer", func() (*ztv1.ListPlaintextResponse, error) {
				return s.Admin().ListPlaintext(t.Context(), &ztv1.ListPlaintextRequest{Service: "shop/orders", Since: timestamppb.New(time.Now().Add(-time.Hour))})
			})
			return resp.Ports
		}
		m.Until(fmt.Sprintf("%s tells of both callers", s), func() bool {
			got := list()
			return len(resp.Unreachable) == 0 && len(got) == 2 && len(got[0].Callers) == 2 &&
				slices.ContainsFunc(got[0].Callers, func(c *ztv1.PlaintextCaller) bool { return c.Address == web.Address && c.Count >= 2 })
		})
		called, idle := resp.Ports[0], resp.Ports[1]
		if called.Port != "http" || idle.Port != "idle" || len(idle.Callers) != 0 || len(idle.Exceptions) != 1 || idle.Exceptions[0].Name != "shop/idle" {
			t.Errorf("%s reports the ports %v", s, resp.Ports)
		}
		i := slices.IndexFunc(called.Callers, func(c *ztv1.PlaintextCaller) bool { return c.Address == web.Address })
		if i < 0 || !slices.Equal(called.Callers[i].Workloads, []string{"shop/web"}) || called.Callers[i].Exception != "shop/moving" || called.Callers[i].Count < 2 {
			t.Errorf("%s reports the callers %v, want one at %s", s, called.Callers, web.Address)
		}
		if len(resp.Outdated) > 0 || resp.KnownSince.AsTime().After(time.Now()) || resp.KnownSince.AsTime().Before(time.Now().Add(-time.Hour)) {
			t.Errorf("%s: %v", s, resp)
		}
	}
}
