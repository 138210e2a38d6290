//go:build system

package software_test

import (
	"fmt"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// checkWhy checks that "ztctl why" reports no problem for the URL of an application whose client has just worked.
func (w *world) checkWhy(t *testing.T, a application) {
	t.Helper()
	b, scheme := w.boxes[a.name], "http"
	if a.tcp {
		scheme = "tcp"
	}
	request := &ztv1.WhyRequest{Caller: "shop/user", Request: fmt.Sprintf("%s://%s:%s/", scheme, b.host, b.called)}
	poll.Wait(t, mesh.Patience, "why to find no problem with "+request.Request, func() error {
		resp := mesh.Retry(w.Mesh, "a diagnosis", func() (*ztv1.WhyResponse, error) { return w.Admin().Why(t.Context(), request) })
		for _, c := range resp.Checks {
			if c.Undecided || (c.State == "wrong" || c.State == "partly") && (!a.fails || c.Code != "calls-fail") {
				return fmt.Errorf("it reports %v", c)
			}
		}
		return nil
	})
}
