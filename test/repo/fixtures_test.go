package repo_test

import (
	"crypto/sha256"
	"fmt"
	"os"
	"strings"
	"testing"
)

// TestReleasedFixtures checks that the fixtures of stored data are unchanged. The -update flag creates a missing
// fixture with the current code, so deleting a fixture would otherwise hide an incompatible change.
func TestReleasedFixtures(t *testing.T) {
	for _, line := range readLines(t, "test/repo/testdata/released-fixtures.sha256") {
		want, name, _ := strings.Cut(line, "  ")
		content, err := os.ReadFile(name)
		if err != nil {
			t.Errorf("%v; restore the fixture from Git, or correct its path in released-fixtures.sha256 if it has moved", err)
		} else if fmt.Sprintf("%x", sha256.Sum256(content)) != want {
			t.Errorf("%s belongs to a release and must not change; restore it from Git, and add another fixture for the new data", name)
		}
	}
}
