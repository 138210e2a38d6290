package e2e_test

import (
	"context"
	"fmt"
	"net/http"
	"net/netip"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// slowResolver is a fixedResolver that takes longer than a proxy needs to confirm a revision.
type slowResolver struct{ fixedResolver }

func (r slowResolver) LookupNetIP(ctx context.Context, network, host string) ([]netip.Addr, error) {
	time.Sleep(time.Second)
	return r.fixedResolver.LookupNetIP(ctx, network, host)
}

// TestReceiptAwaitsEndpoints checks the first call after a new host, and after an Exception that changes only the host's endpoints.
func TestReceiptAwaitsEndpoints(t *testing.T) {
	t.Parallel()
	address, release, err := mesh.ClaimLoopback()
	check(t, err)
	t.Cleanup(release)
	port, ca := newExternalServer(t, address, "api.partner.example")
	m := mesh.New(t, mesh.Config{Tune: func(c *controlplane.Config) {
		c.Resolution = controlplane.Resolution{Resolver: slowResolver{fixedResolver(address)}}
	}})
	m.Apply("{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: bank, name: web}, spec: {}}")
	web, client := m.Run("bank/web"), &http.Client{Timeout: mesh.Patience, Transport: &http.Transport{DisableKeepAlives: true}}
	base, exception := fmt.Sprintf(externalSpec, port, ca), fmt.Sprintf(`---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: bank, name: partner-is-here}
spec: {finding: reserved-address, subject: partner, peers: [127.0.0.0/8], owner: bank, reason: test, until: %q}
`, time.Now().Add(time.Hour).UTC().Format(time.RFC3339))
	for n, step := range []struct {
		spec string
		want int
	}{{base + exception, 200}, {base, 503}, {base + exception, 200}} {
		revision := m.Confirm(step.spec).Revision
		a, err := web.Call(client, "GET", "api.partner.example", "/")
		if err != nil || a.Status != step.want {
			t.Errorf("step %d: the first call got %+v and the error %v, want %d", n, a, err, step.want)
		}
		watch, err := m.Admin().WatchReceipt(t.Context(), &ztv1.WatchReceiptRequest{Revision: revision})
		check(t, err)
		if receipt, err := watch.Recv(); err != nil || receipt.Counts.Affected != 1 {
			t.Errorf("step %d: got the receipt %v and the error %v, want the caller", n, receipt, err)
		}
	}
}
