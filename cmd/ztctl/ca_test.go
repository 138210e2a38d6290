package main

import (
	"bytes"
	"context"
	"encoding/json"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/fakeadmin"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestRootNearEnd checks that the commands warn about a root that expires soon. It then rotates the root by
// hand while an automatic rotation is waiting. The admin's certificate is as short-lived as a login, but it
// must still be renewed.
func TestRootNearEnd(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{RootLeft: 20 * time.Hour, Tune: func(cfg *controlplane.Config) { cfg.PublicListen = cfg.AdminListen }})
	config := "--config=" + m.Contexts(m.Servers...)
	m.Until("a root to be prepared", func() bool {
		return strings.Contains(runZtctl(t, app.ExitOK, "ca", "status", config), "has prepared root")
	})
	for _, args := range [][]string{{"status"}, {"ca", "status"}} {
		if out := runZtctl(t, app.ExitOK, append(args, config)...); !strings.Contains(out, "expires in 19h") {
			t.Errorf("%s does not warn:\n%s", args, out)
		}
	}
	if out := runZtctl(t, app.ExitDenied, "audit", "--fail-on", "high", config); !strings.Contains(out, "expiring-root") {
		t.Errorf("audit does not warn:\n%s", out)
	}

	before := runZtctl(t, app.ExitOK, "ca", "status", config)
	var after struct{ Roots, Warnings []struct{ ID string } }
	if err := json.Unmarshal([]byte(runZtctl(t, app.ExitOK, "ca", "rotate", "--force", "--timeout", "1ns", "-o", "json", config)), &after); err != nil {
		t.Fatal(err)
	}
	if len(after.Roots) != 1 || strings.Contains(before, after.Roots[0].ID) || len(after.Warnings) > 0 {
		t.Errorf("after the rotation: %+v; before the rotation:\n%s", after, before)
	}
}

// reconnecting is a fake admin API whose rotation needs only its last step. After that step, the API is
// unavailable for two reads.
type reconnecting struct {
	flaky
	revoked bool
}

func (r *reconnecting) GetCA(context.Context, *ztv1.GetCARequest) (*ztv1.GetCAResponse, error) {
	resp := &ztv1.GetCAResponse{Roots: []*ztv1.Root{{Id: "new-root", State: "signing"}}}
	if !r.revoked {
		resp.Roots = append(resp.Roots, &ztv1.Root{Id: "old-root", State: "old", Tainted: true})
	}
	return resp, r.next()
}

func (r *reconnecting) ChangeCA(context.Context, *ztv1.ChangeCARequest) (*ztv1.ChangeCAResponse, error) {
	away := status.Error(codes.Unavailable, "going away")
	r.revoked, r.errs = true, []error{away, away}
	return &ztv1.ChangeCAResponse{Done: true}, nil
}

func TestRotationWaitsForServers(t *testing.T) {
	t.Setenv("XDG_CACHE_HOME", t.TempDir())
	all := &identity.Contexts{}
	all.Put(fakeadmin.Serve(t, &reconnecting{}))
	contexts := filepath.Join(t.TempDir(), "contexts.yaml")
	if err := identity.SaveContexts(contexts, all); err != nil {
		t.Fatal(err)
	}
	var out, errs bytes.Buffer
	a := program{&app.App{Out: &out, Err: &errs, Now: time.Now}}
	if code := a.main(t.Context(), []string{"ca", "rotate", "--config", contexts}, nil); code != 0 || !strings.Contains(out.String(), "new-root") {
		t.Errorf("exit code %d\n%s%s", code, &out, &errs)
	}
}
