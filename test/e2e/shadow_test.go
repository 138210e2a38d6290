package e2e_test

import (
	"crypto/tls"
	"fmt"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// caller is an instance whose certificate the test uses.
type caller struct {
	*mesh.Instance
	svid *tls.Certificate
}

func newCaller(m *mesh.Mesh, workload string) *caller {
	in := m.EnrolAgent(workload)
	return &caller{in, in.SVID}
}

// TestShadow checks that every server reports the decisions that a shadow grant or a proposed spec would
// change. Neither may affect actual decisions or modify a listener.
func TestShadow(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{Servers: 2})
	base := fmt.Sprintf(bankSpec, m.NewApp(), m.NewTCPApp()) + grantTo("web", "http", ", methods: [GET]")
	tried := strings.Replace(grantTo("web", "http", ", methods: [POST]"), "{from", "{mode: shadow, from", 1)
	tried = strings.Replace(tried, "name: web-http", "name: web-writes", 1)
	m.Apply(base)
	in := m.Run("bank/ledger")
	web := newCaller(m, "bank/web")
	send := func(method, path string, status int) {
		t.Helper()
		if a := in.Raw(8080, web.svid, mesh.Request(method, ledger, path)); a.Status != status {
			t.Errorf("%s %s: %+v, want %d", method, path, a, status)
		}
	}
	before := listeners(t, in)
	m.Apply(base + tried)
	shadow := func(s *mesh.Server) (resp *ztv1.GetShadowResponse) {
		t.Helper()
		m.Until(fmt.Sprintf("%s to reach the other server", s), func() bool { // on a busy machine, a peer can respond too late
			resp = mesh.Retry(m, "an answer", func() (*ztv1.GetShadowResponse, error) {
				return s.Admin().GetShadow(t.Context(), &ztv1.GetShadowRequest{Namespace: "bank"})
			})
			return len(resp.Unreachable) == 0
		})
		return resp
	}
	reported := func(method, path string, allowed bool, reason, would string) {
		t.Helper()
		for _, s := range m.Servers {
			m.Until(fmt.Sprintf("%s tells of %s %s", s, method, path), func() bool {
				resp := shadow(s)
				if resp.Dropped > 0 {
					t.Fatalf("server %s dropped %d reports, want none", s, resp.Dropped)
				}
				for _, d := range resp.Differences {
					if d.Method == method && d.Path == path {
						if d.Service != "bank/ledger" || d.Port != "http" || d.Caller != "spiffe://shop.example/ns/bank/sa/web" ||
							d.Allowed != allowed || d.WouldAllow == allowed || !strings.Contains(d.Reason, reason) || !strings.Contains(d.WouldReason, would) {
							t.Fatalf("server %s reports the difference %v, want allowed %v because of %s, in shadow because of %s", s, d, allowed, reason, would)
						}
						return true
					}
				}
				return false
			})
		}
	}
	send("POST", "/orders?card=4711", 403)
	send("GET", "/orders", 200)
	reported("POST", "/orders", false, "default-deny", "bank/web-writes")
	for _, s := range m.Servers {
		for _, d := range shadow(s).Differences {
			if d.Method != "POST" {
				t.Errorf("a request with the same decision was reported as a difference: %v", d)
			}
		}
	}

	// A proposal replaces all documents of the namespace and resets the counts.
	propose := &ztv1.ApplyRequest{
		Shadow: true, Message: "less", Files: []*ztv1.File{{
			Name: "f.yaml", Content: []byte(fmt.Sprintf(bankSpec, m.NewApp(), m.NewTCPApp()) + grantTo("web", "http", ", methods: [GET], paths: [/public/**]")),
		}},
	}
	mesh.Retry(m, "a proposal", func() (*ztv1.ApplyResponse, error) { return m.Admin().Apply(t.Context(), propose) })
	m.Until("the earlier reports are gone", func() bool { return len(shadow(m.Servers[0]).Differences) == 0 })
	m.Until("the proposal is evaluated", func() bool {
		send("GET", "/private/a", 200)
		for _, d := range shadow(m.Servers[1]).Differences {
			if d.Path == "/private/a" {
				return true
			}
		}
		return false
	})
	send("GET", "/public/a", 200)
	reported("GET", "/private/a", true, "bank/web-http", "default-deny")
	if p := shadow(m.Servers[1]).Proposals; len(p) != 1 || p[0].Namespace != "bank" || p[0].Message != "less" {
		t.Errorf("got the proposals %v, want one for bank with the message %q", p, "less")
	}
	if after := listeners(t, in); after != before {
		t.Errorf("listeners have changed:\n%s\nbefore:\n%s", after, before)
	}

	mesh.Retry(m, "the end of the proposal", func() (*ztv1.EndShadowResponse, error) {
		return m.Admin().EndShadow(t.Context(), &ztv1.EndShadowRequest{Namespace: "bank"})
	})
	m.Until("nothing is told any more", func() bool {
		resp := shadow(m.Servers[0])
		return len(resp.Differences) == 0 && len(resp.Proposals) == 0
	})
	m.Servers[1].Stop()
}
