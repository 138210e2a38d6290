package policy_test

import (
	"fmt"
	"os"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/loadgen"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// BenchmarkNetworks compares the CPU time of all proxies for calls through a network gateway with that of direct calls.
func BenchmarkNetworks(b *testing.B) {
	small, transfers := smallWorks()[0], transferWorks()
	small.cpuGoal, transfers[0].cpuGoal, transfers[1].cpuGoal = 1.3, 1.7, 1.7
	for _, w := range []work{small, transfers[0], transfers[1]} {
		b.Run(w.name, func(b *testing.B) {
			for b.Loop() {
				direct, remote := newBed(b), newBed(b) // both use the same names
				direct.app, remote.app = newTransferApp(b), newTransferApp(b)
				near := direct.meshed(w)
				far, gateway := remote.throughGateway()
				got := loadgen.Alternate(b, 15, []*loadgen.Variant{
					variant(direct.callers(near, w), near.caller, near.callee), variant(remote.callers(far, w), far.caller, far.callee, gateway),
				})
				fmt.Printf("networks-%s: us of CPU per request: direct %s; through the gateway %s, of which the gateway %s; relative throughput %s\n",
					w.name, got[0].CPU, got[1].CPU, got[1].Each[2], got[1].Rate.Over(got[0].Rate))
				loadgen.Figure(os.Stdout, "networks-"+w.name+"-cpu", got[1].CPU.Over(got[0].CPU), "<=", w.cpuGoal)
			}
		})
	}
}

// throughGateway is like meshed, but the callee is in another network.
func (d *bed) throughGateway() (p *pair, gateway *proxy) {
	d.b.Helper()
	d.features = xds.Features{CountsTraffic: true, OnDemand: true, IsolatesStreams: true, InternalListeners: true, CrossesNetworks: true}
	network := &ztv1.Network{Name: "site", Cidrs: []string{"127.0.0.0/8"}, Gateway: &ztv1.NetworkGateway{Addresses: []string{"127.0.0.1:15443"}}}
	index := func() *policy.Index {
		return policy.New(trustDomain, []*spec.Document{
			{Document: &ztv1.Document{
				ApiVersion: spec.APIVersion, Kind: spec.KindMesh, Metadata: &ztv1.Metadata{Namespace: spec.MeshNamespace, Name: "mesh"},
				Spec: &ztv1.Document_Mesh{Mesh: &ztv1.Mesh{TrustDomain: trustDomain, Networks: []*ztv1.Network{network}}},
			}},
			workload("near", "web"),
			workload("near", "orders", &ztv1.Port{Name: "http", Port: 8080, Target: d.app, Protocol: "http"}),
			grant("near", "web-orders", &ztv1.Grant{From: &ztv1.Caller{Workloads: []string{"web"}}, To: &ztv1.Target{Services: []string{"orders"}}}),
		}).WithDefaultRouting(spec.RoutingAddress)
	}
	config := func(namespace, name string) *xds.Config {
		c, err := compile.Workload(index(), nil, spec.Ref{Namespace: namespace, Name: name})
		d.check(err)
		return c
	}
	p = &pair{callee: d.proxy(config("near", "orders"), nil)}
	tunnel, relay := xds.TunnelName("site", mesh.NewID(), 8080, false), config(spec.MeshNamespace, "site")
	compile.AddRelayCallers(relay.Relay(), index())
	relay.Relay().Targets = []xds.RelayTarget{{Name: tunnel, Address: p.callee.address + ":8080"}}
	gateway = d.proxy(relay, nil)

	network.Gateway.Addresses[0] = gateway.address + ":15443"
	cluster := xds.ClusterName("near/orders", "http")
	p.caller = d.proxy(config("near", "web"), func(*xds.Resources) {
		all := xds.NewAssignment(cluster, []xds.Endpoint{{Address: p.callee.address, Port: 8080, Network: "site", Tunnel: tunnel}})
		d.endpoints[cluster] = all.Filtered(xds.EndpointFilter{Vantage: xds.Vantage{Network: spec.DefaultNetwork, ChecksSocket: d.checks}})
	})
	return p, gateway
}
