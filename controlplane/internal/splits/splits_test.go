package splits_test

import (
	"fmt"
	"iter"
	"slices"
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

// unlisted returns a pod that its subset's EndpointSlices do not list as ready.
func unlisted(ready bool, subset string) instance {
	in := pod(ready)
	in.record.Pod.Subsets = []string{subset}
	return in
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
		"pod that is not ready":  {serviceRoute("orders", both), []instance{unlisted(false, "canary")}, "canary"},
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
	const empty = "avoidable: subset canary of shop/orders has no ready instance for rule 1 of ServiceRoute shop/split, so its 10% of the rule's requests go to the other backends; "
	const failing = "avoidable: subset canary of shop/orders has no ready instance, but rule 1 of ServiceRoute shop/split sends it 10% of the rule's requests, so expect status 503; "
	const notReady = empty + `run "ztctl check shop/orders"`
	for name, c := range map[string]struct {
		routes    string
		instances []instance
		want      string // a prefix
	}{
		"slices lag":       {canary, []instance{vm(""), unlisted(true, "canary")}, notReady},
		"ready":            {canary, []instance{vm(""), vm("canary")}, ""},
		"only a canary":    {canary, []instance{vm("canary")}, "avoidable: shop/orders has no ready instance for rule 1"},
		"only a status":    {serviceRoute("orders", "{status: 500, weight: 9}, {service: orders, weight: 0}, {service: orders, subset: canary}"), []instance{vm("")}, failing},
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
		for _, e := range splits.FindEmpty(ix, ix.Splits("shop"), running(c.instances), services()) {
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

func services(all ...*logv1.KubernetesService) splits.Services {
	return splits.IndexServices(slices.Values(all))
}

// selecting returns a Kubernetes Service that selects the pods of shop/orders.
func selecting(name string) *logv1.KubernetesService {
	return &logv1.KubernetesService{Name: name, Address: "203.0.113.1", Backends: []*logv1.KubernetesBackend{{Workload: "shop/orders"}}}
}

func TestPodsWithoutSidecar(t *testing.T) {
	const backends = "{service: orders}, {service: orders, subset: canary}"
	exception := document("Exception", "migration", "finding: plaintext, subject: 'orders:http', peers: [10.0.0.0/8], owner: shop, reason: r, until: 2099-01-01T00:00:00Z")
	plain := func(name string) splits.Services {
		pods := []*logv1.KubernetesEndpoint{{Workload: "shop/orders", Target: 80, NoSidecar: true}}
		return services(&logv1.KubernetesService{Name: name, Ports: []*logv1.KubernetesPort{{Endpoints: pods}}})
	}
	for name, c := range map[string]struct {
		docs, service string
		empty         int
	}{
		"in the subset":  {serviceRoute("orders", backends) + exception, "canary", 0},
		"another subset": {serviceRoute("orders", backends) + exception, "blue", 1},
		"no Exception":   {serviceRoute("orders", backends), "canary", 1},
		"gateway":        {edgeRoute("{service: orders, port: http, subset: canary}") + exception, "canary", 1},
	} {
		ix := index(t, c.docs)
		if got := splits.FindEmpty(ix, ix.Splits("shop"), running([]instance{vm("")}), plain(c.service)); len(got) != c.empty {
			t.Errorf("%s: got %d empty backends, want %d", name, len(got), c.empty)
		}
	}
}

func TestFindBypassed(t *testing.T) {
	route := serviceRoute("orders", "{service: orders}, {service: orders, subset: canary, weight: 0}")
	through := func(name string) string {
		return document("ServiceRoute", "pods", "service: orders, kubernetesService: "+name+", rules: [{timeout: 1s}]")
	}
	for name, c := range map[string]struct{ routes, services, want string }{
		"no Kubernetes":      {route, "", ""},
		"the same name":      {route, "front orders", ""},
		"another name":       {route, "canary front", "named orders selects the pods of shop/orders, and the calls to front bypass ServiceRoute shop/split"},
		"only a subset":      {route, "canary", ""},
		"a second route":     {route + through("front"), "front metrics", ""},
		"a typo":             {through("fornt"), "front", "named fornt selects the pods of shop/orders, and the calls to front bypass"},
		"a member's Service": {serviceRoute("all", "{service: next}"), "orders", ""},
	} {
		var all []*logv1.KubernetesService
		for name := range strings.FieldsSeq(c.services) {
			all = append(all, selecting(name))
		}
		ix, got := index(t, c.routes), ""
		for _, w := range splits.FindBypassed(ix, ix.Splits("shop"), services(all...)) {
			got += w.Message
		}
		if !strings.Contains(got, c.want) || c.want == "" && got != "" {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}

func TestLosingRule(t *testing.T) {
	split := func(subset string, percent int) string {
		return fmt.Sprintf("{service: orders, port: http, weight: %d}, {service: orders, port: http, subset: %s, weight: %d}", 100-percent, subset, percent)
	}
	rules := func(list string) string {
		return document("ServiceRoute", "split", "service: orders, rules: ["+strings.ReplaceAll(list, "port: http, ", "")+"]")
	}
	canary := func(subset string, percent int) string { return rules("{to: [" + split(subset, percent) + "]}") }
	const dead = "to: [{service: orders, subset: canary}]"
	site := func(more string) string {
		return document("EdgeRoute", "site", "gateways: [edge/public], hosts: [shop.example], rules: [{paths: [/api/**], to: [{service: orders, port: http}]}"+more+"]")
	}
	stable := []instance{vm("")}
	for name, c := range map[string]struct {
		before, after string
		instances     []instance
		want          bool
	}{
		"a new route":            {"", canary("canary", 100), stable, true},
		"a share that moves":     {"", canary("canary", 10), stable, false},
		"a larger share":         {canary("canary", 10), canary("canary", 20), stable, false},
		"the whole rule":         {canary("canary", 10), canary("canary", 100), stable, true},
		"a wider rule":           {rules("{paths: [/new], " + dead + "}"), rules("{" + dead + "}"), stable, true},
		"a gateway":              {edgeRoute(split("canary", 0)), edgeRoute(split("canary", 100)), stable, true},
		"a first apply":          {"", canary("canary", 10), nil, false},
		"still no instances":     {canary("canary", 0), canary("canary", 10), nil, false},
		"a smaller share":        {canary("canary", 20), canary("canary", 10), stable, false},
		"another empty subset":   {canary("canary", 10), canary("blue", 10), stable, false},
		"an unrelated rule":      {rules("{paths: [/new], " + dead + "}"), rules("{paths: [/old], timeout: 1s}, {paths: [/new], " + dead + "}"), stable, false},
		"a path without a rule":  {site(""), site(", {paths: [/docs/**], to: [{service: next, port: http, subset: blue}]}"), stable, false},
		"fewer paths":            {rules("{paths: [/a/**, /b/**], " + dead + "}"), rules("{paths: [/a/**], " + dead + "}"), stable, false},
		"a narrower rule":        {rules("{paths: [/a/**], " + dead + "}"), rules("{paths: [/a/b], methods: [GET], " + dead + "}"), stable, false},
		"more methods":           {rules("{methods: [GET], " + dead + "}"), rules("{methods: [GET, PUT], " + dead + "}"), stable, true},
		"a new host of gateways": {"", edgeRoute(split("canary", 10)), stable, false},
	} {
		change := splits.Change{Old: index(t, c.before), Next: index(t, c.after), Instances: running(c.instances), Services: services()}
		change.Route, change.Replaced = change.Next.Splits("shop")[0], change.Old.Splits("shop")
		found := splits.FindEmpty(change.Next, change.Next.Splits("shop"), change.Instances, change.Services)
		if got := slices.ContainsFunc(found, func(e *splits.Empty) bool { return change.LosingRule(e) >= 0 }); got != c.want || found == nil {
			t.Errorf("%s: got %d empty backends and lost requests: %v, want %v", name, len(found), got, c.want)
		}
	}
}
