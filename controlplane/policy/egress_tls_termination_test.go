package policy_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// TestTerminatesTLS checks which entries of terminateTLS take effect, and that each of the others causes a warning.
func TestTerminatesTLS(t *testing.T) {
	_, ix := validSpec(t, oneDocument("Workload", "shop/web", "intercept: all, instanceCA: {}, terminateTLS: [pay, db, idle, typo, other/api]")+
		grantedExternal("shop/pay", "hosts: [pay.example], port: 443")+grantedExternal("shop/mail", "hosts: [mail.example], port: 443")+
		grantedExternal("shop/db", "hosts: [db.example], port: 5432"+passthrough)+externalService("shop/idle", "hosts: [idle.example], port: 443")+
		grantedExternal("other/api", "hosts: [api.example], port: 443"))
	ix, web := ix.WithDefaultRouting(spec.RoutingAddress), spec.Ref{Namespace: "shop", Name: "web"}
	for host, want := range map[string]string{"pay.example": "grant:shop/pay", "mail.example": policy.ReasonNotInspectable, "idle.example": policy.ReasonDefault} {
		if _, d := ix.DecideDial(web, policy.Dial{Host: host, Port: 443, Protocol: policy.TLS}, policy.Request{}); d.Reason != want {
			t.Errorf("a TLS connection to %s: got %v, want the reason %s", host, d, want)
		}
	}
	if _, d := ix.DecideDirectDial(web, policy.Dial{Host: "pay.example", Port: 443, Protocol: policy.TLS}, time.Now()); d.Allowed {
		t.Errorf("a TLS connection that bypasses the proxy: got %v, want a denial", d)
	}
	var got []string
	for _, w := range ix.Lint() {
		if w.Code == spec.WarnNotTerminated {
			got = append(got, strings.TrimPrefix(w.Message, "TLS is not terminated for "))
		}
	}
	want := []string{
		"other/api, because the workload does not list it in acceptExternal", "shop/db, because it is a TCP service",
		"shop/idle, because the workload may not call it", "shop/typo, because there is no such external service",
	}
	if !slices.Equal(got, want) {
		t.Errorf("got the warnings %q, want %q", got, want)
	}
}
