package apply

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/capability"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

func document(kind, name, body string) string {
	return fmt.Sprintf("---\n{apiVersion: %s, kind: %s, metadata: {namespace: shop, name: %s}, spec: {%s}}\n", spec.APIVersion, kind, name, body)
}

// indexOf returns the index of some documents in a mesh that routes by address.
func indexOf(tb testing.TB, text string) *policy.Index {
	tb.Helper()
	mesh := "{apiVersion: " + spec.APIVersion + ", kind: Mesh, metadata: {namespace: mesh, name: mesh}, spec: {trustDomain: shop.example, routing: address}}\n"
	docs, problems := spec.Parse([]spec.File{{Name: "shop.yaml", Content: []byte(mesh + text)}})
	if len(problems) > 0 {
		tb.Fatal(problems)
	}
	return policy.New("shop.example", docs)
}

// effectOf returns the effect of a revision that changes the namespace shop.
func effectOf(before, after *policy.Index) *Effect {
	return &Effect{scope: newScope(state.New(), before, after, nil, []spec.Key{{Kind: spec.KindGrant, Namespace: "shop"}})}
}

// TestChangesOnSomeHosts checks the resources that change or exist only on proxies with certain capabilities. If Changes
// misses a change, a receipt shows "enforced" for a proxy that has rejected it. If Changes does not know a resource, a
// rejection of that resource fails the receipts of unrelated revisions.
func TestChangesOnSomeHosts(t *testing.T) {
	const grant = "from: {workloads: [web]}, to: {services: [orders]"
	base := document("Workload", "web", "") +
		document("Workload", "orders", "serves: [{name: http, port: 8080, protocol: http}]") +
		document("Workload", "db", "serves: [{name: pg, port: 5432, protocol: tcp}]") +
		document("Grant", "orders", grant+"}") +
		document("Grant", "db", "from: {workloads: [web]}, to: {services: [db]}") +
		document("Exception", "legacy", "finding: plaintext, subject: 'orders:http', peers: [10.9.0.0/24], owner: shop, reason: migration, until: 2031-06-30T00:00:00Z")
	for name, tt := range map[string]struct {
		old, replacement        string
		workload, typeURL, name string
		want                    bool
	}{
		"a narrower Grant changes the listening check": {
			grant, grant + ", methods: [GET]", "shop/orders", xds.RouteType, xds.InboundListener("http"), true,
		},
		"a shorter Exception changes the callers that an intercepting agent admits": {
			"2031-06-30", "2030-06-30", "shop/orders", xds.ExtensionType, xds.MarksName("shop/orders", "http"), true,
		},
		"a TCP call keeps a cluster from loading on demand": {
			"name: web}, spec: {", "name: web}, spec: {tcpCalls: [{service: db, localPort: 15432}]",
			"shop/web", xds.ClusterType, xds.ClusterName("shop/db", "pg"), true,
		},
		"a Grant keeps the routes for ClusterIPs, which only sidecars that load on demand have": {
			grant, grant + ", methods: [GET]", "shop/orders", xds.RouteType, "pod/services", false,
		},
		"a Grant keeps the listener": {
			grant, grant + ", methods: [GET]", "shop/orders", xds.ListenerType, xds.InboundListener("http"), false,
		},
	} {
		t.Run(name, func(t *testing.T) {
			e := effectOf(indexOf(t, base), indexOf(t, strings.Replace(base, tt.old, tt.replacement, 1)))
			if got := e.Changes(tt.workload, tt.typeURL, tt.name); got != tt.want {
				t.Errorf("Changes(%s, %s) = %t, want %t", tt.workload, tt.name, got, tt.want)
			}
		})
	}
}

// TestHostKinds checks that an instance is compared as its own kind of host with all capabilities, and as no other kind.
func TestHostKinds(t *testing.T) {
	for name, tt := range map[string]struct {
		instance *logv1.Instance
		secrets  xds.SecretSource
		hosts    []capability.Host
	}{
		"agentless": {&logv1.Instance{}, xds.FromADS, []capability.Host{capability.Agentless}},
		"VM":        {&logv1.Instance{Agent: true}, xds.FromAgent, []capability.Host{capability.Explicit, capability.Intercepting}},
		"pod":       {&logv1.Instance{Agent: true, Pod: &logv1.Pod{}}, xds.FromAgent, []capability.Host{capability.Sidecar}},
	} {
		kinds := hostKinds([]*logv1.Instance{tt.instance})
		for _, host := range tt.hosts {
			want := xds.HostFeatures{Secrets: tt.secrets, Features: xds.Features(capability.Of(capability.Current, host, capability.Optional))}
			if !slices.Contains(kinds, want) {
				t.Errorf("%s: the kinds lack %+v", name, want)
			}
		}
		for _, kind := range kinds {
			if kind.Secrets != tt.secrets || kind.Pod && tt.instance.Pod == nil || kind.Intercepts && tt.instance.Pod != nil {
				t.Errorf("%s: the kinds include %+v, which the instance cannot have", name, kind)
			}
		}
	}
}

// BenchmarkChanges measures what a receipt spends on a workload that has a proxy which rejects a resource. The workload
// is compared on all kinds of hosts, which is the worst case.
func BenchmarkChanges(b *testing.B) {
	for _, destinations := range []int{10, 500} {
		text := strings.Replace(document("Grant", "open", "from: {workloads: [shop/w0]}, to: {allServices: true, ports: [http]}"), "namespace: shop", "namespace: mesh", 1)
		for i := range destinations {
			text += document("Workload", fmt.Sprint("w", i), "serves: [{name: http, port: 8080, protocol: http}]")
		}
		before := indexOf(b, text)
		after := indexOf(b, text+document("Grant", "new", "from: {workloads: [w1]}, to: {services: [w0], methods: [GET]}"))
		b.Run(fmt.Sprint(destinations), func(b *testing.B) {
			for b.Loop() {
				if effectOf(before, after).Changes("shop/w0", xds.ClusterType, xds.ClusterName("shop/w1", "http")) {
					b.Fatal("an unrelated cluster counts as changed")
				}
			}
		})
	}
}
