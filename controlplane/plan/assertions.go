package plan

import (
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// RemovedAssertion describes the tests that a change removes from one Assertion. Each never or always statement
// counts as a test.
type RemovedAssertion struct {
	Name  string `json:"name"`  // namespace/name
	Whole bool   `json:"whole"` // whether the Assertion itself is removed
	Tests int    `json:"tests"` // the number of removed or edited tests
	// Failing lists the failures that the removed tests would have after the change.
	Failing []string `json:"failing"`
}

// lostChecks returns a copy of each changed Assertion with only the tests and statements that no Assertion in its
// namespace has after the change. It omits the Assertions that lose nothing.
func lostChecks(stored, result []*spec.Document, changed []spec.Key) []*spec.Document {
	namespaces := map[string]bool{}
	for _, k := range changed {
		if k.Kind == spec.KindAssertion {
			namespaces[k.Namespace] = true
		}
	}
	kept := map[check]bool{}
	for _, d := range result {
		if a, ns := d.GetAssertion(), d.Key().Namespace; a != nil && namespaces[ns] {
			addChecks(kept, ns, "tests", a.Tests)
			addChecks(kept, ns, "never", a.Never)
			addChecks(kept, ns, "always", a.Always)
		}
	}
	var out []*spec.Document
	for _, d := range stored {
		if ns := d.Key().Namespace; d.GetAssertion() != nil && namespaces[ns] {
			lost := &spec.Document{Document: proto.CloneOf(d.Document)}
			a := lost.GetAssertion()
			a.Tests, a.Never, a.Always = without(kept, ns, "tests", a.Tests), without(kept, ns, "never", a.Never), without(kept, ns, "always", a.Always)
			if countChecks(lost) > 0 {
				out = append(out, lost)
			}
		}
	}
	slices.SortFunc(out, func(a, b *spec.Document) int { return a.Key().Compare(b.Key()) })
	return out
}

// check identifies a test or statement by its content.
type check struct{ namespace, field, content string }

func checkOf(namespace, field string, m proto.Message) check {
	content, _ := proto.MarshalOptions{Deterministic: true}.Marshal(m) // cannot fail for a parsed document
	return check{namespace, field, string(content)}
}

func addChecks[M proto.Message](set map[check]bool, namespace, field string, list []M) {
	for _, m := range list {
		set[checkOf(namespace, field, m)] = true
	}
}

func without[M proto.Message](set map[check]bool, namespace, field string, list []M) []M {
	return slices.DeleteFunc(list, func(m M) bool { return set[checkOf(namespace, field, m)] })
}

func countChecks(d *spec.Document) int {
	a := d.GetAssertion()
	return len(a.GetTests()) + len(a.GetNever()) + len(a.GetAlways())
}

// removedAssertions evaluates the result of lostChecks against the spec after the change. The puts parameter holds
// the documents that the change adds or modifies.
func removedAssertions(after *policy.Index, lost []*spec.Document, puts map[spec.Key]*spec.Document, now time.Time) []RemovedAssertion {
	failing := map[spec.Key][]string{}
	for _, f := range policy.TestProblems(policy.RunTests(after, lost, now)) {
		failing[f.Document] = append(failing[f.Document], f.Message)
	}
	out := []RemovedAssertion{}
	for _, d := range lost {
		out = append(out, RemovedAssertion{
			Name: d.Ref().String(), Whole: puts[d.Key()] == nil, Tests: countChecks(d), Failing: append([]string{}, failing[d.Key()]...),
		})
	}
	return out
}

// RemovedAssertionLines describes the tests that the change removes. The quote parameter formats text from the spec.
func (p *Plan) RemovedAssertionLines(quote func(string) string) (out []string) {
	for _, r := range p.Assertions.Removed {
		format := "The Assertion %s loses or changes %s."
		if r.Whole {
			format = "The Assertion %s is removed, with %s."
		}
		out = append(out, fmt.Sprintf(format, quote(r.Name), phrase.Count(r.Tests, "test", "tests")))
	}
	for _, r := range p.Assertions.Removed {
		for _, failure := range r.Failing {
			out = append(out, fmt.Sprintf("A removed test of %s would fail: %s", quote(r.Name), quote(failure)))
		}
	}
	return out
}
