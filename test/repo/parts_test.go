package repo_test

import (
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/parts"
)

// TestParts checks test/parts.txt and test/ci.txt. Loading a list already fails if a test has two parts, or if a line
// matches nothing.
func TestParts(t *testing.T) {
	root := os.DirFS(".")
	tests, err := parts.Find(root)
	if err != nil {
		t.Fatal(err)
	}
	// load returns the tests that a list runs without the race detector.
	load := func(list string) map[parts.Test]parts.Selection {
		selections, err := parts.Load(root, list, tests)
		if err != nil {
			t.Fatal(err)
		}
		byTest := map[parts.Test]parts.Selection{}
		for _, s := range selections {
			if s.Tags != parts.Race {
				byTest[s.Test] = s
			}
		}
		return byTest
	}
	all, ci := load("test/parts.txt"), load("test/ci.txt")

	t.Run("every test has a part", func(t *testing.T) {
		for _, test := range tests {
			if s, ok := all[test]; !ok || s.Subtests != nil {
				t.Errorf("no part runs all of %s; add a line to test/parts.txt", test)
			}
		}
	})
	t.Run("unit tests start no proxy", func(t *testing.T) {
		heavy := packagesWithEnvoy(t)
		for test, s := range all {
			if s.Part == "unit" && heavy[test.Package] && test.Package != "test/repo" {
				t.Fatalf("the tests in %s use Envoy or package fleet; give the package another part in test/parts.txt", test.Package)
			}
		}
	})
	t.Run("CI uses the same parts", func(t *testing.T) {
		for test, s := range all {
			if got, listed := ci[test]; s.Part == "unit" && got.Part != "test" {
				t.Errorf("make test omits the unit test %s; correct test/ci.txt", test)
			} else if listed && got.Part != "test" && got.Part != s.Part {
				t.Errorf("test/ci.txt has %s in the part %s, want %s", test, got.Part, s.Part)
			}
		}
	})
	t.Run("CI runs the guards", func(t *testing.T) {
		for _, name := range guards(t) {
			named := slices.DeleteFunc(slices.Clone(tests), func(test parts.Test) bool { return test.Name != name })
			if len(named) == 0 {
				t.Errorf("docs/development/testing.md names %s, which does not exist", name)
			}
			for _, test := range named {
				if s, listed := ci[test]; !listed || s.Subtests != nil {
					t.Errorf("CI does not run all of %s, which docs/development/testing.md names as a guard; add it to test/ci.txt", test)
				}
			}
		}
	})
	t.Run("the full workflow runs every part", func(t *testing.T) {
		workflow := strings.Join(readLines(t, ".github/workflows/full.yml"), "\n") + "\n"
		selections, _ := parts.Load(root, "test/parts.txt", tests)
		for _, s := range selections {
			if s.Part != "manual" && !strings.Contains(workflow, "- "+s.Part+"\n") {
				t.Fatalf("the matrix in .github/workflows/full.yml lacks the part %s", s.Part)
			}
		}
	})
}

// guards returns the tests in the manual's tables of guaranteed properties and of security advisories.
func guards(t *testing.T) (names []string) {
	row, test := regexp.MustCompile(`^\| (P\d+ |(CVE|GHSA|ISTIO)-|SPIRE \d)`), regexp.MustCompile("`(Test\\w+)`")
	for _, line := range readLines(t, "docs/development/testing.md") {
		if row.MatchString(line) {
			for _, m := range test.FindAllStringSubmatch(line, -1) {
				names = append(names, m[1])
			}
		}
	}
	if !slices.Contains(names, "TestLinearizable") || !slices.Contains(names, "TestAdvisories") {
		t.Fatalf("the tables of properties and advisories were not found in docs/development/testing.md; got the tests %q", names)
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// packagesWithEnvoy returns the directories whose untagged tests link the harness for Envoy or for real servers.
func packagesWithEnvoy(t *testing.T) map[string]bool {
	const prefix = "github.com/ztmesh/ztmesh/"
	out, err := exec.CommandContext(t.Context(), "go", "list", "-test", "-f", "{{.ImportPath}} {{join .Deps \" \"}}", "./...").Output()
	if err != nil {
		t.Fatalf("go list: %v", err)
	}
	found := map[string]bool{}
	for line := range strings.Lines(string(out)) {
		packages := strings.Fields(line)
		dir, isTest := strings.CutSuffix(strings.TrimPrefix(packages[0], prefix), ".test")
		if isTest && (slices.Contains(packages, prefix+"internal/zttest/envoy") || slices.Contains(packages, prefix+"internal/zttest/fleet")) {
			found[dir] = true
		}
	}
	return found
}
