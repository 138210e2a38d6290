package state_test

import (
	"bytes"
	"errors"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// format5Changes has one function for each addition of format 5. Each function returns an entry that uses the
// addition, and may first apply entries of older formats.
var format5Changes = []func(*cluster) *logv1.Entry{
	func(c *cluster) *logv1.Entry {
		e := c.put(doc("Mesh", "mesh", "mesh", "quotas"))
		e.GetApply().DocumentsFormat = 5
		return e
	},
	func(c *cluster) *logv1.Entry {
		next := c.s.NextVirtualAddress()
		c.must(applyEntry(&logv1.Apply{ValidatedAt: c.s.Revision(), VirtualAddresses: []*logv1.VirtualAddress{
			{Service: "bank/old", Number: next}, {Service: "bank/unused", Number: next + 1},
		}}))
		return applyEntry(&logv1.Apply{ValidatedAt: c.s.Revision(), ReleasedAddresses: []string{"bank/old", "bank/unused"}})
	},
	func(*cluster) *logv1.Entry {
		return &logv1.Entry{Op: &logv1.Entry_Place{Place: &logv1.Place{Instance: "n", ProvenAddress: "192.0.2.9"}}}
	},
	func(*cluster) *logv1.Entry {
		return &logv1.Entry{Op: &logv1.Entry_Place{Place: &logv1.Place{Instance: "n", EgressAddress: "127.0.0.2"}}}
	},
	func(c *cluster) *logv1.Entry {
		c.must(c.token("p", "shop/web"))
		e := redeem("p", "p", "shop/web")
		e.GetRedeem().Instance.ProvenAddress = "192.0.2.10"
		return e
	},
	func(*cluster) *logv1.Entry {
		e := putAdmin("viewer", "key")
		a := e.GetPutAdmin().Admin
		a.Name, a.AddedBy, a.AddedByLogin = "guest", "anna-1", "corp/anna"
		a.Login, a.Expires = "corp/anna", timestamppb.New(epoch.Add(24*time.Hour))
		return e
	},
}

// sampleCluster5 returns a cluster with every feature of format 5.
func sampleCluster5(t testing.TB) *cluster {
	c := sampleCluster4(t)
	for _, change := range format5Changes {
		c.must(change(c))
	}
	c.must(applyEntry(&logv1.Apply{ValidatedAt: c.s.Revision(), VirtualAddresses: []*logv1.VirtualAddress{
		{Service: "bank/new", Number: c.s.VirtualAddress("bank/old"), Replaces: "bank/old"},
	}}))
	return c
}

// TestFormat5 checks that each addition of format 5 is rejected in an entry that declares format 4, and that
// later snapshots have format 5.
func TestFormat5(t *testing.T) {
	changes := slices.Clone(format5Changes)
	for _, s := range []*logv1.KubernetesService{affinityService(), mixedService()} {
		changes = append(changes, func(*cluster) *logv1.Entry {
			return facts(&logv1.KubernetesFacts{Cluster: s.Cluster, PutServices: []*logv1.KubernetesService{s}})
		})
	}
	for i, change := range changes {
		c := sampleCluster4(t)
		e := change(c)
		e.Format, e.When = 4, timestamppb.New(c.now)
		if _, r := state.Apply(c.s, c.s.Index()+1, e); !errors.Is(r.Err, state.ErrInvalid) {
			t.Errorf("change %d as format 4: got %v, want %v", i, r.Err, state.ErrInvalid)
		}
		e.Format = 5
		c.must(e)
		if got := formatOf(t, snapshotOf(t, c.s)); got != 5 {
			t.Errorf("change %d: the snapshot has format %d, want 5", i, got)
		}
	}
}

func affinityService() *logv1.KubernetesService {
	return &logv1.KubernetesService{Cluster: "east", Namespace: "shop", Name: "cart", Address: "192.0.2.1", ClientAffinity: true}
}

func mixedService() *logv1.KubernetesService {
	return &logv1.KubernetesService{Cluster: "east", Namespace: "shop", Name: "web", Address: "192.0.2.2", Ports: []*logv1.KubernetesPort{{
		Port: 80, Target: 8080, Endpoints: []*logv1.KubernetesEndpoint{
			{Address: "198.51.100.1", Target: 8081, Workload: "shop/web"},
			{Address: "198.51.100.2", Target: 8080, Workload: "shop/web", NoSidecar: true, Zone: "a"},
		},
	}}}
}

// sampleRouting returns a cluster that routes by address.
func sampleRouting(t testing.TB) *cluster {
	c, op := &cluster{t: t, s: state.New(), now: epoch}, initOp()
	op.DefaultRouting = "address"
	c.must(&logv1.Entry{Op: &logv1.Entry_Init{Init: op}})
	c.must(facts(&logv1.KubernetesFacts{Cluster: "east", PutServices: []*logv1.KubernetesService{affinityService(), mixedService()}}))
	return c
}

func TestDefaultRouting(t *testing.T) {
	for want, c := range map[string]*cluster{"": newCluster(t), "address": sampleRouting(t)} {
		s, err := state.Read(bytes.NewReader(snapshotOf(t, c.s)))
		if err != nil {
			t.Fatal(err)
		}
		if got := s.DefaultRouting(); got != want {
			t.Errorf("default routing after a snapshot = %q, want %q", got, want)
		}
	}
	if got := state.FormatOf(sampleRouting(t).log[0]); got != 5 {
		t.Errorf("an Init entry with a default routing mode has format %d, want 5", got)
	}
}
