package main

import (
	"context"
	"fmt"
	"net"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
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
	web := m.Enrol("shop/web").UseServers(others[0]).Start().WaitAcked()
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
