package splits_test

import (
	"fmt"
	"iter"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/internal/splits"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func document(kind, name, body string) string {
	return fmt.Sprintf("---\n{apiVersion: ztmesh.dev/v1alpha1, kind: %s, metadata: {namespace: shop, name: %s}, spec: {%s}}\n", kind, name, body)
}

func serviceRoute(service, backends string) string {
	return document("ServiceRoute", "split", "service: "+service+", rules: [{to: ["+backends+"]}]")
}

func edgeRoute(backends string) string {
	return document("EdgeRoute", "site", "gateways: [edge/public], hosts: [shop.example], rules: [{to: ["+backends+"]}]")
}

// index returns a spec with the given routes, and the workloads orders and next of the Service all.
func index(t *testing.T, routes string) *policy.Index {
	const port = "serves: [{name: http, port: 80, protocol: http}, {name: db, port: 81, protocol: tcp}]"
	text := document("Workload", "orders", port) + document("Workload", "next", port) + document("Service", "all", "workloads: [orders, next]") +
		document("Service", "pay", "external: {hosts: [pay.example], port: 443}")
	docs, problems := spec.Parse([]spec.File{{Name: "shop.yaml", Content: []byte(text + routes)}})
	if len(problems) > 0 {
		t.Fatal(problems)
	}
	return policy.New("shop.example", docs)
}

type instance struct {
	record *logv1.Instance
	proxy  *ztv1.Proxy
}

func vm(subset string, notListening ...string) instance {
	return instance{&logv1.Instance{Workload: "shop/orders", Subset: subset}, &ztv1.Proxy{Connected: true, NotListening: notListening}}
}

func pod(ready bool, services ...string) instance {
	return instance{&logv1.Instance{Workload: "shop/orders", Pod: &logv1.Pod{Ready: ready, Services: services}}, &ztv1.Proxy{Connected: true}}
}

func running(all []instance) splits.Instances {
	return func(workload spec.Ref) iter.Seq2[*logv1.Instance, *ztv1.Proxy] {
		return func(yield func(*logv1.Instance, *ztv1.Proxy) bool) {
			for _, in := range all {
				if in.record.Workload == workload.String() && !yield(in.record, in.proxy) {
					return
				}
			}
		}
	}
}

func TestLabel(t *testing.T) {
	const both = "{service: orders, subset: stable}, {service: orders, subset: canary, weight: 0}"
	for name, c := range map[string]struct {
		routes    string
		instances []instance // the first one reports
		want      string
	}{
		"no route":               {"", []instance{vm("canary")}, ""},
		"weight 0":               {serviceRoute("orders", both), []instance{vm("canary")}, "canary"},
		"gateway":                {edgeRoute(both), []instance{vm("canary")}, "canary"},
		"subset without a route": {serviceRoute("orders", both), []instance{vm("blue")}, ""},
		"subset of a Service":    {serviceRoute("all", "{service: all, subset: canary}"), []instance{vm("canary")}, "canary"},
		"subset of a sibling":    {serviceRoute("all", "{service: next, subset: canary}"), []instance{vm("canary")}, ""},
		"named Service of a pod": {serviceRoute("orders", both), []instance{pod(true, "alone", "stable"), pod(true, "stable")}, "stable"},
		"narrowest":              {serviceRoute("orders", both), []instance{pod(true, "canary", "stable"), pod(true, "stable")}, "canary"},
		"same pods":              {serviceRoute("orders", both), []instance{pod(true, "canary", "stable")}, "stable"},
	} {
		if got := splits.Label(index(t, c.routes), c.instances[0].record, running(c.instances)); got != c.want {
			t.Errorf("%s: got the subset %q, want %q", name, got, c.want)
		}
	}
}

func TestFindEmpty(t *testing.T) {
	canary := serviceRoute("orders", "{service: orders, weight: 9}, {service: orders, subset: canary}")
	const empty = "avoidable: subset canary of shop/orders has no ready instance, but rule 1 of ServiceRoute shop/split sends it 10% of the rule's requests, so expect status 503; "
	const notReady = empty + `run "ztctl check shop/orders"`
	for name, c := range map[string]struct {
		routes    string
		instances []instance
		want      string // a prefix
	}{
		"ready":            {canary, []instance{vm(""), vm("canary")}, ""},
		"only a canary":    {canary, []instance{vm("canary")}, ""},
		"other port down":  {canary, []instance{vm(""), vm("canary", "db")}, ""},
		"weight 0":         {serviceRoute("orders", "{service: orders}, {service: orders, subset: canary, weight: 0}"), []instance{vm("")}, ""},
		"external backend": {edgeRoute("{service: pay}"), nil, ""},
		"not started":      {canary, []instance{vm("")}, empty + `shop/orders has no subsets; correct the name, start an agent with "--subset canary"`},
		"typo":             {canary, []instance{pod(true, "orders", "kanary")}, empty + "shop/orders has only these subsets: kanary, orders; correct the name, start pods"},
		"not listening":    {canary, []instance{vm(""), vm("canary", "http")}, notReady},
		"disconnected":     {canary, []instance{vm(""), {vm("canary").record, nil}}, notReady},
		"pod not ready":    {canary, []instance{pod(true), pod(false, "canary")}, notReady},
		"workload":         {serviceRoute("all", "{service: next}"), []instance{vm("")}, "avoidable: shop/next has no ready instance"},
		"gateway":          {edgeRoute("{service: next}, {service: orders, weight: 0}"), []instance{vm("")}, "avoidable: shop/next has no ready instance, but rule 1 of EdgeRoute"},
		"no alternative":   {edgeRoute("{service: next}"), []instance{vm("")}, "shop/next has no ready instance"},
	} {
		ix, got := index(t, c.routes), ""
		for _, e := range splits.FindEmpty(ix, ix.Splits("shop"), running(c.instances)) {
			if e.Avoidable {
				got += "avoidable: "
			}
			got += e.Message(e.Rule) + "; " + e.Hint
		}
		if !strings.HasPrefix(got, c.want) || c.want == "" && got != "" {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}
