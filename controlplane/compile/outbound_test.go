package compile_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/xds"
)

func documentText(kind, namespace, name, spec string) string {
	return fmt.Sprintf("---\n{apiVersion: ztmesh.dev/v1alpha1, kind: %s, metadata: {namespace: %s, name: %s}, spec: %s}\n", kind, namespace, name, spec)
}

// calledByWeb returns a workload and a grant that allows shop/web to call it.
func calledByWeb(namespace, name, protocol, more string) string {
	return documentText("Workload", namespace, name, "{serves: [{name: p, port: 8080, protocol: "+protocol+"}]"+more+"}") +
		documentText("Grant", namespace, name, "{from: {workloads: [shop/web]}, to: {services: ["+name+"]}}")
}

var webText = documentText("Workload", "shop", "web", "{}")

// TestAliases checks that one namespace cannot take over a name that callers in another namespace use.
func TestAliases(t *testing.T) {
	c := compiled(t, "web", webText+
		documentText("Mesh", "mesh", "mesh", "{trustDomain: shop.example, dnsSuffixes: [{suffix: corp.example, namespace: bank}, {suffix: hr.corp.example, namespace: hr}]}")+
		documentText("Service", "shop", "pay", "{external: {hosts: [pay.corp.example], port: 443}}")+
		documentText("Grant", "shop", "pay", "{from: {workloads: [web]}, to: {services: [pay]}}")+
		calledByWeb("shop", "orders", "http", ", aliases: [orders.old.example, ledger.bank]")+
		calledByWeb("bank", "ledger", "http", ", aliases: [ledger.corp.example, pay.corp.example, staff.hr.corp.example, ledger.old.example]")+
		calledByWeb("lab", "thief", "http", ", aliases: [login.corp.example, orders, orders.old.example]"))
	got := map[string][]string{}
	for _, d := range c.Destinations {
		got[d.Service] = d.Aliases
	}
	if diff := cmp.Diff(map[string][]string{
		"shop/orders": {"orders", "orders.shop", "ledger.bank", "orders.old.example"},
		"bank/ledger": {"ledger.corp.example"},
		"lab/thief":   {"thief.lab"},
	}, got); diff != "" {
		t.Errorf("the other names (-want +got):\n%s", diff)
	}
}

// TestNewServicesDrainNothing checks that adding services does not change a caller's listeners, either on a
// VM or in a pod.
func TestNewServicesDrainNothing(t *testing.T) {
	for _, features := range []xds.Features{{InternalListeners: true, Intercepts: true}, {InternalListeners: true, Pod: true}} {
		listeners := func(text string) map[string]*xds.Resource {
			c := compiled(t, "web", text)
			var services []*logv1.KubernetesService
			for i, d := range c.Destinations {
				c.Destinations[i].Number = uint32(i + 1)
				services = append(services, &logv1.KubernetesService{
					Cluster: "east", Namespace: "shop", Name: fmt.Sprint("s", i), Domain: "cluster.local", Address: fmt.Sprint("198.51.100.", i),
					Ports: []*logv1.KubernetesPort{{Port: 80, Target: 8080, Tcp: d.Protocol == xds.TCP}}, Backends: []*logv1.KubernetesBackend{{Workload: d.Service}},
				})
			}
			compile.AddKubernetes(c, "east", slices.Values(services))
			r, err := xds.Build(c, xds.Instance{ID: "i-1", Address: "192.0.2.1", Egress: "127.0.0.1", Secrets: xds.FromAgent, Features: features})
			if err != nil {
				t.Fatal(err)
			}
			return (*r)[xds.ListenerType]
		}
		first := webText + calledByWeb("shop", "a", "http", "")
		after := listeners(first + calledByWeb("shop", "b", "http", "") + calledByWeb("shop", "c", "tcp", "") +
			documentText("Service", "other", "x", "{external: {hosts: [x.example], port: 443}}") +
			documentText("Grant", "other", "x", "{from: {workloads: [shop/web]}, to: {services: [x]}}"))
		for name, l := range listeners(first) {
			if after[name] == nil || after[name].Version != l.Version {
				t.Errorf("%+v: the listener %s has changed", features, name)
			}
		}
	}
}
