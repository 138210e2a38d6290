// Package repo_test checks the repository as a whole: import rules, failpoints, the JSON Schema, and the
// examples and links in the manual.
package repo_test

import (
	"fmt"
	"os"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/testcache"
)

// TestMain runs the tests in the repository root, so that they read and report paths relative to it.
func TestMain(m *testing.M) {
	testcache.Disable() // the cache would look for those paths in the package's directory
	if err := os.Chdir("../.."); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	m.Run()
}
