package hostnet

import (
	"testing"

	"github.com/ztmesh/ztmesh/agent/intercept"
)

func TestPortReopensWithoutWholeUpdate(t *testing.T) {
	t.Parallel()
	i := &Interceptor{applied: intercept.Rules{Workload: "shop/db", NotListening: map[uint16]intercept.Admitted{5432: {}}}}
	i.closed.Store(new([]exceptedPort))
	var loaded []intercept.Rules
	for range 2 {
		if err := i.updateClosedPorts(func(r intercept.Rules) error { loaded = append(loaded, r); return nil }); err != nil {
			t.Fatal(err)
		}
	}
	if len(loaded) != 1 || loaded[0].Workload != "shop/db" || len(loaded[0].NotListening) != 0 {
		t.Errorf("loaded %+v, want the same rules once, without the closed port", loaded)
	}
}
