//go:build components

// Package egress_test checks egress control and credentials with unchanged third-party clients and servers.
package egress_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/loadgen"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
)

// build compiles a program in testdata, and returns its path.
func build(t testing.TB, name string) string {
	t.Helper()
	program := filepath.Join(t.TempDir(), name)
	if out, err := exec.Command("go", "build", "-o", program, "./testdata/"+name).CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	return program
}

// runScript runs a script in testdata as root, in its own network, mount and process namespaces, and returns its output.
func runScript(t testing.TB, script string, env ...string) string {
	t.Helper()
	testdata, err := filepath.Abs("testdata")
	if err != nil {
		t.Fatal(err)
	}
	cmd := exec.Command("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc",
		"timeout", "-k", "1", "1200", "bash", filepath.Join(testdata, script+".sh"))
	cmd.Env = append(append(os.Environ(), env...), "PATH="+zttest.Programs(t)+":"+os.Getenv("PATH"), "TESTDATA="+testdata)
	out, err := cmd.CombinedOutput()
	if err != nil || !strings.HasSuffix(string(out), "== done\n") {
		t.Fatalf("%v\n%s", err, out)
	}
	return string(out)
}

func TestEgress(t *testing.T) {
	client := build(t, "get")
	for _, script := range []string{"clients", "credentials", "ftp", "https", "passed"} {
		t.Run(script, func(t *testing.T) {
			zttest.ClaimSlot(t)
			t.Log(runScript(t, script, "GO_CLIENT="+client))
		})
	}
}

// TestSuggestKeepsCalls checks that every recorded call keeps working with the output of "ztctl suggest", or is named in a
// warning, and that unrecorded hosts and ports are refused. The calls are generated in testdata/calls.
func TestSuggestKeepsCalls(t *testing.T) {
	program := build(t, "calls")
	zttest.ClaimSlot(t)
	t.Log(runScript(t, "suggest", "GO_CLIENT="+program, fmt.Sprint("SEED=", trial.Seed(t)), fmt.Sprint("ROUNDS=", trial.Length(t, "ZT_ROUNDS", 2, 3))))
}

// BenchmarkHTTPS measures the cost of terminating the application's TLS. It alternates between http:// and https:// calls
// with a header credential. An intercepted https:// call can be the faster one, because Envoy parses it once instead of twice.
func BenchmarkHTTPS(b *testing.B) {
	for b.Loop() {
		for line := range strings.Lines(runScript(b, "throughput", "GO_CLIENT="+build(b, "get"), "LOAD="+build(b, "load"))) {
			var way string
			var plain, secure, ratio float64
			if _, err := fmt.Sscan(line, &way, &plain, &secure, &ratio); err != nil {
				continue
			}
			fmt.Printf("%s: %.0f requests/s over http://, %.0f over https://, ratio %.2f\n", way, plain, secure, ratio)
			if way == "intercepted" {
				loadgen.Goal(os.Stdout, "credential-https-throughput", ratio, "x", ">=", 0.8)
			}
		}
	}
}
