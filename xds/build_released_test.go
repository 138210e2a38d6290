package xds_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/encoding/protojson"

	"github.com/ztmesh/ztmesh/internal/wire/capability"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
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

// featuresOf returns the features that a bootstrap file declares.
func featuresOf(t *testing.T, file string) xds.Features {
	t.Helper()
	text, err := os.ReadFile(file)
	check(t, err)
	var bootstrap struct{ Node json.RawMessage }
	check(t, json.Unmarshal(text, &bootstrap))
	node := &corev3.Node{}
	check(t, protojson.Unmarshal(bootstrap.Node, node))
	return xds.FeaturesOf(node)
}

// TestReleasedFeatures checks the table of capabilities against bootstrap files that releases wrote with their default settings.
func TestReleasedFeatures(t *testing.T) {
	for file, want := range map[string]capability.Set{
		"../agent/testdata/c678d4a8/bootstrap.json":           capability.Of(capability.ReleaseC678d4a8, capability.Intercepting, capability.ByDefault),
		"../cmd/ztctl/testdata/c678d4a8/batch/bootstrap.json": capability.Of(capability.ReleaseC678d4a8, capability.Agentless, capability.ByDefault),
		"../cmd/ztctl/testdata/624cc9fd/batch/bootstrap.json": capability.Of(capability.Release624cc9fd, capability.Agentless, capability.ByDefault),
	} {
		if diff := cmp.Diff(featuresOf(t, file), xds.Features(want)); diff != "" {
			t.Errorf("%s: the features differ (-released +table):\n%s", file, diff)
		}
	}
}

// TestReleasedBootstraps is like TestReleasedListeners for the proxies of release c678d4a8, and also covers a gateway.
// It takes their features from the bootstrap files that the release wrote.
func TestReleasedBootstraps(t *testing.T) {
	const golden = "testdata/c678d4a8/listeners.txt"
	intercepting := featuresOf(t, "../agent/testdata/c678d4a8/bootstrap.json")
	agent := intercepting
	agent.Intercepts, agent.CallerAddress = false, false
	pod := agent
	pod.Pod, pod.DualStack = true, true

	text, err := os.ReadFile("testdata/released.yaml")
	check(t, err)
	var got strings.Builder
	for _, proxy := range []struct {
		name     string
		secrets  xds.SecretSource
		features xds.Features
	}{
		{"agentless", xds.FromADS, featuresOf(t, "../cmd/ztctl/testdata/c678d4a8/batch/bootstrap.json")},
		{"agent", xds.FromAgent, agent},
		{"intercepting", xds.FromAgent, intercepting},
		{"pod", xds.FromAgent, pod},
		{"gateway", xds.FromAgent, agent},
	} {
		conf := &xds.Config{}
		if decode(t, text, conf); proxy.name == "gateway" {
			conf = xdstest.PublicConfig()
		}
		built, err := xds.Build(conf, xds.Instance{ID: "i", Address: "192.0.2.1", Egress: "127.0.0.1", Secrets: proxy.secrets, Features: proxy.features})
		check(t, err)
		for _, r := range built.All() {
			if r.Type == xds.ListenerType {
				fmt.Fprintln(&got, proxy.name, r.Name, r.Version)
			}
		}
	}
	if _, err := os.Stat(golden); *update && errors.Is(err, os.ErrNotExist) {
		check(t, os.MkdirAll("testdata/c678d4a8", 0o755))
		check(t, os.WriteFile(golden, []byte(got.String()), 0o644))
	}
	want, err := os.ReadFile(golden)
	check(t, err)
	// The upgrade notes announce one exception. On a port with TrustedHops, the release took a load balancer's address for the
	// client's, and only the listener determines the address in the logs and the rate limits.
	exception := "gateway " + xds.PublicRoutes(xdstest.BalancedPort) + " "
	for line := range strings.Lines(string(want)) { // adding a listener drains nothing
		if !strings.HasPrefix(line, exception) && !strings.Contains("\n"+got.String(), "\n"+line) {
			t.Errorf("upgrading the servers would drain this listener: %s", line)
		}
	}
}
