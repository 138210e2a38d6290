package main

import (
	"fmt"
	"strings"
	"syscall"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
)

// TestStatusOfUnresponsiveAgent checks that a status without the agent's response does not look like a complete one.
func TestStatusOfUnresponsiveAgent(t *testing.T) {
	h := newHost(t, "")
	h.start()
	await := func(want, unwanted string) {
		t.Helper()
		poll.Wait(t, mesh.Patience, "the status", func() error {
			if out, err := h.ztagent("status"); err != nil || !strings.Contains(out, want) || strings.Contains(out, unwanted) {
				return fmt.Errorf("got %v and this output, want %q without %q:\n%s", err, want, unwanted, out)
			}
			return nil
		})
	}
	pid := h.status().AgentPID
	h.check(syscall.Kill(pid, syscall.SIGSTOP))
	defer syscall.Kill(pid, syscall.SIGCONT)
	await("not responding", "stops serving")
	h.check(syscall.Kill(pid, syscall.SIGCONT))
	await("port http:", "not responding")
}
