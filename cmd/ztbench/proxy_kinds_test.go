package main

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/agent"
	zttestmesh "github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/xds"
)

// TestFeaturesMatchAgent checks that a simulated agent declares the same features as a real one.
func TestFeaturesMatchAgent(t *testing.T) {
	t.Parallel()
	m, dir := zttestmesh.New(t, zttestmesh.Config{}), zttestmesh.ShortDir(t)
	m.Apply(workloadDocument(callee, "{}"))
	cfg := agent.Config{
		DataDir: filepath.Join(dir, "agent"), Workload: callee.String(), Servers: []string{m.Servers[0].Addresses().Node},
		TokenFile: filepath.Join(dir, "token"), Address: m.Loopback(), OnDemand: true, DrainTimeout: -1,
	}
	if err := os.WriteFile(cfg.TokenFile, []byte(m.Token(cfg.Workload)), 0o600); err != nil {
		t.Fatal(err)
	}
	a, err := agent.New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithCancel(t.Context())
	ended := make(chan error)
	go func() { ended <- a.Run(ctx) }()
	defer func() { stop(); <-ended }()
	var want xds.Features
	m.Until("the agent to write its bootstrap configuration", func() bool {
		text, _ := os.ReadFile(filepath.Join(cfg.DataDir, "bootstrap.json"))
		node, err := nodeOf(text)
		want = xds.FeaturesOf(node)
		return err == nil
	})
	want.Intercepts, want.CallerAddress, want.CutsSilent = true, true, true // these need privileges
	node, err := instance{Kind: agents}.node()
	if got := xds.FeaturesOf(node); err != nil || got != want {
		t.Errorf("a simulated agent declares %+v (error %v), want %+v; update capability.Table", got, err, want)
	}
}

// TestInvalidOptions checks the errors for combinations of flags that cannot be measured.
func TestInvalidOptions(t *testing.T) {
	for args, want := range map[string]string{
		"run --proxies pods":                         "use agents, sidecars, mixed or bare",
		"run --proxies agents --against snapshot":    "use --against floor",
		"run --confirm":                              "only agents confirm",
		"run --proxies agents --confirm --plaintext": "omit --plaintext",
		"run --before /missing/ztbench":              "--before must name",
		"run --repeat 0":                             "--repeat must",
		"run --repeat 2 --churn 1":                   "runs only once",
		"run --namespace-size -1":                    "--namespace-size must",
		"open --proxies bare":                        "no lists of peers",
		"open --only wide":                           "valid experiments are instance",
		"open --envoy /missing/envoy":                "--envoy must name",
	} {
		cmd := root(nil, t.Output(), t.Output())
		cmd.SetArgs(strings.Fields(args))
		if err := cmd.ExecuteContext(t.Context()); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want an error with %q", args, err, want)
		}
	}
}
