package main

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const deniedSpec = `apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec: {serves: [{name: http, port: 8080, protocol: http}]}
`

// TestDeniedFollows checks that denied --follow prints new denials from real proxies, even after the leader
// stops, and that Ctrl-C stops it without an error.
func TestDeniedFollows(t *testing.T) {
	m := mesh.New(t, mesh.Config{Servers: 3})
	m.Apply(deniedSpec)
	leader := m.Leader()
	others := m.Others(leader)
	web := m.Enrol("shop/web").UseServers(others[0]).Start()
	call := func(path string) {
		t.Helper()
		c, err := net.Dial("tcp", net.JoinHostPort(web.Address, strconv.Itoa(spec.EgressPort)))
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		if a, err := mesh.Exchange(c, mesh.Request("GET", "orders.shop.mesh", path)); err != nil || a.Status != 403 {
			t.Fatalf("%+v, %v", a, err)
		}
	}
	config := m.Contexts(append(others, leader)...)
	var out, errs sink
	ctx, interrupt := context.WithCancel(t.Context())
	done := make(chan int)
	go func() {
		a := program{&app.App{In: strings.NewReader(""), Out: &out, Err: &errs, Now: time.Now}}
		done <- a.main(ctx, []string{"denied", "--follow", "--service", "orders", "--caller", "web", "--config", config, "--request-timeout", "5s"}, nil)
	}()
	shown := func(path string) {
		t.Helper()
		want := fmt.Sprintf("  1  shop/web  shop/orders:http  GET %s  default  no grant allows calls to shop/orders: add a grant in namespace shop from shop/web to orders\n", path)
		m.Until("the denial of "+path+" is shown", func() bool { return strings.Contains(out.String(), want) })
	}
	call("/before?card=4711")
	shown("/before")
	leader.Stop()
	call("/after")
	shown("/after")
	interrupt()
	if code := <-done; code != app.ExitOK || strings.Contains(errs.String(), "interrupted") {
		t.Errorf("exit code %d: %s", code, &errs)
	}
	if n := strings.Count(out.String(), "/before"); n != 1 || strings.Contains(out.String(), "4711") {
		t.Errorf("shown:\n%s", &out)
	}
}

// TestDeniedLeadsToExplain checks that denied prints a working command for each kind of denial, that its output fits a
// terminal, and that the name of a removed workload still selects its records.
func TestDeniedLeadsToExplain(t *testing.T) {
	t.Parallel()
	r := newRecorded(t)
	server, long := r.Servers[0], "/orders/"+strings.Repeat("long", 80)
	ids := []string{
		r.denied(403, "DELETE", "orders.shop.mesh"+long, ""), r.denied(403, "GET", "stock.store.mesh/items", ""),
		r.denied(401, "GET", "orders.shop.mesh/", "nonsense"), r.denied(403, "GET", "nothing.shop.mesh/", ""),
	}
	r.connections()
	want := []string{"    ztctl why shop/cart 'TCP shop/orders:db' "}
	for _, id := range ids {
		want = append(want, "    ztctl explain "+id+" ")
	}
	var screen string
	r.Until("denied shows a command for each denial", func() bool {
		var out, errs sink
		a := program{&app.App{Out: &out, Err: &errs, Now: time.Now, Screen: func() (int, int) { return 80, 24 }}}
		a.main(t.Context(), []string{"denied", "--config", r.contexts[server]}, nil)
		screen = out.String()
		return !slices.ContainsFunc(want, func(command string) bool { return !strings.Contains(screen, command) })
	})
	t.Log("\n" + screen)
	for line := range strings.Lines(screen) {
		if line, _, _ = strings.Cut(strings.TrimSuffix(line, "\n"), " --config "); len(line) > 80 {
			t.Errorf("denied on a terminal: got a line of %d columns, want at most 80: %s", len(line), line)
		}
	}
	if code, _, stderr := r.ztctl(server, "why", "shop/cart", "TCP shop/orders:db"); code != app.ExitDenied {
		t.Errorf("the suggested why: got exit code %d, want %d: %s", code, app.ExitDenied, stderr)
	}
	r.shows(server, "explain "+ids[0], "DELETE /orders/longlong")
	r.shows(server, "denied --caller web", "AGO COUNT CALLER CALLED REQUEST REASON HINT", long[:250], "hint: to explain row 1, run: ztctl explain ")
	for range 100 { // uses up the admin's burst of queries, so that denied must wait before it can look up the IDs
		_, _ = server.Admin().ListDenied(t.Context(), &ztv1.ListDeniedRequest{})
	}
	r.shows(server, "denied -o json", `"decisionId": "`+ids[0], `"decisionId": "`+ids[1])

	r.Apply(strings.Replace(r.spec, "name: cart}", "name: carts}", 1))
	if _, stdout, stderr := r.ztctl(server, "decisions", "--caller", "shop/cart"); !strings.Contains(stdout, "shop/cart") || strings.Contains(stderr, "warning") {
		t.Errorf("decisions of a removed workload: got %q and %q, want its records and no warning", stdout, stderr)
	}
}

// TestDeniedNotesMissingIDs checks that denied says why it has no decision IDs if it cannot read the records.
func TestDeniedNotesMissingIDs(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	m.Apply(deniedSpec)
	if a, err := m.Enrol("shop/web").Start().Call(http.DefaultClient, "GET", "orders.shop.mesh", "/"); err != nil || a.Status != 403 {
		t.Fatalf("%+v, %v", a, err)
	}
	config := m.Contexts(m.Servers...)
	m.Until("denied notes the missing IDs", poll.Paced(func() bool {
		var out, errs sink
		program{&app.App{Out: &out, Err: &errs, Now: time.Now}}.main(t.Context(), []string{"denied", "--stale", "--config", config}, nil)
		return strings.Contains(out.String(), "shop/orders:http") && strings.Contains(errs.String(), "decision IDs are missing")
	}))
}
