package agent_test

import (
	"cmp"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
)

// TestLoginDuringFlood checks that a person can log in and out after other addresses have exceeded a server's limits.
func TestLoginDuringFlood(t *testing.T) {
	t.Parallel()
	var frozen atomic.Pointer[time.Time] // keeps the budgets from refilling, however slow the machine is
	now := func() time.Time { return *cmp.Or(frozen.Load(), new(time.Now())) }
	w := newPortalWorld(t, edgetest.Config{
		Mesh:     mesh.Config{Tune: func(c *controlplane.Config) { c.Now = now }},
		Provider: demoidp.Config{Now: now}, // the server rejects ID tokens from its future
	})
	w.choose(w.Servers[0])
	server := edgev1.NewLoginServiceClient(w.chosen)
	frozen.Store(new(time.Now()))
	var flood sync.WaitGroup
	for i := range 10 {
		flood.Go(func() {
			for n := range 5000 {
				visit := &edgev1.Visit{Host: "login.corp.example", Address: fmt.Sprintf("2001:db8:0:%d::%x", i, n), Token: "forged"}
				_, _ = server.EndLogin(t.Context(), &edgev1.EndLoginRequest{Visit: visit}) // only the person's result matters
				if resp, _ := server.BeginLogin(t.Context(), &edgev1.BeginLoginRequest{Visit: visit}); resp.GetProblem().GetCode() == logintoken.ProblemBusy {
					return
				}
			}
			t.Errorf("network %d began 5,000 logins at once, want a refusal", i)
		})
	}
	flood.Wait()
	b := w.Network.Browser()
	w.shows(w.Visit(b, "anna", wikiURL+homePath), http.StatusOK, "anna")
	cookie := edgetest.Cookie(b, wikiURL)
	w.shows(must(b.Submit(must(b.Open(wikiURL+logintoken.LogoutPath))(t), nil))(t), http.StatusOK, "Your login has ended")
	if resp := w.Get(wikiURL+"/.ztmesh/whoami", "Cookie", cookie); resp.Status != http.StatusUnauthorized {
		t.Fatalf("after the logout, the cookie got status %d, want 401", resp.Status)
	}
}
