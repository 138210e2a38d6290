package agent_test

import (
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/agent"
)

func TestValidate(t *testing.T) {
	t.Parallel()
	_, err := agent.New(agent.Config{
		DataDir: "/" + strings.Repeat("x", 100), Workload: "web", Servers: []string{"ztd-1", ":1", "a:0", "ok:7401"},
		Address: "0.0.0.0", EgressAddress: "10.0.0.1", Envoy: agent.Envoy{Concurrency: -1, LogLevel: "loud", Grace: -1},
		Zone: "North", Weight: 1001, Subset: "v1.2", Advertise: "10.0.0.1:80",
	})
	if err == nil {
		t.Fatal("no error")
	}
	for _, want := range []string{
		"too long", `workload "web"`, `server "ztd-1"`, `server ":1"`, `server "a:0"`, `address "0.0.0.0"`,
		`egress address "10.0.0.1"`, "concurrency -1", `log level "loud"`, "grace -1",
		`zone "North"`, "weight 1001", `subset "v1.2"`, `advertised address "10.0.0.1:80"`, "must be forwarded from that address to the same port",
	} {
		if !strings.Contains(err.Error(), want) {
			t.Errorf("%q does not contain %q", err, want)
		}
	}
	if strings.Contains(err.Error(), "ok:7401") {
		t.Errorf("%q mentions a valid server", err)
	}
	if _, err := agent.New(agent.Config{}); err == nil || !strings.Contains(err.Error(), "data directory is missing") {
		t.Errorf("empty configuration: %v", err)
	}
}
