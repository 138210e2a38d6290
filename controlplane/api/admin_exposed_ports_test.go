package api

import (
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/testing/protocmp"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// TestPodsWithoutSidecar checks that the audit lists pods only while meshed callers can reach them, and only for
// admins who may see their namespace.
func TestPodsWithoutSidecar(t *testing.T) {
	docs, problems := spec.Parse([]spec.File{{Content: []byte(`
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: db}, spec: {serves: [{name: sql, port: 5432, protocol: tcp}]}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Exception, metadata: {namespace: shop, name: e}, spec: {
  finding: plaintext, subject: "db:sql", peers: [192.0.2.0/24], owner: o, reason: r, until: "2030-01-01T00:00:00Z"}}`)}})
	if len(problems) > 0 {
		t.Fatal(problems)
	}
	st := state.New()
	for _, e := range []*logv1.Entry{
		{Op: &logv1.Entry_Init{Init: &logv1.Init{TrustDomain: "shop.example", ClusterId: "c", Admin: &logv1.Admin{Name: "a", Role: "admin"}}}},
		{Op: &logv1.Entry_KubernetesFacts{KubernetesFacts: &logv1.KubernetesFacts{Cluster: "east", PutServices: []*logv1.KubernetesService{{
			Cluster: "east", Namespace: "shop", Name: "db", Ports: []*logv1.KubernetesPort{{Endpoints: []*logv1.KubernetesEndpoint{
				{Address: "192.0.2.1", Target: 5432, Workload: "shop/db"}, {Address: "192.0.2.2", Target: 5432, Workload: "shop/db", NoSidecar: true},
			}}},
		}}}}},
	} {
		var r state.Result
		e.Format = state.Format
		if st, r = state.Apply(st, st.Index()+1, e); r.Err != nil {
			t.Fatal(r.Err)
		}
	}
	listed := []*ztv1.PodsWithoutSidecar{{Workload: "shop/db", Port: "sql", Service: "east/shop/db", Addresses: []string{"192.0.2.2"}, Exceptions: []string{"shop/e"}}}
	for _, c := range []struct {
		routing string
		year    int
		visible bool
		want    []*ztv1.PodsWithoutSidecar
	}{
		{spec.RoutingAddress, 2029, true, listed},
		{spec.RoutingName, 2029, true, nil},
		{spec.RoutingAddress, 2030, true, nil},
		{spec.RoutingAddress, 2029, false, nil},
	} {
		ix, now := policy.New("shop.example", docs).WithDefaultRouting(c.routing), time.Date(c.year, 6, 1, 0, 0, 0, 0, time.UTC)
		if diff := cmp.Diff(c.want, podsWithoutSidecar(st, ix, now, func(...string) bool { return c.visible }), protocmp.Transform()); diff != "" {
			t.Errorf("%+v: the pods (-want +got):\n%s", c, diff)
		}
	}
}
