package warnings

import (
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestRoutingWarnings checks which mode is in effect for each default and routing field, and that only
// connected, intercepting agents and sidecars count as too old.
func TestRoutingWarnings(t *testing.T) {
	proxies := []*ztv1.Proxy{
		{Instance: "vm", Workload: "shop/a", Connected: true, Intercepts: true},
		{Instance: "pod", Workload: "shop/b", Connected: true, Pod: "east/shop/b"},
		{Instance: "new", Connected: true, Intercepts: true, Transparent: true},
		{Instance: "explicit", Connected: true},
		{Instance: "gone", Intercepts: true},
	}
	for _, tt := range []struct{ fallback, field, want string }{
		{"", "", warnRoutingByName},
		{"", "name", ""},
		{"", "address", warnOldAgents},
		{"address", "", warnOldAgents},
		{"address", "name", ""},
	} {
		v := view.New("shop.example")
		v.Index = v.Index.WithDefaultRouting(tt.fallback)
		v = v.With([]*spec.Document{{Document: &ztv1.Document{
			Kind: spec.KindMesh, Metadata: &ztv1.Metadata{Namespace: "mesh", Name: "mesh"}, Spec: &ztv1.Document_Mesh{Mesh: &ztv1.Mesh{Routing: tt.field}},
		}}}, nil)
		got := append(routingWarnings(&Snapshot{View: v, Proxies: proxies}), &ztv1.Warning{})[0]
		if got.Code != tt.want || tt.want == warnOldAgents && !strings.HasSuffix(got.Message, ": vm (shop/a), pod (shop/b)") {
			t.Errorf("%+v: got %v", tt, got)
		}
	}
}
