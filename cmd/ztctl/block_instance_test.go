package main

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const instanceSpec = `
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: web}, spec: {}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: job}, spec: {}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: orders}, spec: {serves: [{name: http, port: 8080, protocol: http}]}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: shop, name: web}, spec: {from: {workloads: [web]}, to: {services: [orders]}}}
`

// TestBlockInstance selects instances in each way, and checks what the command says where its Block does not hold.
func TestBlockInstance(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	m.Apply(instanceSpec)
	config := m.Contexts(m.Servers...)
	run := func(line string, want int, texts ...string) string {
		t.Helper()
		var out sink
		a := program{&app.App{In: strings.NewReader(""), Out: &out, Err: &out, Now: time.Now}}
		code := a.main(t.Context(), append(strings.Fields(line), "--config", config), nil)
		if code != want || slices.ContainsFunc(texts, func(text string) bool { return !strings.Contains(out.String(), text) }) {
			t.Fatalf("ztctl %s: want exit code %d and %q, got %d and:\n%s", line, want, texts, code, &out)
		}
		return out.String()
	}
	named := func(workload, name string) string {
		in := m.EnrolAgent(workload)
		must(ztv1.NewNodeServiceClient(m.Servers[0].Dial(in.Address, in.Node)).Place(t.Context(), &ztv1.PlaceRequest{Name: &name}))
		return in.ID
	}
	job, _, web := named("shop/job", "host-1"), named("shop/job", "host-2"), named("shop/web", "host-1")

	run("block --reason r --instance host-1", app.ExitError, "matches 2 instances", job, web)
	run("block --reason r --instance host-9", app.ExitError, "no instance has the ID or name")
	run("block --reason r --instance host-2 --service shop/orders", app.ExitError, "no --service")
	run("block --reason r --dry-run --instance "+job[:8], app.ExitOK, "instance "+job+" of shop/job may neither call nor be called", "nothing was committed")
	run("block shop/job --reason r --instance host-1", app.ExitOK, "Block shop/instance-"+job, "JWT-SVIDs", "API keys", "a blocked instance has not confirmed")
	run("status", app.ExitOK, "blocked")
	run("status -o json", app.ExitOK, "because of the Block shop/instance-"+job)
	run("deregister "+job, app.ExitOK)
	run("get blocks", app.ExitOK, job)
	run("unblock --instance "+job[:8], app.ExitOK, "was removed")
	run("block shop/job --reason r --instance "+job, app.ExitOK, "no longer registered")

	m.Run("shop/orders")
	out := run("block --reason r --instance "+web, app.ExitUnconfirmed, "without an agent", "ztctl block shop/web --reason")
	runZtctl(t, app.ExitOK, "can", "shop/web", "GET shop/orders /", "--config", config) // the workload keeps its access
	if strings.Contains(out, " enforced") || strings.Contains(out, "already denie") {
		t.Errorf("the output claims that the Block holds:\n%s", out)
	}
}
