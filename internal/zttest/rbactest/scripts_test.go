package rbactest_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/reqgen"
	"github.com/ztmesh/ztmesh/internal/zttest/script"
)

// TestDecisions compares the interpreter with the evaluator on the requests of the decision scripts, which must
// cover every reason for a decision.
func TestDecisions(t *testing.T) {
	paths, err := filepath.Glob("../../../controlplane/policy/testdata/decisions/*.txtar")
	if err != nil || len(paths) == 0 {
		t.Fatalf("found %d decision scripts in controlplane/policy/testdata/decisions (%v)", len(paths), err)
	}
	reasons, ran := map[string]int{}, 0
	for _, path := range paths {
		t.Run(filepath.Base(path), func(t *testing.T) {
			archive, err := os.ReadFile(path)
			if err != nil {
				t.Fatal(err)
			}
			s, err := script.Parse(path, archive)
			if err != nil {
				t.Fatal(err)
			}
			j := newSpecProxies(s.TrustDomain, s.Docs)
			j.instances = s.Instances
			for _, l := range s.Lines {
				if _, err := j.compare(reqgen.Of(l.Request), reasons); err != nil {
					t.Errorf("%s: %v", l.Text, err)
				}
			}
			ran++
		})
	}
	if missing := uncovered(reasons); ran == len(paths) && len(missing) > 0 { // -run can select a single script
		t.Errorf("no decision script has a request that is decided for the reasons %q", missing)
	}
}
