package api

import (
	"context"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func serverWithSite(t *testing.T) (*Server, *fakeLog) {
	t.Helper()
	l := newFakeLog(t)
	l.autoCommit = true
	s := newServer(l)
	document := func(kind, metadata, spec string) string {
		return "---\n{apiVersion: ztmesh.dev/v1alpha1, kind: " + kind + ", metadata: {" + metadata + "}, spec: {" + spec + "}}\n"
	}
	const serves = "serves: [{name: http, port: 8080, protocol: http}]"
	if _, err := s.Apply(as(t.Context(), "root"), &ztv1.ApplyRequest{Files: files(
		document("Workload", "namespace: a, name: web", serves) + document("Workload", "namespace: a, name: job", "") +
			document("Workload", "namespace: a, name: free", serves+", addressCIDRs: [10.1.0.0/16]") +
			document("Mesh", "namespace: mesh, name: mesh", "trustDomain: "+l.State().TrustDomain()+
				`, networks: [{name: site, cidrs: [10.1.0.0/24], gateway: {addresses: ["192.0.2.1:15443"]}}]`),
	)}); err != nil {
		t.Fatal(err)
	}
	return s, l
}

// TestEnrollBehindNAT checks that no instance gets the address of a NAT or a load balancer without notice.
func TestEnrollBehindNAT(t *testing.T) {
	t.Parallel()
	s, _ := serverWithSite(t)
	for _, tt := range []struct{ workload, from, network, dial, want string }{
		{"a/web", "10.1.0.5", "", "", "10.1.0.5 in default"},
		{"a/web", "10.1.0.5", "site", "", "10.1.0.5 in site"},
		{"a/web", "192.0.2.9", "", "", "rejected: the connection to the servers comes from 192.0.2.9, which is not an address of this host (10.1.0.5)"},
		{"a/job", "192.0.2.9", "", "", "192.0.2.9 in default, warning: the connection to the servers comes from 192.0.2.9"},
		{"a/free", "192.0.2.9", "", "", "10.1.0.5 in default"},
		{"mesh/site", "192.0.2.9", "", "", "10.1.0.5 in site"},
		{"mesh/site", "192.0.2.9", "", "192.0.2.9", "rejected: a network gateway cannot use --advertise"},
	} {
		i, ctx := &logv1.Instance{Id: "new", Workload: tt.workload}, context.WithValue(t.Context(), callKey{}, call{address: tt.from, network: tt.network})
		warning, err := s.enrollAt(ctx, i, &ztv1.EnrolRequest{DialAddress: tt.dial, HostAddresses: []string{"10.1.0.5", "172.17.0.1"}})
		got := i.Address + " in " + s.networks().NameOf(i) + strings.TrimSuffix(", warning: "+warning, ", warning: ")
		if err != nil {
			got = "rejected: " + err.Error()
		}
		if !strings.HasPrefix(got, tt.want) || strings.Contains(got, "warning") != strings.Contains(tt.want, "warning") {
			t.Errorf("%s from %s: got %q, want %q", tt.workload, tt.from, got, tt.want)
		}
	}
}

// TestProofLifetime checks when an instance that avoids its gateway loses its proven address. A Block must not prolong the proof,
// because any editor can write one.
func TestProofLifetime(t *testing.T) {
	t.Parallel()
	s, _ := serverWithSite(t)
	block := func(namespace, workload string) {
		if _, err := s.Block(as(t.Context(), "root"), &ztv1.BlockRequest{Namespace: namespace, Name: "stop", Block: &ztv1.Block{Workloads: []string{workload}, Reason: "test"}}); err != nil {
			t.Fatal(err)
		}
	}
	i := &logv1.Instance{Id: "old", Workload: "a/web", Address: "10.1.0.5", ProvenAddress: "10.1.0.5", Network: "site"}
	holds := func() bool { return (relayedProofs{i.Id: time.Time{}.Add(time.Second)}).holds(s, i) }
	if !holds() {
		t.Error("the proof has expired while the gateway has no instance")
	}
	block("mesh", "mesh/site")
	block("a", "web")
	if holds() {
		t.Error("the proof outlives its lifetime while the gateway and the workload are blocked")
	}
}

// TestFormerAddress checks that the address in a network that an instance has left stays out of overlapping networks, even
// if its own network has been removed, and that no call from it is attributed to the instance.
func TestFormerAddress(t *testing.T) {
	t.Parallel()
	s, l := serverWithSite(t)
	enroll(t, l, "a/web", "moved")
	for _, place := range []*logv1.Place{{Network: new("east"), ProvenAddress: "10.1.0.5"}, {Network: new(""), ProvenAddress: "192.0.2.9"}} {
		place.Instance = "moved"
		l.put(t, &logv1.Entry{Op: &logv1.Entry_Place{Place: place}})
	}
	v, err := s.cfg.Views.At(l.State())
	if err != nil {
		t.Fatal(err)
	}
	for _, tt := range []struct {
		network, cidr string
		want          bool
	}{{"east", "10.1.0.0/24", true}, {"west", "10.1.0.0/24", false}, {"north", "10.2.0.0/24", true}} {
		callees := []*policy.Network{{Name: tt.network, CIDRs: []netip.Prefix{netip.MustParsePrefix(tt.cidr)}}}
		got := false
		for i := range view.InstancesSeenFrom(l.State(), v.Index, callees) {
			got = got || i.Former
			if _, isProxy := v.Index.SilentCaller(i, i.Workload, "http"); i.Former && (isProxy || v.Index.Attributes(i, i.Workload) || v.Index.MayBeCaller(i, i.Workload)) {
				t.Errorf("calls from the former address are attributed to %s", i.Workload)
			}
		}
		if got != tt.want {
			t.Errorf("the former address counts in network %s: got %t", tt.network, got)
		}
	}
}
