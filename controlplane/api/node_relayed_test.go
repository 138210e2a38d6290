package api

import (
	"context"
	"strings"
	"testing"
	"time"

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

// TestBlockKeepsRelayedProof checks that only an instance without a Block loses its proven address by avoiding its gateway.
func TestBlockKeepsRelayedProof(t *testing.T) {
	t.Parallel()
	s, _ := serverWithSite(t)
	if _, err := s.Block(as(t.Context(), "root"), &ztv1.BlockRequest{Namespace: "a", Name: "stop", Block: &ztv1.Block{Workloads: []string{"web"}, Reason: "test"}}); err != nil {
		t.Fatal(err)
	}
	for workload, keeps := range map[string]bool{"a/web": true, "a/job": false} {
		i := &logv1.Instance{Id: "old", Workload: workload, Address: "10.1.0.5", ProvenAddress: "10.1.0.5", Network: "site"}
		if got := (relayedProofs{i.Id: time.Time{}.Add(time.Second)}).holds(s, i); got != keeps {
			t.Errorf("%s keeps its proof after its lifetime: got %t", workload, got)
		}
		if err := s.setAddresses(context.WithValue(t.Context(), callKey{}, call{address: "192.0.2.9"}), i, "10.1.0.5", "192.0.2.9"); err != nil {
			t.Fatal(err)
		}
		if got := i.ProvenAddress == "10.1.0.5" && i.Network == "site"; got != keeps {
			t.Errorf("%s keeps its proof after a direct request: got %t", workload, got)
		}
	}
}
