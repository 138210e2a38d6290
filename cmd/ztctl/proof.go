package main

import (
	"fmt"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// printProof reports how the suggestion treats the recorded requests.
func (a *app) printProof(p *learn.Proof, added int, o suggestOptions) {
	except := ""
	if p.NotFound.Count > 0 {
		except = ", except for the following"
	}
	a.note("checked: all recorded requests that are allowed today remain allowed (%s)%s", phrase.Count(int(p.Kept), "request", "requests"), except)
	for _, line := range notFoundWarnings(&p.NotFound, "warning: ") {
		a.note("%s", printable(line))
	}
	if added > 0 {
		a.note("%s suggested for %s that no grant allows today", phrase.Count(added, "new grant is", "new grants are"), phrase.Count(int(p.Added), "request", "requests"))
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
			a.note("warning: no grant was suggested for %s %s: %s", phrase.Count(int(left.n), "request", "requests"), left.what, why)
			for _, example := range left.examples {
				a.note("  %s", printable(example))
			}
		default:
			a.note("no grant was suggested for %s %s; add %s to include them", phrase.Count(int(left.n), "request", "requests"), left.what, left.flag)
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

// wildcardComments returns the comment lines that name the wildcards of a suggested grant.
func wildcardComments(c learn.Change, grant spec.Ref) []string {
	var lines []string
	for _, replaces := range []string{learn.ReplacesIDs, learn.ReplacesNames, learn.ReplacesPaths} {
		var patterns []string
		for _, w := range c.Wildcards {
			if w.Grant == grant.String() && w.Replaces == replaces {
				patterns = append(patterns, w.Pattern)
			}
		}
		if patterns != nil {
			lines = append(lines, fmt.Sprintf("Wildcards for %s also allow paths that were not used: %s", replaces, strings.Join(patterns, ", ")))
		}
	}
	return lines
}
