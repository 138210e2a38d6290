package xds_test

import (
	"slices"
	"testing"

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
