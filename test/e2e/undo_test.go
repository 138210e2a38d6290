package e2e_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestUndoARemoval removes a workload and then restores it. Calls must be denied while the workload is
// removed, and must succeed afterward without restarting the proxies.
func TestUndoARemoval(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	whole := fmt.Sprintf(shopSpec, m.NewApp())
	was := m.Apply(whole).Revision
	m.Run("shop/orders")
	m.Run("shop/orders")
	web := m.Run("shop/web")
	client := &http.Client{Transport: &http.Transport{}}
	defer client.CloseIdleConnections()
	for _, removed := range []string{"web", "orders"} {
		for _, rollback := range []bool{false, true} {
			waitReachable(t, m, web)
			left := ""
			for _, d := range strings.Split(whole, "---\n")[:2] {
				if !strings.Contains(d, "name: "+removed) {
					left = d
				}
			}
			m.Confirm(left) // the removed workload's proxies cannot settle
			m.Until("calls are denied without "+removed, func() bool {
				a, err := web.Call(client, http.MethodGet, orders, "/")
				return err == nil && a.Status != http.StatusOK
			})
			if !rollback {
				m.Apply(whole)
				continue
			}
			back, err := m.Admin().Rollback(t.Context(), &ztv1.RollbackRequest{Revision: was})
			check(t, err)
			m.WaitApplied(back.Revision)
		}
	}
	waitReachable(t, m, web)
}
