package policycmd

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/resolve"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// testOptions are the flags of ztctl test.
type testOptions struct {
	paths       []string
	at, junit   string
	coverage    bool
	minCoverage float64
}

func (a runner) newTest() *cobra.Command {
	var o testOptions
	cmd := &cobra.Command{
		Use:   "test [-f FILE|DIR|-]",
		Short: "Run the tests in Assertion documents",
		Long: `test runs every test and every "never" and "always" statement in the Assertions,
and shows each result. With -f, it treats the files as the complete spec and
does not need a server. Without -f, it tests the cluster's stored spec, ignoring
Blocks created with "ztctl block". The exit code is 3 if a test fails. With
-n, it reports only on the Assertions and grants of that namespace.

A test can set the time at which its request is evaluated. Other tests use the
time given with --at, which defaults to the current time. The time matters
because a result can differ on a Sunday, for example, or after a grant has
expired.

--coverage also lists the grants that no test exercises. A grant is exercised if
it matches the request of a passing test. "never" and "always" statements do not
count toward coverage, and shadow grants are excluded. With --coverage,
"-o json" prints {"tests": [...], "coverage": {...}} instead of a list of tests.
The exit code is 3 if coverage is below --min-coverage.`,
		Example: `  ztctl test -f shop/
  ztctl test -f shop/ --at 2026-12-24T22:00:00+01:00
  ztctl test -f shop/ --coverage
  ztctl test -f shop/ --junit junit.xml --min-coverage 80
  ztctl test`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			o.coverage = o.coverage || cmd.Flags().Changed("min-coverage")
			return a.test(cmd.Context(), o)
		},
	}
	app.FileFlag(cmd, &o.paths, false)
	app.AtFlag(cmd, &o.at)
	f := cmd.Flags()
	f.StringVar(&o.junit, "junit", "", "also write a JUnit report to `FILE`; if FILE is -, print the JUnit report instead of the normal output")
	f.BoolVar(&o.coverage, "coverage", false, "also list the grants that no test exercises")
	f.Float64Var(&o.minCoverage, "min-coverage", 0, "like --coverage, but fail if grant coverage is below this `PERCENT`")
	return cmd
}

// testOutput is the JSON and YAML representation of the result of one entry in an Assertion. An entry is a
// test, a "never" statement or an "always" statement.
type testOutput struct {
	Assertion string   `json:"assertion"` // namespace/name
	List      string   `json:"list"`      // the Assertion field that contains the test: "tests", "never" or "always"
	Test      int      `json:"test"`      // index in the list
	As        string   `json:"as"`
	Request   string   `json:"request"`
	Want      string   `json:"want"`
	Got       string   `json:"got"`
	Reason    string   `json:"reason"`
	Notes     []string `json:"notes"` // caveats of a test or statement that has passed
	Passed    bool     `json:"passed"`
}

func (a runner) test(ctx context.Context, o testOptions) error {
	now, err := a.ParseAt(o.at)
	if err != nil {
		return err
	}
	if valid := o.minCoverage >= 0 && o.minCoverage <= 100; !valid { // this form also rejects NaN
		return cli.WithHint(fmt.Errorf("--min-coverage %g is not a valid percentage", o.minCoverage), "specify a number from 0 to 100")
	}
	var docs []*spec.Document
	var ix *policy.Index
	if len(o.paths) > 0 {
		docs, ix, err = a.LoadSpec(o.paths)
	} else {
		docs, ix, err = a.loadStoredSpec(ctx)
	}
	if err == nil {
		err = app.CheckNamespace(docs, a.Settings.Scope)
	}
	if err != nil {
		report := &junitReport{}
		report.addError(err)
		return cmp.Or(a.writeJUnit(o.junit, report), err)
	}
	a.PrintWarnings(ix.LintProtections(app.OnlyInScope(a.App, slices.Clone(docs), namespaceOfDocument)))
	return a.reportTests(policy.RunTests(ix, docs, now), docs, now, o)
}

// reportTests prints the results and writes the reports that the options select. It returns an error if a
// test failed or coverage is too low.
func (a runner) reportTests(results []policy.TestResult, docs []*spec.Document, now time.Time, o testOptions) error {
	byKey := map[spec.Key]*spec.Document{}
	for _, d := range docs {
		byKey[d.Key()] = d
	}
	report := &junitReport{}
	all := results // a test in any namespace can exercise a grant
	results = app.OnlyInScope(a.App, slices.Clone(all), func(r policy.TestResult) string { return r.Assertion.Namespace })
	report.addResults(results, byKey)
	var covered *coverage
	var tooLow error
	if o.coverage {
		covered = newCoverage(all, app.OnlyInScope(a.App, slices.Clone(docs), namespaceOfDocument), byKey, now)
		tooLow = covered.atLeast(o.minCoverage)
		report.addCoverage(covered, tooLow)
	}
	if o.junit != "-" {
		if err := a.printTests(results, covered); err != nil {
			return err
		}
	}
	if err := a.writeJUnit(o.junit, report); err != nil {
		return err
	}
	a.PrintWarnings(policy.TestWarnings(results, spec.CodeRouteDiffers, spec.CodeExceptSimilar))
	return cmp.Or(a.failedTests(results), tooLow)
}

// printTests prints the test results, followed by the coverage if covered is not nil.
func (a runner) printTests(results []policy.TestResult, covered *coverage) error {
	tests := []testOutput{}
	var rows [][]string
	for _, r := range results {
		t := testOutput{
			Assertion: r.Assertion.Namespace + "/" + r.Assertion.Name, List: r.List, Test: r.Index,
			Notes: append([]string{}, r.Notes...), Passed: r.Problem == nil,
		}
		request := fmt.Sprintf("%s[%d]", r.List, r.Index)
		if r.Test != nil {
			t.As, t.Request, t.Want = resolve.SubjectText(r.Test.As), r.Test.Request, r.Test.Want
			t.Got, t.Reason, request = app.Verdict(r.Decision.Allowed), r.Decision.Reason, r.Test.Request
		}
		tests = append(tests, t)
		result := "pass"
		if !t.Passed {
			result = "FAIL"
		}
		rows = append(rows, []string{result, t.Assertion, t.As, request, t.Want, t.Got, cmp.Or(t.Reason, strings.Join(t.Notes, "; "))})
	}
	var output any = tests
	if covered != nil {
		output = map[string]any{"tests": tests, "coverage": covered}
	}
	return a.Print(output, func() error {
		err := a.PrintTable("RESULT ASSERTION AS REQUEST WANT GOT REASON", rows)
		if err == nil && covered != nil {
			_, err = fmt.Fprintf(a.Out, "\n%s", covered)
		}
		return err
	})
}

// failedTests prints the failed tests and returns an error if any test failed.
func (a runner) failedTests(results []policy.TestResult) error {
	failed := policy.TestProblems(results)
	if len(failed) == 0 {
		return nil
	}
	a.PrintProblems(failed)
	err := fmt.Errorf("%d of %s failed", len(failed), phrase.Count(len(results), "test", "tests"))
	return app.WithExitCode(app.ExitDenied, cli.WithHint(err, "run \"ztctl can\" to explain the verdict for a single request"))
}

// loadStoredSpec is like LoadSpec, but reads the documents stored in the cluster. It omits Blocks created
// with ztctl block.
func (a runner) loadStoredSpec(ctx context.Context) (docs []*spec.Document, ix *policy.Index, err error) {
	err = a.WithClient(func(c *client.Client) error {
		stored, _, err := a.ListDocuments(ctx, c, &ztv1.ListDocumentsRequest{})
		if err != nil {
			return err
		}
		for _, d := range stored {
			if doc := (&spec.Document{Document: d.Document}); !doc.ByOperator() {
				docs = append(docs, doc)
			}
		}
		ix, err = a.WithClusterDefaults(ctx, c, app.NewIndex(docs))
		return err
	})
	return docs, ix, err
}
