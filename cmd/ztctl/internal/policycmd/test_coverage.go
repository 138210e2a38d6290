package policycmd

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// coverage describes which enforced grants are exercised by tests.
type coverage struct {
	Grants   int             `json:"grants"`
	Tested   int             `json:"tested"`
	Percent  float64         `json:"percent"` // rounded down to one decimal place, so that 100 means full coverage
	Untested []untestedGrant `json:"untested"`
}

type untestedGrant struct {
	Grant string `json:"grant"` // namespace/name
	File  string `json:"file,omitempty"`
	Line  int    `json:"line,omitempty"`
}

// newCoverage computes grant coverage from test results. It excludes expired grants, because they allow no
// request that a test could exercise.
func newCoverage(results []policy.TestResult, docs []*spec.Document, byKey map[spec.Key]*spec.Document, now time.Time) *coverage {
	docs = slices.DeleteFunc(slices.Clone(docs), func(d *spec.Document) bool {
		until := d.GetGrant().GetUntil()
		return until != nil && !until.AsTime().After(now)
	})
	c := &coverage{Grants: len(policy.UntestedGrants(nil, docs)), Percent: 100, Untested: []untestedGrant{}}
	for _, key := range policy.UntestedGrants(results, docs) {
		file, line := placeIn(byKey[key], "")
		c.Untested = append(c.Untested, untestedGrant{key.Namespace + "/" + key.Name, file, line})
	}
	if c.Tested = c.Grants - len(c.Untested); c.Grants > 0 {
		c.Percent = float64(1000*c.Tested/c.Grants) / 10
	}
	return c
}

// placeIn returns the file and line of a field in d. It returns zero values for a document that was read from
// the cluster.
func placeIn(d *spec.Document, path string) (file string, line int) {
	if file, line, _ = d.At(path); line == 0 {
		return "", 0
	}
	return file, line
}

// String returns the overall coverage, followed by one line per untested grant.
func (c *coverage) String() string {
	var b strings.Builder
	fmt.Fprintf(&b, "coverage: %g%%, %d of %s\n", c.Percent, c.Tested, phrase.Count(c.Grants, "grant", "grants"))
	for _, g := range c.Untested {
		if g.Line > 0 {
			fmt.Fprintf(&b, "%s:%d: ", app.Printable(g.File), g.Line)
		}
		fmt.Fprintf(&b, "no test exercises grant %s\n", g.Grant)
	}
	return b.String()
}

// atLeast returns an error if coverage is below percent.
func (c *coverage) atLeast(percent float64) error {
	if c.Grants == 0 || float64(100*c.Tested)/float64(c.Grants) >= percent {
		return nil
	}
	err := fmt.Errorf("coverage is %g%%, below the required %g%%", c.Percent, percent)
	return app.WithExitCode(app.ExitDenied, cli.WithHint(err, "for each untested grant, add a test with \"want: allow\" to an Assertion"))
}
