package findings_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/findings"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func TestExposedPorts(t *testing.T) {
	ix := input(t, "").Index
	// on returns an instance on host 10.0.0.5 whose agent reports the given sockets. Sockets marked with "!"
	// are protected.
	on := func(name string, sockets ...string) findings.Instance {
		w, _ := ix.Workload(spec.Ref{Namespace: "shop", Name: name})
		in := findings.Instance{ID: name, Workload: w, Address: "10.0.0.5", Sockets: &ztv1.HostSockets{Network: "host"}}
		for _, s := range sockets {
			address, protected := strings.CutSuffix(s, "!")
			in.Sockets.Sockets = append(in.Sockets.Sockets, &ztv1.ListeningSocket{Address: address, Protected: protected})
		}
		return in
	}
	withoutAgent, proxyless, elsewhere := on("stock"), on("stock", "0.0.0.0:9443"), on("db", "0.0.0.0:8080")
	withoutAgent.Sockets, proxyless.Proxyless, elsewhere.Sockets.Network = nil, true, "another host"
	for _, test := range []struct {
		name      string
		instances []findings.Instance
		want      string
	}{
		{"its Envoy", []findings.Instance{on("orders", "10.0.0.5:8443!")}, ""},
		{"the target on all addresses", []findings.Instance{on("orders", "10.0.0.5:8443!", "[::]:8080")}, "orders:http [::]:8080"},
		{"the application in the place of its Envoy", []findings.Instance{on("stock", "10.0.0.5:9443")}, "stock:grpc 10.0.0.5:9443"},
		{"intercepted", []findings.Instance{on("stock", "0.0.0.0:9443!", "10.0.0.5:29443!")}, ""},
		{"without an Envoy", []findings.Instance{proxyless}, ""},
		{"a server", []findings.Instance{on("web", "10.0.0.5:7400", "[::]:7401", "[::]:7402")}, "web: [::]:7402"},
		{"an Envoy without an agent", []findings.Instance{on("web", "10.0.0.5:9443"), withoutAgent}, ""},
		{
			"two agents on a host",
			[]findings.Instance{on("web", "10.0.0.5:8443", "0.0.0.0:22", "0.0.0.0:8080"), on("orders", "10.0.0.5:8443!", "0.0.0.0:22", "0.0.0.0:8080")},
			"orders: 0.0.0.0:22, orders:http 0.0.0.0:8080",
		},
		{"the same number on another host", []findings.Instance{on("orders"), elsewhere}, "db: 0.0.0.0:8080"},
	} {
		var got []string
		for _, p := range findings.ExposedPorts(test.instances, []string{"10.0.0.5:7400", "10.0.0.5:7401", "10.0.0.9:7402", "zt.example:7400"}) {
			got = append(got, fmt.Sprintf("%s:%s %s", p.Instance, p.Port, p.Address))
		}
		if strings.Join(got, ", ") != test.want {
			t.Errorf("%s: got %q, want %q", test.name, got, test.want)
		}
	}
}
