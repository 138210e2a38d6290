//go:build linux

package main

import (
	"fmt"
	"regexp"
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
	whileStopped := func(pid int, want, unwanted string) {
		t.Helper()
		h.check(syscall.Kill(pid, syscall.SIGSTOP))
		defer func() { h.check(syscall.Kill(pid, syscall.SIGCONT)) }()
		poll.Wait(t, mesh.Patience, "the status", func() error {
			if out, err := h.ztagent("status"); err != nil || !regexp.MustCompile(want).MatchString(out) || strings.Contains(out, unwanted) {
				return fmt.Errorf("got %v and this output, want %q without %q:\n%s", err, want, unwanted, out)
			}
			return nil
		})
	}
	p := h.status()
	whileStopped(p.AgentPID, "(?s)not responding.*serves for", "stops serving")
	whileStopped(p.PID, "(?s)parent process is not responding.*port http:", "agent is not responding") // the agent responds without its parent
}
