package testcache_test

import (
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/testcache"
)

// callerEnv tells a copy of this test binary where to call Disable.
const callerEnv = "ZT_DISABLE_CACHE_IN"

func TestMain(m *testing.M) {
	if os.Getenv(callerEnv) == "TestMain" {
		testcache.Disable()
	}
	m.Run()
}

// TestDisable runs itself twice with the go command, and checks whether the second run reuses the first result.
func TestDisable(t *testing.T) {
	if caller := os.Getenv(callerEnv); caller != "" {
		if caller == "test" {
			testcache.Disable()
		}
		return
	}
	for caller, wantCached := range map[string]bool{"nowhere": true, "test": false, "TestMain": false} {
		var out []byte
		for range 2 {
			cmd := exec.CommandContext(t.Context(), "go", "test", "-trimpath", "-vet=off", "-ldflags=-w", "-run=^TestDisable$", ".")
			cmd.Env = append(os.Environ(), "CGO_ENABLED=0", callerEnv+"="+caller)
			var err error
			if out, err = cmd.CombinedOutput(); err != nil {
				t.Fatalf("%s: %v\n%s", cmd, err, out)
			}
		}
		if cached := strings.Contains(string(out), "(cached)"); cached != wantCached {
			t.Errorf("with Disable called in %s, the second run printed %q; want cached = %t", caller, out, wantCached)
		}
	}
}
