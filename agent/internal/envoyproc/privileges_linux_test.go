package envoyproc

import (
	"log/slog"
	"os"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

// TestEnvoyPrivileges checks that a process that the supervisor starts has no capability except
// CAP_NET_BIND_SERVICE and cannot gain any, and that the agent keeps its own capabilities.
func TestEnvoyPrivileges(t *testing.T) {
	t.Parallel()
	field := func(status, name string) uint64 {
		t.Helper()
		n, err := strconv.ParseUint(regexp.MustCompile(name + `:\s*(\w+)`).FindStringSubmatch(status)[1], 16, 64)
		if err != nil {
			t.Fatal(err)
		}
		return n
	}
	ownStatus := func() string {
		status, _ := os.ReadFile("/proc/self/status")
		return string(status)
	}
	before := field(ownStatus(), "CapEff")
	s := &Supervisor{options: Options{DataDir: t.TempDir()}, log: slog.New(slog.DiscardHandler)}
	var child strings.Builder
	cmd := exec.Command("/bin/cat", "/proc/self/status")
	cmd.Stdout = &child
	if err := s.runToEnd(cmd); err != nil {
		t.Fatal(err)
	}
	const lowPorts = 1 << unix.CAP_NET_BIND_SERVICE
	for _, set := range []string{"CapInh", "CapPrm", "CapEff", "CapAmb"} {
		if got := field(child.String(), set); got&^lowPorts != 0 {
			t.Errorf("%s of the child is %x", set, got)
		}
	}
	if field(child.String(), "CapEff") != before&lowPorts || field(child.String(), "NoNewPrivs") != 1 {
		t.Errorf("the agent has the capabilities %x, and its child has this status:\n%s", before, &child)
	}
	if after := field(ownStatus(), "CapEff"); after != before {
		t.Errorf("the agent's capabilities changed from %x to %x", before, after)
	}
}

func TestEnvoyEnvironment(t *testing.T) {
	want := map[string]bool{"TZ": true, "ENVOY_CGROUP_CPU_DETECTION": true, "AWS_SECRET_ACCESS_KEY": false, "HTTPS_PROXY": false, "TZ_TOKEN": false, "NOTIFY_SOCKET": false}
	for name := range want {
		t.Setenv(name, "value")
	}
	s := &Supervisor{options: Options{DataDir: t.TempDir()}, log: slog.New(slog.DiscardHandler)}
	out := &strings.Builder{}
	cmd := exec.Command("/usr/bin/env")
	cmd.Stdout = out
	if err := s.runToEnd(cmd); err != nil {
		t.Fatal(err)
	}
	for name, want := range want {
		if got := strings.Contains("\n"+out.String(), "\n"+name+"=value\n"); got != want {
			t.Errorf("the child process inherited %s: %t, want %t", name, got, want)
		}
	}
}
