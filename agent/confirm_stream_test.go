package agent_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// receipt waits until a server returns a complete receipt for a revision.
func (c cluster) receipt(t *testing.T, s *mesh.Server, revision uint64) *ztv1.WatchReceiptResponse {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), mesh.Patience)
	defer cancel()
	stream, err := s.Admin().WatchReceipt(ctx, &ztv1.WatchReceiptRequest{Revision: revision})
	check(t, err)
	var last *ztv1.WatchReceiptResponse
	for last == nil || !last.Complete {
		r, err := stream.Recv()
		if err != nil {
			t.Fatalf("receipt of revision %d: %v; last %v; proxies %v", revision, err, last, c.Status())
		}
		last = r
	}
	return last
}

// wantEnforced checks that a revision's receipt completes, and that all affected proxies then enforce the revision.
func (c cluster) wantEnforced(t *testing.T, revision uint64) {
	t.Helper()
	if r := c.receipt(t, c.Servers[0], revision); r.Counts.Enforced != r.Counts.Affected {
		t.Errorf("some affected proxies do not enforce revision %d: %v", revision, r)
	}
}

// checkReceipt checks that a receipt has exactly the given states, each in the form "WORKLOAD STATE", and
// that its timestamps are in order.
func checkReceipt(t *testing.T, r *ztv1.WatchReceiptResponse, want ...string) {
	t.Helper()
	var got []string
	for _, p := range r.Proxies {
		got = append(got, p.Workload+" "+p.State)
		at := []time.Time{r.Committed.AsTime(), p.SentAt.AsTime(), p.AckedAt.AsTime()}
		if p.State == "enforced" {
			at = append(at, p.EnforcedAt.AsTime())
		}
		if !slices.IsSortedFunc(at, time.Time.Compare) {
			t.Errorf("%s: the times of commit, send, ACK and enforcement are not in order: %v", p.Workload, at)
		}
		if p.When.AsTime() != at[len(at)-1] {
			t.Errorf("%s is %s since %v, want %v", p.Workload, p.State, p.When.AsTime(), at[len(at)-1])
		}
	}
	slices.Sort(got)
	if !slices.Equal(got, want) {
		t.Errorf("receipt of revision %d: %q, want %q", r.Revision, got, want)
	}
	if c := r.Counts; int(c.Affected) != len(want) || int(c.Enforced) != strings.Count(strings.Join(want, " "), "enforced") || r.Omitted != 0 {
		t.Errorf("counts of revision %d: %v", r.Revision, c)
	}
}

const extraGrant = `---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: more}
spec:
  from: {workloads: [web]}
  to: {services: [orders], methods: [%s]}
`

// TestEnforced checks that a revision counts as enforced once the agent has seen that Envoy uses it. For a
// proxy without an agent, an ACK is enough. Receipts must also complete after the loss of the leader or of
// the server that holds the proxy's stream.
func TestEnforced(t *testing.T) {
	t.Parallel()
	c := cluster{mesh.New(t, mesh.Config{Servers: 3})}
	base := fmt.Sprintf(spec, "1h")
	c.Apply(base)
	withoutAgent := c.Run("shop/orders")
	orders := start(t, withEnvoy(t, c.config(t, "shop/orders")))
	web := start(t, withEnvoy(t, c.config(t, "shop/web")))
	for _, r := range []*running{orders, web} {
		id := r.waitServing(t).Instance
		c.Until("the proxy enforces the current revision", func() bool {
			p := c.Proxy(id)
			return p.Agent && p.EnforcedRevision > 0 && p.EnforcedRevision == p.AckedRevision && len(p.Differs) == 0
		})
	}
	began := time.Now()
	resp := c.Submit(base + fmt.Sprintf(extraGrant, "POST"))
	r := c.receipt(t, c.Servers[1], resp.Revision)
	t.Logf("enforced %v after the apply: %v", time.Since(began), r.Proxies)
	checkReceipt(t, r, "shop/orders acked", "shop/orders enforced")
	for _, p := range r.Proxies {
		if (p.Instance == withoutAgent.ID) != (p.State == "acked") {
			t.Errorf("%s is %s", p.Instance, p.State)
		}
	}
	// The next revision closes a gate. The revision after it adds a TCP port, which creates a listener and
	// also updates the caller.
	resp = c.Submit(strings.ReplaceAll(base, "web-reads-orders", "other") + fmt.Sprintf(extraGrant, "PUT"))
	checkReceipt(t, c.receipt(t, c.Servers[2], resp.Revision), "shop/orders acked", "shop/orders enforced")
	resp = c.Submit(strings.NewReplacer(
		"protocol: http}", "protocol: http}, {name: raw, port: 9000, protocol: tcp}", "services: [orders]", "services: [orders], ports: [http]",
	).Replace(base))
	checkReceipt(t, c.receipt(t, c.Servers[0], resp.Revision), "shop/orders acked", "shop/orders enforced", "shop/web enforced")
	resp = c.Submit(base)
	checkReceipt(t, c.receipt(t, c.Servers[0], resp.Revision), "shop/orders acked", "shop/orders enforced", "shop/web enforced")

	// Stop the leader between an apply and its receipt.
	leader := c.Leader()
	resp = c.Submit(base + fmt.Sprintf(extraGrant, "PATCH"))
	leader.Stop()
	began = time.Now()
	r = c.receipt(t, c.Others(nil)[1], resp.Revision)
	t.Logf("confirmed %v after the leader was stopped", time.Since(began))
	if r.Counts.Affected != 2 || len(r.Unreachable) > 1 {
		t.Errorf("without the leader: %v", r)
	}
	leader.Start()
	c.WaitJoined()
	// Stop the server that holds the proxy's stream.
	holder := c.Proxy(orders.waitServing(t).Instance).Server
	i := slices.IndexFunc(c.Servers, func(s *mesh.Server) bool { return s.ID() == holder })
	c.Servers[i].Stop()
	resp = c.Submit(base + fmt.Sprintf(extraGrant, "DELETE"))
	began = time.Now()
	c.receipt(t, c.Others(nil)[0], resp.Revision)
	t.Logf("confirmed %v after its server was stopped", time.Since(began))
	c.Until("the proxy enforces the revision on another server", func() bool {
		p := c.Proxy(orders.waitServing(t).Instance)
		return p.EnforcedRevision >= resp.Revision && p.Server != holder
	})
	checkReceipt(t, c.receipt(t, c.Others(nil)[1], resp.Revision), "shop/orders acked", "shop/orders enforced")
	c.Servers[i].Start()
}
