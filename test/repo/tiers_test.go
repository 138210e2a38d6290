package repo_test

import (
	"io/fs"
	"os"
	"path"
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

// TestFullOnly checks that each entry of test/full-only.txt names exactly one test of its suite. The flag -skip
// ignores packages, so it would also omit another package's test of the same name.
func TestFullOnly(t *testing.T) {
	tag := regexp.MustCompile(`^//go:build .*\b(system|components|kubernetes)\b`)
	packages := map[[2]string][]string{} // by suite and test
	for file, text := range testSources(t) {
		suite := "race"
		if m := tag.FindStringSubmatch(text); m != nil {
			suite = m[1]
		}
		for line := range strings.Lines(text) {
			if rest, ok := strings.CutPrefix(line, "func Test"); ok {
				name, _, _ := strings.Cut(rest, "(")
				key := [2]string{suite, "Test" + name}
				packages[key] = append(packages[key], path.Dir(file))
			}
		}
	}
	for _, line := range readLines(t, "test/full-only.txt") {
		if strings.HasPrefix(line, "#") {
			continue
		}
		words := strings.Fields(line)
		if len(words) < 3 {
			t.Fatalf("test/full-only.txt has the line %q, want a suite, a package and tests", line)
		}
		for _, name := range words[2:] {
			test, _, _ := strings.Cut(name, "/")
			if got := packages[[2]string{words[0], test}]; !slices.Equal(got, words[1:2]) {
				t.Errorf("the %s suite has %s in the packages %q, want only %s; correct test/full-only.txt, or give the test a unique name",
					words[0], test, got, words[1])
			}
		}
	}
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
