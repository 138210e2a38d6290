package state_test

import (
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// sampleCluster7 returns a cluster with a gateway whose login has a field of format 7.
func sampleCluster7(t testing.TB) *cluster {
	return clusterWithFormat7(t, gatewayDocument(&ztv1.EdgeGateway{
		Login: &ztv1.GatewayLogin{Provider: "corp", Host: "login.corp.example", Client: "edge", RevealPortNames: true},
	}))
}

// sampleLimits returns a cluster with a memory quota, and a gateway that restricts its egress.
func sampleLimits(t testing.TB) *cluster {
	return clusterWithFormat7(t, &ztv1.Document{
		ApiVersion: "ztmesh.dev/v1alpha1", Kind: "Mesh", Metadata: &ztv1.Metadata{Namespace: "mesh", Name: "mesh"},
		Spec: &ztv1.Document_Mesh{Mesh: &ztv1.Mesh{Quotas: []*ztv1.Quota{{Namespaces: []string{"shop"}, MemoryMib: 512}}}},
	}, gatewayDocument(&ztv1.EdgeGateway{
		Egress: &ztv1.GatewayEgress{Destinations: []*ztv1.GatewayDestination{{Hosts: []string{"api.example"}, Ports: []uint32{443}}}},
	}))
}

// sampleContinuous returns a cluster whose ports are continuous by default.
func sampleContinuous(t testing.TB) *cluster {
	return clusterWithFormat7(t, &ztv1.Document{
		ApiVersion: "ztmesh.dev/v1alpha1", Kind: "Mesh", Metadata: &ztv1.Metadata{Namespace: "mesh", Name: "mesh"},
		Spec: &ztv1.Document_Mesh{Mesh: &ztv1.Mesh{Continuous: true}},
	}, &ztv1.Document{
		ApiVersion: "ztmesh.dev/v1alpha1", Kind: "Segment", Metadata: &ztv1.Metadata{Namespace: "mesh", Name: "shop"},
		Spec: &ztv1.Document_Segment{Segment: &ztv1.Segment{Namespaces: []string{"shop"}, Continuous: true}},
	}, &ztv1.Document{
		ApiVersion: "ztmesh.dev/v1alpha1", Kind: "Workload", Metadata: &ztv1.Metadata{Namespace: "shop", Name: "web"},
		Spec: &ztv1.Document_Workload{Workload: &ztv1.Workload{Serves: []*ztv1.Port{{Name: "http", Port: 80, Protocol: "http", AuthorizeOnce: true}}}},
	})
}

// sampleChallenge returns a cluster with a route that answers an ACME challenge.
func sampleChallenge(t testing.TB) *cluster {
	return clusterWithFormat7(t, &ztv1.Document{
		ApiVersion: "ztmesh.dev/v1alpha1", Kind: "EdgeRoute",
		Metadata: &ztv1.Metadata{Namespace: "shop", Name: "solver", DerivedFrom: &ztv1.DerivedFrom{Kind: "HTTPRoute", Namespace: "edge", Name: "solver"}},
		Spec: &ztv1.Document_EdgeRoute{EdgeRoute: &ztv1.EdgeRoute{Gateways: []string{"edge/public"}, Hosts: []string{"shop.example"}, Rules: []*ztv1.RouteRule{
			{Paths: []string{"/.well-known/acme-challenge/0123456789abcdefghijkl"}, AcmeThumbprint: "0123456789abcdefghijklmnopqrstuvwxyzABCDEFG"},
		}}},
	})
}

func gatewayDocument(g *ztv1.EdgeGateway) *ztv1.Document {
	return &ztv1.Document{
		ApiVersion: "ztmesh.dev/v1alpha1", Kind: "EdgeGateway", Metadata: &ztv1.Metadata{Namespace: "edge", Name: "public"},
		Spec: &ztv1.Document_EdgeGateway{EdgeGateway: g},
	}
}

func clusterWithFormat7(t testing.TB, documents ...*ztv1.Document) *cluster {
	c := newCluster(t)
	for _, d := range documents {
		b, err := proto.MarshalOptions{Deterministic: true}.Marshal(d)
		if err != nil {
			t.Fatal(err)
		}
		e := c.put(doc(d.GetKind(), d.GetMetadata().GetNamespace(), d.GetMetadata().GetName(), string(b)))
		e.GetApply().DocumentsFormat = 7
		c.must(e)
	}
	return c
}

// sampleStandby returns a cluster whose instances are named after what has happened to their standby records.
func sampleStandby(t testing.TB) *cluster {
	c := sampleCluster4(t)
	record := func(id string, hours int64, ended string) *logv1.InstanceStandby {
		return &logv1.InstanceStandby{Instance: id, Standby: &logv1.Standby{Revision: 1, Until: timestamppb.New(time.Unix(hours*3600, 0)), Ended: ended}}
	}
	change := func(op *logv1.Endpoints) { c.must(&logv1.Entry{Op: &logv1.Entry_Endpoints{Endpoints: op}}) }
	for _, id := range []string{"kept", "ended", "restored", "leaving", "reviewed-late"} {
		c.must(c.token(id, "shop/web"))
		c.must(redeem(id, id, "shop/web"))
		change(&logv1.Endpoints{Withdraw: []string{id}, Standby: []*logv1.InstanceStandby{record(id, 2, "")}})
	}
	change(&logv1.Endpoints{Restore: []string{"restored"}})
	c.must(&logv1.Entry{Op: &logv1.Entry_SetInstanceState{SetInstanceState: &logv1.SetInstanceState{
		Instance: "leaving", State: logv1.InstanceState_INSTANCE_STATE_LEAVING,
	}}})
	change(&logv1.Endpoints{Standby: []*logv1.InstanceStandby{
		record("ended", 2, "outdated"), record("restored", 2, ""), record("reviewed-late", 1, "expired"), record("unknown", 2, ""),
	}})
	return c
}

func TestStandby(t *testing.T) {
	c := sampleStandby(t)
	for id, want := range map[string][2]bool{
		"kept": {true, true}, "reviewed-late": {true, true}, "restored": {false, true}, "ended": {}, "leaving": {},
	} {
		in, _ := c.s.Instance(id)
		if got := [2]bool{state.OnStandby(in), state.Selectable(in)}; got != want {
			t.Errorf("instance %s: on standby and selectable are %v, want %v", id, got, want)
		}
	}
	if got := c.s.SnapshotFormat(); got != 7 {
		t.Errorf("the snapshot has format %d, want 7", got)
	}
}

// sampleAway returns a cluster whose instances are named after what has happened since they were withdrawn.
func sampleAway(t testing.TB) *cluster {
	c := sampleCluster4(t)
	for _, id := range []string{"away", "restored", "enrolled-again"} {
		c.must(c.token(id, "shop/web"))
		c.must(redeem(id, id, "shop/web"))
		c.must(&logv1.Entry{Op: &logv1.Entry_Endpoints{Endpoints: &logv1.Endpoints{Withdraw: []string{id}, AwaySince: timestamppb.New(time.Unix(3600, 0))}}})
	}
	c.must(&logv1.Entry{Op: &logv1.Entry_Endpoints{Endpoints: &logv1.Endpoints{Restore: []string{"restored"}}}})
	c.must(c.token("second", "shop/web"))
	c.must(redeem("second", "enrolled-again", "shop/web"))
	c.must(c.token("late", "shop/web"))
	c.must(redeem("late", "timed-later", "shop/web"))
	c.must(&logv1.Entry{Op: &logv1.Entry_Endpoints{Endpoints: &logv1.Endpoints{Withdraw: []string{"timed-later"}}}})
	c.must(&logv1.Entry{Op: &logv1.Entry_Endpoints{Endpoints: &logv1.Endpoints{
		Away: []string{"away", "restored", "timed-later", "unknown"}, AwaySince: timestamppb.New(time.Unix(7200, 0)),
	}}})
	return c
}

func TestAwaySince(t *testing.T) {
	c := sampleAway(t)
	for id, want := range map[string]int64{"away": 3600, "restored": 0, "enrolled-again": 0, "timed-later": 7200} {
		if in, _ := c.s.Instance(id); in.GetAwaySince().GetSeconds() != want {
			t.Errorf("instance %s is away since %v, want %d", id, in.GetAwaySince(), want)
		}
	}
	if got := c.s.SnapshotFormat(); got != 7 {
		t.Errorf("the snapshot has format %d, want 7", got)
	}
}

// sampleKeptValues returns a cluster in which the value of pay was replaced and then suspended, the replacement of mail was
// undone, and an edit restored the value of maps.
func sampleKeptValues(t testing.TB) *cluster {
	c := withCredentials(t)
	for _, name := range []string{"pay", "mail", "maps"} {
		c.must(c.value(name, "first", "incomplete"))
		c.must(c.replace(name, "second", "wide", "narrow"))
	}
	c.must(c.keep("pay", &logv1.CredentialCheck{Binding: []byte("complete"), Suspend: true}))
	c.must(c.onPrevious("mail", &logv1.PutCredential{Undo: true, ReplacedBinding: []byte("wide")}))
	c.must(c.keep("maps", &logv1.CredentialCheck{Undo: true}))
	return c
}
