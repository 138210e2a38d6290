package xds_test

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/xds"
)

// TestReleasedListeners checks that released agents and proxies without an agent keep their listeners in a mesh that
// routes by name. Envoy drains the connections of a listener that changes, and an upgrade of the servers must not
// cause that. The file holds the listeners' versions from before routing by address, so -update does not rewrite it.
func TestReleasedListeners(t *testing.T) {
	text, err := os.ReadFile("testdata/released.yaml")
	check(t, err)
	var got strings.Builder
	for _, proxy := range []struct {
		name     string
		secrets  xds.SecretSource
		features xds.Features
	}{
		{"agentless", xds.FromADS, xds.Features{InternalListeners: true}},
		{"agent", xds.FromAgent, xds.Features{InternalListeners: true}},
		{"intercepting", xds.FromAgent, xds.Features{InternalListeners: true, CutsSilent: true, Intercepts: true}},
		{"pod", xds.FromAgent, xds.Features{InternalListeners: true, Pod: true}},
	} {
		var conf xds.Config
		decode(t, text, &conf)
		built, err := xds.Build(&conf, xds.Instance{ID: "i", Address: "192.0.2.1", Egress: "127.0.0.1", Secrets: proxy.secrets, Features: proxy.features})
		check(t, err)
		for _, r := range built.All() {
			// The classifier's internal listeners are new, and adding a listener drains nothing.
			if r.Type == xds.ListenerType && !strings.HasPrefix(r.Name, "out/sort/") {
				fmt.Fprintln(&got, proxy.name, r.Name, r.Version)
			}
		}
	}
	want, err := os.ReadFile("testdata/released.listeners")
	check(t, err)
	if diff := cmp.Diff(string(want), got.String()); diff != "" {
		t.Errorf("upgrading the servers would drain these listeners (-released +built):\n%s", diff)
	}
}
