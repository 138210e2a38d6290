package repo_test

import (
	"crypto/sha256"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// releasedFixture matches the files in a release's directory, and the fixtures of the released log formats.
var releasedFixture = regexp.MustCompile(`/testdata/[0-9a-f]{8}/|^(store/state|controlplane/spec)/testdata/format-[1-6][.-]`)

// TestReleasedFixtures checks that the fixtures of stored data are unchanged. The -update flag creates a missing
// fixture with the current code, so deleting a fixture would otherwise hide an incompatible change. The checksums also
// cover the lists of the released log formats and of the released Go API.
func TestReleasedFixtures(t *testing.T) {
	listed := map[string]bool{}
	for _, line := range readLines(t, "test/repo/testdata/released-fixtures.sha256") {
		want, name, _ := strings.Cut(line, "  ")
		listed[name] = true
		content, err := os.ReadFile(name)
		if err != nil {
			t.Errorf("%v; restore the fixture from Git, or correct its path in released-fixtures.sha256 if it has moved", err)
		} else if fmt.Sprintf("%x", sha256.Sum256(content)) != want {
			t.Errorf("%s belongs to a release and must not change; restore it from Git, and add another fixture for the new data", name)
		}
	}
	err := filepath.WalkDir(".", func(name string, d fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case d.IsDir() && name != "." && (strings.HasPrefix(d.Name(), ".") || d.Name() == "node_modules"):
			return fs.SkipDir
		case !d.IsDir() && releasedFixture.MatchString(filepath.ToSlash(name)) && !listed[filepath.ToSlash(name)]:
			t.Errorf("%s is named after a release or a released log format, but released-fixtures.sha256 does not list it; "+
				"new data belongs to a new format, as docs/development/formats.md explains", name)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
}
