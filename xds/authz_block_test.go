package xds_test

import (
	"slices"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/rbactest"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestUserBlockChangesOneResource checks that adding a Block for users leaves the listeners, the clusters and the JWT
// filter as they are, so that no connection drains and no request waits for keys.
func TestUserBlockChangesOneResource(t *testing.T) {
	conf := xdstest.RulesConfig("127.0.0.1:1", xds.Rule{Grant: "shop/all", Callers: xds.Callers{Any: true}})
	instance := xds.Instance{ID: "i", Address: "127.0.0.1", Egress: "127.0.0.1", Secrets: xds.FromADS}
	before, err := xds.Build(conf, instance)
	check(t, err)
	conf.Inbound[0].Blocks = []xds.Block{xdstest.UserBlock("mallory", "one", "sub", "mallory")}
	after, err := xds.Build(conf, instance)
	check(t, err)
	var changed []string
	for _, r := range after.All() {
		if old := before.Get(r.Type, r.Name); old == nil || old.Version != r.Version {
			changed = append(changed, r.Name)
		}
	}
	if want := []string{xds.UserBlockName(conf.Workload, conf.Inbound[0].Name)}; !slices.Equal(changed, want) {
		t.Errorf("adding a Block changed the resources %q, want %q", changed, want)
	}
}

// TestEgressBlockOutlastsItsFilter checks that a call to an external service stays blocked if the proxy loses the Block's
// filter before it gets the next policy. The shadow rules must not depend on the Block.
func TestEgressBlockOutlastsItsFilter(t *testing.T) {
	conf := xdstest.EgressConfig(
		xds.Egress{Service: "shop/maps", Hosts: []string{"maps.example"}, Port: 443, Protocol: xds.HTTP},
		xds.Egress{Service: "shop/pay", Hosts: []string{"pay.example"}, Port: 443, Protocol: xds.HTTP},
	)
	conf.Egress[1].Shadow = &xds.Shadow{Rules: conf.Egress[1].Rules}
	free := xdstest.MustBuild(t, conf)
	conf.Egress[1].Blocks = []xds.Block{{Name: "shop/stop"}}
	mixed := xdstest.MustBuild(t, conf)
	if mixed.Get(xds.ExtensionType, xds.EgressShadow).Version != free.Get(xds.ExtensionType, xds.EgressShadow).Version {
		t.Error("the Block has changed the shadow rules")
	}
	(*mixed)[xds.ExtensionType][xds.EgressBlocks] = free.Get(xds.ExtensionType, xds.EgressBlocks)
	proxy, err := rbactest.Load(mixed)
	check(t, err)
	for host, want := range map[string]string{"pay.example": "block:shop/stop", "maps.example": "grant:shop/maps"} {
		v, err := proxy.Outbound(xds.EgressPort, rbactest.Request{Method: "GET", Path: "/", Authority: host})
		if check(t, err); v.Policy != want || v.Allowed != (host == "maps.example") {
			t.Errorf("%s: got %+v, want %s", host, v, want)
		}
	}
}
