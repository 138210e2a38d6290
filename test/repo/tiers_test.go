package repo_test

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// testSources returns the text of every Go test file, by path.
func testSources(t *testing.T) map[string]string {
	t.Helper()
	sources := map[string]string{}
	err := filepath.WalkDir(".", func(name string, d fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case d.IsDir():
			return skipFolder(name)
		case !strings.HasSuffix(name, "_test.go"):
			return nil
		}
		text, err := os.ReadFile(name)
		sources[filepath.ToSlash(name)] = string(text)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return sources
}

// TestSeedsAreRepeatable finds tests that choose their own seed, because their failures could not be replayed.
func TestSeedsAreRepeatable(t *testing.T) {
	own := regexp.MustCompile(`rapid\.(Make)?Check\(|Getenv\("ZT_SEED|(seed :?= .*|New(PCG|Source)\([^)]*)(\brand\.(Uint|Int|N\()|time\.Now)`)
	for file, text := range testSources(t) {
		if found := own.FindString(text); found != "" && file != "test/repo/tiers_test.go" {
			t.Errorf("%s contains %q; use rapidtest.Check or trial.Seed instead", file, found)
		}
	}
}

// TestChildrenOutliveThreads finds tests that set Pdeathsig themselves. The kernel sends that signal when the thread
// that started the child exits, and the agent terminates a thread whenever one of its child processes exits.
func TestChildrenOutliveThreads(t *testing.T) {
	allowed := []string{
		"test/repo/tiers_test.go",
		"agent/intercept/harness_system_test.go", // its parent process only waits for the child
	}
	for file, text := range testSources(t) {
		if strings.Contains(text, "Pdeathsig") && !slices.Contains(allowed, file) {
			t.Errorf("%s sets Pdeathsig; use zttest.Start, which keeps the starting thread alive", file)
		}
	}
}
