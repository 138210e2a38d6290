package policy_test

import (
	"slices"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

func TestLearningGrant(t *testing.T) {
	const learning = "}, learn: true, until: 2030-01-01T00:00:00Z"
	const serves = "serves: [{name: http, port: 8080, protocol: http}]"
	_, ix := validSpec(t, oneDocument("Workload", "shop/web", "")+oneDocument("Workload", "shop/orders", serves)+
		oneDocument("Workload", "shop/stock", serves)+oneDocument("Workload", "bank/ledger", serves)+
		oneDocument("Workload", "mail/relay", "serves: [{name: smtp, port: 25, protocol: tcp, serverFirst: true}]")+
		oneDocument("Service", "shop/front", "workloads: [orders]")+
		oneDocument("Grant", "shop/a", "from: {workloads: [web, bank/ledger]}, to: {services: [front]"+learning)+
		oneDocument("Grant", "mail/a", "from: {anyWorkload: true}, to: {services: [relay]"+learning))
	complete := func(ix *policy.Index) (out []string) {
		ix.Workloads(func(w *policy.Workload) bool {
			if ix.Settings(w.Ref).SamplePercent == 100 {
				out = append(out, w.Ref.String())
			}
			return true
		})
		return append(out, ix.Learning()...)
	}
	end, relay, orders := time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC), spec.Ref{Namespace: "mail", Name: "relay"}, spec.Ref{Namespace: "shop", Name: "orders"}

	// Only the targets learn, and a namespace counts only if all of its services do.
	active, changed := ix.WithoutExpired(end.Add(-time.Second))
	if diff := cmp.Diff([]string{"mail/relay", "shop/orders", "mail"}, complete(active)); diff != "" || changed != nil {
		t.Errorf("changed %v; workloads and namespaces in learning mode (-want +got):\n%s", changed, diff)
	}
	if len(active.Rules(relay, "smtp")) != 1 {
		t.Error("the grant does not open the serverFirst port")
	}

	expired, changed := ix.WithoutExpired(end)
	if got := complete(expired); got != nil {
		t.Errorf("%v are in learning mode after the grants have expired", got)
	}
	if expired.Rules(relay, "smtp") != nil || len(expired.Rules(orders, "http")) != 1 {
		t.Error("an expired grant must lose its rules on serverFirst ports, and only there")
	}
	hints := expired.Remedy(policy.Request{CallerID: policy.ID(ix.TrustDomain(), spec.Ref{Namespace: "shop", Name: "web"}), Service: orders, Port: "http", Time: end})
	if want := []string{"grant shop/a expired at 2030-01-01T00:00:00Z; extend or replace the grant"}; !slices.Equal(hints, want) {
		t.Errorf("the hints for a denied connection are %q, want %q", hints, want)
	}
	touched := expired.Touched(active, changed)
	for _, want := range []spec.Ref{relay, orders} {
		if !slices.Contains(touched, want) {
			t.Errorf("the expiration reconfigures %v, but not %s", touched, want)
		}
	}
	if closed := expired.Closed(active, changed, end.Add(-time.Second), end); !slices.ContainsFunc(closed, func(p policy.Pair) bool { return p.Service == relay }) {
		t.Errorf("the expiration terminates only %v", closed)
	}
}
