//go:build components

// Package egress_test checks egress control and credentials with unchanged third-party clients and servers.
package egress_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest"
)

// TestEgress runs the scripts in testdata as root, each in its own network, mount and process namespaces.
func TestEgress(t *testing.T) {
	testdata, err := filepath.Abs("testdata")
	if err != nil {
		t.Fatal(err)
	}
	client := filepath.Join(t.TempDir(), "get")
	if out, err := exec.Command("go", "build", "-o", client, "./testdata/get").CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	for _, script := range []string{"clients", "credentials"} {
		t.Run(script, func(t *testing.T) {
			zttest.ClaimSlot(t)
			cmd := exec.Command("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc",
				"timeout", "-k", "1", "1200", "bash", filepath.Join(testdata, script+".sh"))
			cmd.Env = append(os.Environ(), "PATH="+zttest.Programs(t)+":"+os.Getenv("PATH"), "TESTDATA="+testdata, "GO_CLIENT="+client)
			out, err := cmd.CombinedOutput()
			if err != nil || !strings.HasSuffix(string(out), "== done\n") {
				t.Fatalf("%v\n%s", err, out)
			}
			t.Logf("%s", out)
		})
	}
}
