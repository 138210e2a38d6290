package main

import (
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// TestBudget checks the table, warnings and exit codes of ztctl budget, using a real proxy that has no agent.
func TestBudget(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	m.Apply(deniedSpec)
	web := m.Enrol("shop/web").Start()
	config := m.Contexts(m.Servers[0])
	for _, test := range []struct {
		args string
		code int
		want []string
	}{
		{"budget", app.ExitOK, []string{"WORKLOAD   PROXIES   NO-SERVER   RESTARTED   AT-LEAST", "\nshop/web   1 ", "   0s          1h00m      ", web.ID + "\n"}},
		{"budget shop --target 1h", app.ExitDenied, []string{"\nshop/web: " + web.ID + " has no agent, so its proxy cannot restart during a server outage\n  run the proxy with ztagent\n"}},
		{"budget --target 90m", app.ExitDenied, []string{"so a certificate may have only 1h left when an outage begins\n  set svidTTL to 3h"}},
		{"budget other --target 90m", app.ExitOK, []string{"no proxy is connected\n"}},
		{"budget --stale --target 90m -o json", app.ExitDenied, []string{`"withoutControlPlane": "`, `"afterRestart": "0s"`, `"first": "` + web.ID}},
	} {
		var out, errs strings.Builder
		a := program{&app.App{In: strings.NewReader(""), Out: &out, Err: &errs, Now: time.Now}}
		code := a.main(t.Context(), append(strings.Fields(test.args), "--config", config), nil)
		for _, want := range test.want {
			if code != test.code || !strings.Contains(out.String(), want) {
				t.Errorf("ztctl %s: exit code %d, no %q in\n%s%s", test.args, code, want, &out, &errs)
			}
		}
	}
}
