//go:build linux

package agent_test

import (
	"errors"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// adopting returns a copy of cfg whose Envoy outlives the agent, but not the test.
func adopting(t *testing.T, cfg agent.Config) agent.Config {
	t.Helper()
	cfg = withEnvoy(t, cfg)
	cfg.Envoy.Adopt = true
	t.Cleanup(func() { check(t, agent.StopEnvoy(cfg)) })
	return cfg
}

// waitReady waits until the instance is ready.
func (r *running) waitReady(t *testing.T) *running {
	t.Helper()
	r.waitServing(t)
	mesh.Until(t, "the instance is ready", func() bool {
		select {
		case <-r.agent.Ready():
			return true
		default:
			return false
		}
	})
	return r
}

// detach ends the agent and leaves its Envoy running.
func (r *running) detach(t *testing.T) {
	t.Helper()
	r.agent.Detach()
	<-r.ended
	check(t, r.err)
}

// TestAdoption checks that Envoy serves between two agents, and that the second agent supervises it like its own.
func TestAdoption(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "1h")
	web := start(t, c.config(t, "shop/web"))
	web.waitServing(t)
	cfg := adopting(t, c.config(t, "shop/orders"))
	cfg.DeregisterOnExit = true
	first := start(t, cfg).waitReady(t)
	pid := first.envoyPID(t, 1)
	if err := agent.StopEnvoy(cfg); !errors.Is(err, agent.ErrRunning) {
		t.Errorf("StopEnvoy beside a running agent: %v", err)
	}
	first.detach(t)
	must(dial(t, web.cfg.DataDir, net.JoinHostPort(cfg.Address, "8080")))(t)

	copied := agent.Config{DataDir: filepath.Join(mesh.ShortDir(t), "copy")}
	check(t, exec.Command("cp", "-a", cfg.DataDir, copied.DataDir).Run())
	check(t, agent.StopEnvoy(copied))

	second := start(t, cfg).waitReady(t)
	if got := second.lines("envoy adopted"); len(got) != 1 || got[0].PID != pid || len(second.lines("envoy started")) > 0 {
		t.Fatalf("the agent did not adopt process %d", pid)
	}
	check(t, syscall.Kill(pid, syscall.SIGKILL))
	pid = second.envoyPID(t, 1)
	second.detach(t) // Envoy is still starting

	third := start(t, cfg).waitReady(t)
	third.stop()
	mesh.Until(t, "Envoy has stopped with the agent", func() bool { return !alive(pid) })
	if len(third.lines("envoy started")) > 0 || len(c.instances("shop/orders")) > 0 {
		t.Error("the last agent started an Envoy, or did not deregister")
	}
}

// TestAbandonedEnvoy checks the operations that must stop an Envoy without an agent.
func TestAbandonedEnvoy(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "1h")
	for name, operation := range map[string]func(*testing.T, agent.Config){
		"StopEnvoy":  func(t *testing.T, cfg agent.Config) { check(t, agent.StopEnvoy(cfg)) },
		"Deregister": func(t *testing.T, cfg agent.Config) { check(t, agent.Deregister(t.Context(), cfg)) },
		"start without Envoy": func(t *testing.T, cfg agent.Config) {
			start(t, agent.Config{DataDir: cfg.DataDir}).waitServing(t)
		},
		"new instance": func(t *testing.T, cfg agent.Config) {
			check(t, os.RemoveAll(cfg.DataDir))
			c.tokenFile(t, cfg.Workload, cfg.TokenFile)
			start(t, cfg).waitReady(t)
		},
	} {
		t.Run(name, func(t *testing.T) {
			cfg := adopting(t, c.config(t, "shop/web"))
			r := start(t, cfg).waitReady(t)
			r.detach(t)
			pid := r.envoyPID(t, 1)
			if !alive(pid) {
				t.Fatal("Envoy ended with the agent")
			}
			if got := must(agent.ReadStatus(cfg.DataDir, time.Now()))(t).AbandonedEnvoy; !slices.Equal(got, []int{pid}) {
				t.Errorf("the status lists the abandoned processes %v, want %d", got, pid)
			}
			operation(t, cfg)
			mesh.Until(t, "Envoy has stopped", func() bool { return !alive(pid) })
		})
	}
}
