package reviewcmd

import (
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// printSuggestionNotes prints a summary of the suggested grants and the next steps to stderr.
func (a runner) printSuggestionNotes(s suggested, o suggestOptions) {
	if s.read != nil {
		a.printCaveats(s.read)
	}
	added := 0
	var narrowed []string
	for _, c := range s.Changes {
		if c.Replaces == (spec.Ref{}) {
			added += len(c.Grants)
			continue
		}
		narrowed = append(narrowed, documentNames(c.Idle)...)
		if len(c.Grants) == 0 && c.Idle != nil {
			continue
		}
		if len(c.Grants) == 0 && c.Expired != nil {
			a.Note("%s is closed because no recorded request needs it", c.Replaces)
			continue
		}
		if len(c.Grants) == 0 {
			a.Note("%s can be removed because no recorded request needs it", c.Replaces)
			continue
		}
		scope := ""
		if c.Idle != nil {
			scope = " for the recorded calls"
		}
		a.Note("%s is replaced by %s%s", c.Replaces, phrase.Count(len(c.Grants), "grant", "grants"), scope)
		for _, note := range c.Notes {
			a.Note("warning: %s: %s", c.Replaces, app.Printable(note))
		}
	}
	if narrowed != nil {
		a.Note("these temporary grants stay only for the callers that have not called yet: %s", firstFew(narrowed))
	}
	a.printDestinationNotes(s.Changes)
	for _, p := range s.RangeProposals() {
		a.Note("warning: %s", app.Printable(p.String()))
	}
	a.printExceptionNotes(s.Exceptions)
	for _, skipped := range s.Skipped {
		what := skipped.Grant.String()
		if skipped.Destination != "" {
			what = "the calls to " + app.Printable(skipped.Destination)
		} else if skipped.Exception != (spec.Ref{}) {
			what = "the Exception " + skipped.Exception.String()
		}
		a.Note("warning: skipped %s: %s", what, app.Printable(skipped.Why))
	}
	if n := a.stillOpen(s.After, o); n > 0 && o.start == 0 {
		a.Note("warning: %s; run suggest again before the expiration", phrase.Count(n, "temporary document stays active", "temporary documents stay active"))
	}
	if s.proof != nil {
		a.printProof(s.proof, added, o)
	}
	switch {
	case len(s.Changes) == 0 && o.start > 0:
		a.Note("nothing to suggest: each port either has a grant already or cannot be opened by a temporary grant")
	case len(s.Changes)+len(s.Exceptions) == 0:
		a.Note("nothing to suggest")
	case !o.complete && len(s.documents(o)) == 0:
		a.Note("next: delete these grants from your files, or use --complete to print the spec without them")
	default:
		a.printNextSteps(s, o)
	}
}

func (a runner) printNextSteps(s suggested, o suggestOptions) {
	apply := "ztctl apply --merge -f FILE"
	if o.complete {
		apply = "ztctl apply -f FILE"
	}
	for _, ref := range s.leftBehind(o) {
		if s.owners[ref.Namespace] != "" {
			a.Note("warning: \"kubectl apply\" does not remove %s; run \"%s\" afterward", ref, app.KubectlDelete(s.before.Grant(ref).Key()))
		} else {
			a.Note("warning: \"ztctl apply --merge\" does not remove %s; delete the grant from your files, or use --complete", ref)
		}
	}
	for _, c := range s.Changes {
		if o.complete && c.Removes() && app.CheckNamespace(s.After.Documents(), c.Replaces.Namespace) != nil && !strings.Contains(apply, "--empty") {
			apply += " --empty " + c.Replaces.Namespace
		}
	}
	if o.start > 0 {
		a.Note("warning: these grants allow every workload to call the listed ports until the grants expire")
	}
	owned, other := s.ownership(s.documents(o))
	switch {
	case owned && other:
		a.Note("next: run suggest once for each namespace with -n, because kubectl must apply some of these namespaces and ztctl must apply the others")
	case owned:
		a.Note("next: pass the output to \"kubectl apply -f -\", or commit it to your GitOps repository")
	case o.start > 0:
		a.Note("next: run \"%s\"", apply)
	default:
		a.Note("next: run \"%s\" with --shadow to try the change, then without --shadow to enforce it; also add the change to your spec files", apply)
	}
	if expired := s.expired(); owned && !other && expired != nil && o.learn.Namespace != "" && a.stillOpen(s.After, o) == 0 {
		a.Note("to remove the expired documents afterward, run \"kubectl delete grants.ztmesh.dev,exceptions.ztmesh.dev -n %s -l %s\"", o.learn.Namespace, spec.TemporaryLabel)
	}
	if o.start == 0 {
		return
	}
	learning := spec.MeshOf(s.before.Documents()).GetDecisions().GetLearn()
	if !s.Changes[0].Grants[0].GetGrant().GetLearn() && !slices.Contains(learning, "*") && !slices.Contains(learning, o.learn.Namespace) {
		a.Note(`then record every request by setting decisions: {learn: ["*"]} in the Mesh document and applying it`)
	}
	a.Note("after a week, run \"ztctl suggest\" without --start")
}

// printProof reports how the suggestion treats the recorded requests.
func (a runner) printProof(p *learn.Proof, added int, o suggestOptions) {
	except := ""
	if p.NotFound.Count > 0 {
		except = ", except for the following"
	}
	a.Note("checked: all recorded requests that are allowed today remain allowed (%s)%s", phrase.Count(int(p.Kept), "request", "requests"), except)
	for _, line := range notFoundWarnings(&p.NotFound, "warning: ") {
		a.Note("%s", app.Printable(line))
	}
	if added > 0 {
		a.Note("%s suggested for %s that no grant allows today", phrase.Count(added, "new grant is", "new grants are"), phrase.Count(int(p.Added), "request", "requests"))
	}
	const why = "these requests are malformed, would need an overly broad path pattern, " +
		"or are denied by a condition, an exception or a Block"
	for _, left := range []struct {
		n          uint64
		examples   []string
		asked      bool
		what, flag string
	}{
		{p.StillPassed, p.PassedExamples, o.learn.Passed || o.learn.Denied, "that succeeded when recorded", "--new"},
		{p.StillDenied, p.DeniedExamples, o.learn.Denied, "that were denied when recorded", "--denied"},
	} {
		switch {
		case left.n == 0:
		case left.asked:
			a.Note("warning: no grant was suggested for %s %s: %s", phrase.Count(int(left.n), "request", "requests"), left.what, why)
			for _, example := range left.examples {
				a.Note("  %s", app.Printable(example))
			}
		default:
			a.Note("no grant was suggested for %s %s; add %s to include them", phrase.Count(int(left.n), "request", "requests"), left.what, left.flag)
		}
	}
}

// notFoundWarnings returns the lines that list the requests that stay uncovered because their paths do not exist.
func notFoundWarnings(n *learn.NotFound, prefix string) []string {
	if n.Count == 0 {
		return nil
	}
	const shown = 10
	lines := []string{prefix + fmt.Sprintf("no grant allows %s for which the application returned 404 (not found) or UNIMPLEMENTED; "+
		"if a caller depends on that response, add its path to a grant:", phrase.Count(int(n.Count), "request", "requests"))}
	for _, r := range n.Requests[:min(len(n.Requests), shown)] {
		lines = append(lines, fmt.Sprintf("  %s (%s)", r.Request, phrase.Count(int(r.Count), "request", "requests")))
	}
	if len(n.Requests) > shown {
		lines = append(lines, "  use -o json to list more")
	}
	if ports := n.Ports(); ports != nil {
		lines = append(lines, prefix+"these calls get no grant at all, because the application returned 404 for every request: "+phrase.List(ports, shown))
	}
	return lines
}

// newCallWarnings returns a warning if the recorded traffic has not settled.
func newCallWarnings(calls []learn.NewCall) []string {
	if len(calls) == 0 {
		return nil
	}
	var names []string
	for _, c := range calls {
		names = append(names, c.String())
	}
	return []string{"new calls are still appearing, so the suggestion may deny calls that have not been recorded yet; " +
		"record more traffic before you apply it; these calls appeared recently or only once: " + phrase.List(names, 3)}
}
