//go:build system

// Package workloadapi_test calls the agents' Workload API through the Python SPIFFE library, as two Unix
// users on one host. It requires root.
package workloadapi_test

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

const spec = `apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec: {}
`

// TestPython checks that each of two Unix users can obtain the identity of its own workload, but not the
// other user's.
func TestPython(t *testing.T) {
	library, err := filepath.Abs("../../../.bin/spiffe")
	if err != nil {
		t.Fatal(err)
	}
	if _, err := os.Stat(library); err != nil {
		t.Fatalf("%v: run make test-part PART=hosts, which installs it", err)
	}
	m := mesh.New(t, mesh.Config{})
	m.Apply(spec)
	users := map[string]int{"web": 54001, "orders": 54002}
	sockets := map[string]string{}
	for name, uid := range users {
		dir := mesh.ShortDir(t)
		if err := os.Chmod(dir, 0o755); err != nil { // other users must be able to reach the socket
			t.Fatal(err)
		}
		token := filepath.Join(dir, "token")
		if err := os.WriteFile(token, []byte(m.Token("shop/"+name)), 0o600); err != nil {
			t.Fatal(err)
		}
		log := &mesh.Log{}
		sockets[name] = filepath.Join(dir, "run", "workload.sock")
		a, err := agent.New(agent.Config{
			DataDir: filepath.Join(dir, "state"), Workload: "shop/" + name, Servers: []string{m.Servers[0].Addresses().Node}, TokenFile: token,
			Address: m.Loopback(), WorkloadAPI: sockets[name], User: fmt.Sprint(uid), Proxyless: true, Logger: slog.New(slog.NewTextHandler(log, nil)),
		})
		if err != nil {
			t.Fatal(err)
		}
		ctx, stop := context.WithCancel(context.Background())
		ended := make(chan error, 1)
		go func() { ended <- a.Run(ctx) }()
		t.Cleanup(func() {
			stop()
			if err := <-ended; err != nil || t.Failed() {
				t.Errorf("agent of %s: %v\n%s", name, err, log)
			}
		})
		<-a.Ready()
	}
	for name, uid := range users {
		for owner, socket := range sockets {
			client := exec.Command("python3", "-W", "ignore", "testdata/client.py", fmt.Sprint(uid))
			client.Env = append(os.Environ(), "PYTHONPATH="+library, "SPIFFE_ENDPOINT_SOCKET=unix://"+socket)
			out, err := client.CombinedOutput()
			id := "spiffe://shop.example/ns/shop/sa/" + name + "\n"
			switch {
			case name == owner && (err != nil || string(out) != id+id):
				t.Errorf("%s: %v\n%s", name, err, out)
			case name != owner && (err == nil || !strings.Contains(string(out), fmt.Sprintf("user %d is not allowed to use the identity", uid))):
				t.Errorf("%s at the socket of %s: %v\n%s", name, owner, err, out)
			}
		}
	}
}
