package policycmd

import (
	"encoding/xml"
	"fmt"
	"os"
	"strings"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/resolve"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// junitReport is a JUnit XML report with the elements that GitLab and Jenkins read.
type junitReport struct {
	XMLName xml.Name `xml:"testsuites"`
	junitCounts
	Suites []junitSuite `xml:"testsuite"`
}

type junitCounts struct {
	Tests    int `xml:"tests,attr"`
	Failures int `xml:"failures,attr"`
	Errors   int `xml:"errors,attr"`
}

type junitSuite struct {
	Name string `xml:"name,attr"`
	junitCounts
	Cases []junitCase `xml:"testcase"`
}

type junitCase struct {
	Suite   string        `xml:"classname,attr"`
	Name    string        `xml:"name,attr"` // must be unique within the suite, because GitLab drops duplicates
	File    string        `xml:"file,attr,omitempty"`
	Line    int           `xml:"line,attr,omitempty"`
	Failure *junitProblem `xml:"failure"`
	Error   *junitProblem `xml:"error"`
	Output  string        `xml:"system-out,omitempty"`
}

type junitProblem struct {
	Message string `xml:"message,attr"`
	Text    string `xml:",chardata"`
}

func (c *junitCounts) count(t junitCase) {
	c.Tests++
	if t.Failure != nil {
		c.Failures++
	}
	if t.Error != nil {
		c.Errors++
	}
}

// add appends a test case. Cases of the same suite must be added consecutively.
func (r *junitReport) add(t junitCase) {
	if len(r.Suites) == 0 || r.Suites[len(r.Suites)-1].Name != t.Suite {
		r.Suites = append(r.Suites, junitSuite{Name: t.Suite})
	}
	suite := &r.Suites[len(r.Suites)-1]
	suite.Cases = append(suite.Cases, t)
	suite.count(t)
	r.count(t)
}

// addResults adds a suite for each Assertion.
func (r *junitReport) addResults(results []policy.TestResult, docs map[spec.Key]*spec.Document) {
	for _, result := range results {
		t := junitCase{
			Suite: result.Assertion.Namespace + "/" + result.Assertion.Name,
			Name:  fmt.Sprintf("%s[%d]", result.List, result.Index), Output: strings.Join(result.Notes, "\n"),
		}
		t.File, t.Line = placeIn(docs[result.Assertion], "spec."+t.Name)
		if test := result.Test; test != nil {
			t.Name += fmt.Sprintf(" %s %s: %s", test.Want, resolve.SubjectText(test.As), test.Request)
		}
		if p := result.Problem; p != nil {
			t.Failure = &junitProblem{p.Message, p.Error()}
		}
		r.add(t)
	}
}

// addCoverage adds the coverage result as one test case. The case fails if tooLow is not nil.
func (r *junitReport) addCoverage(c *coverage, tooLow error) {
	t := junitCase{Suite: "ztmesh", Name: "coverage", Output: c.String()}
	if tooLow != nil {
		t.Failure, t.Output = &junitProblem{tooLow.Error(), t.Output}, ""
	}
	r.add(t)
}

// addError adds an error to the JUnit report when the tests could not run at all. Without this entry, the
// report would contain no failures and would look like a success.
func (r *junitReport) addError(err error) {
	r.add(junitCase{Suite: "ztmesh", Name: "read the spec", Error: &junitProblem{err.Error(), err.Error() + "; see the ztctl output for details"}})
}

// writeJUnit writes a JUnit report to the path given with --junit. It does nothing if the path is empty.
func (a runner) writeJUnit(path string, r *junitReport) error {
	if path == "" {
		return nil
	}
	raw, err := xml.MarshalIndent(r, "", "  ")
	if err != nil {
		return err
	}
	raw = fmt.Appendf(nil, "%s%s\n", xml.Header, raw)
	if path == "-" {
		_, err = a.Out.Write(raw)
		return err
	}
	if err := os.WriteFile(path, raw, 0o666); err != nil {
		return cli.WithHint(fmt.Errorf("--junit: %w", err), "choose a file in an existing, writable directory")
	}
	return nil
}
