package api

import (
	"slices"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestRolloutNamesMissingResources checks that only a late proxy's own namespace learns what the proxy lacks.
func TestRolloutNamesMissingResources(t *testing.T) {
	t.Parallel()
	const missing = "route in/http (not requested by Envoy)"
	m := newTwoTeams(t)
	m.proxies[dbInstance] = &ztv1.HeldProxy{Proxy: &ztv1.Proxy{Server: "s", Differs: []string{missing}}}
	revision := applyYAML(t, m.log, grantYAML("shop", "h", "other/db", "orders", "/b")+grantYAML("other", "h", "shop/web", "db", "/c"))
	for namespace, want := range map[string]string{
		"other": "other/db " + dbInstance + " is waiting for " + missing,
		"shop":  "1 remaining proxy is in another namespace",
	} {
		rollout, err := m.server.RolloutIn(revision, namespace)
		if err != nil {
			t.Fatal(err)
		}
		if confirmed, affected, delays := rollout(); affected-confirmed != 1 || !slices.Equal(delays, []string{want}) {
			t.Errorf("%s: got %d of %d proxies and the delays %q, want one remaining proxy and %q", namespace, confirmed, affected, delays, want)
		}
	}
}

func TestConnectedProxies(t *testing.T) {
	t.Parallel()
	at := func(revision uint64) *ztv1.HeldProxy {
		p := &ztv1.Progress{Revision: revision}
		return &ztv1.HeldProxy{Proxy: &ztv1.Proxy{Server: "s"}, Sent: p, Acked: p, Enforced: p}
	}
	for name, c := range map[string]struct {
		proxy              *ztv1.HeldProxy
		confirmed, lagging int
	}{"disconnected": {nil, 0, 0}, "behind": {at(6), 0, 1}, "up to date": {at(7), 1, 0}} {
		m := newTwoTeams(t)
		m.proxies[dbInstance] = c.proxy
		if confirmed, lagging := m.server.ConnectedProxies(7, "other", []spec.Ref{{Namespace: "other", Name: "db"}}); len(confirmed) != c.confirmed || len(lagging) != c.lagging {
			t.Errorf("%s: got %v and %v, want %d confirmed and %d lagging proxies", name, confirmed, lagging, c.confirmed, c.lagging)
		}
	}
}
