package rolloutcmd

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/shell"
	"github.com/ztmesh/ztmesh/controlplane/plan"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// printPlanText prints a plan for a terminal:
//
//	Becomes allowed:
//	+ shop/web -> shop/orders:http  POST /orders/**
//	    if header x-tenant is a
//	    by grant:shop/web-orders
//	    example: ztctl can shop/web 'POST shop/orders:http /orders' --header x-tenant=a
func (a runner) printPlanText(p *planOutput) {
	for _, w := range slices.Concat(p.Taken, p.Empty, p.Ended) {
		fmt.Fprintf(a.Out, "%s %s: %s\n    %s\n\n", a.Paint(app.Red, "Warning:"), w.Code, app.Printable(w.Message), app.Printable(w.Hint))
	}
	a.printLines("Removes tests:", p.RemovedAssertionLines(app.Printable))
	a.printLines("Lifts egress restrictions:", p.LiftedLines(app.Printable))
	a.printRequests("Becomes allowed:", app.Green, "+", p.Allowed)
	a.printRequests("Becomes denied:", app.Red, "-", p.Denied)
	a.printLines("Goes to another destination:", p.RerouteLines(app.Printable))
	a.printLines("Routes and listeners:", p.EdgeLines(app.Printable))
	a.printLines("Routes between services:", p.ServiceRouteLines(app.Printable))
	a.printLines("Warnings about routes:", p.RouteWarningLines(app.Printable))
	a.printLines("Warnings about existing logins:", p.LoginWarningLines(app.Printable))
	var protections []string
	for _, w := range p.ProtectionWarnings {
		protections = append(protections, app.Printable(w))
	}
	a.printLines("Warnings about paths and client addresses:", protections)
	a.printLines("Credentials:", p.CredentialLines(app.Printable))
	if omitted := p.OmittedLines(app.Printable); omitted != nil {
		fmt.Fprint(a.Out, strings.Join(omitted, "\n"), "\nNo other request changes its verdict.\n\n")
	} else if len(p.Allowed)+len(p.Denied) == 0 && !p.ExposesPaths() {
		fmt.Fprint(a.Out, "No request changes its verdict.\n\n")
	}
	changes := make([]*ztv1.Change, len(p.Documents))
	for i, d := range p.Documents {
		changes[i] = &ztv1.Change{Action: d.Action, Kind: d.Kind, Namespace: d.Namespace, Name: d.Name, Before: d.Before, After: d.After}
	}
	fmt.Fprintln(a.Out, a.Paint(app.Bold, "Documents:"))
	a.printChanges(changes)
	fmt.Fprintf(a.Out, "\n%s %s\n", a.Paint(app.Bold, "Proxies:"), app.Printable(p.proxiesText(func(s string) string { return s })))
	fmt.Fprintf(a.Out, "%s %s\n", a.Paint(app.Bold, "Assertions:"), p.assertionsText())
	for _, failure := range p.Assertions.Broken {
		fmt.Fprintln(a.Out, "    "+a.Paint(app.Red, app.Printable(failure)))
	}
	for _, failure := range slices.Concat(p.Assertions.Warnings, p.Assertions.Notes) {
		fmt.Fprintln(a.Out, "    warning: "+app.Printable(failure))
	}
	if len(p.Uncalled) > 0 {
		fmt.Fprintf(a.Out, "%s %s\n", a.Paint(app.Bold, "No caller is left for:"), strings.Join(p.Uncalled, ", "))
	}
	for _, line := range p.trustLines() {
		fmt.Fprintf(a.Out, "%s %s\n", a.Paint(app.Bold, "Also changes whom the mesh trusts:"), line)
	}
	for _, ns := range p.LeftBehind {
		fmt.Fprintf(a.Out, "Namespace %s is not in the files but remains active. To remove it, add --empty %[1]s.\n", app.Printable(ns))
	}
}

// printLines prints a section of a plan, unless it has no lines.
func (a runner) printLines(title string, lines []string) {
	if lines != nil {
		fmt.Fprintf(a.Out, "%s\n    %s\n\n", a.Paint(app.Bold, title), strings.Join(lines, "\n    "))
	}
}

func (a runner) printRequests(title, color, sign string, sets []plan.Requests) {
	if len(sets) == 0 {
		return
	}
	fmt.Fprintln(a.Out, a.Paint(app.Bold, title))
	for _, r := range sets {
		head := fmt.Sprintf("%s %s -> %s  %s", sign, app.ListSome(r.Words.Callers), r.Destination(), labeled(r))
		fmt.Fprintln(a.Out, a.Paint(color, wrapList(app.Printable(head))))
		detail := func(format string, args ...any) {
			fmt.Fprintln(a.Out, wrapList("    "+app.Printable(fmt.Sprintf(format, args...))))
		}
		for _, line := range restrictions(r) {
			detail("%s", line)
		}
		if sign == "+" {
			detail("by %s", app.ListSome(r.By))
			for _, b := range r.Blocks {
				detail("was denied by %s", b.Text(app.Printable))
			}
		} else {
			for _, b := range r.Blocks {
				detail("denied by %s", b.Text(app.Printable))
			}
			detail("was allowed by %s", app.ListSome(r.By))
		}
		fmt.Fprintln(a.Out, "    example: "+app.Printable(witnessText(r.Witness))) // a command must stay on one line
		if note := r.PublishedNote(); note != "" {
			detail("%s", note)
		}
		for _, public := range r.Published {
			detail("published as %s", labeled(public))
			for _, line := range restrictions(public) {
				detail("    %s", line)
			}
			fmt.Fprintln(a.Out, "        example: "+app.Printable(witnessText(public.Witness)))
		}
	}
	fmt.Fprintln(a.Out)
}

// labeled returns the methods and paths of a set, followed by its labels.
func labeled(r plan.Requests) string {
	text := r.Words.Requests
	switch {
	case r.OnRequest:
		text += "  (on request)"
	case r.May:
		text += "  (may)"
	}
	if r.Anonymous {
		text += "  (anonymous)"
	}
	return text
}

// restrictions returns the lines that follow the methods and paths of a set.
func restrictions(r plan.Requests) (lines []string) {
	for _, c := range r.Words.Conditions {
		lines = append(lines, "if "+c)
	}
	for _, x := range r.Words.Exceptions {
		lines = append(lines, "except "+x)
	}
	if r.Overlaps {
		lines = append(lines, "may overlap with other sets of this port")
	}
	return slices.Concat(lines, r.Public.Lines(app.Printable), r.Moved.Lines(app.Printable))
}

var listItem = regexp.MustCompile(`.+?(, | or |$)`)

// wrapList breaks a very long line between the items of its lists. Other lines stay whole, so that grep can find them.
func wrapList(text string) string {
	const longest, width, indent = 500, 120, "        "
	if len(text) <= longest {
		return text
	}
	var lines []string
	line := ""
	for _, item := range listItem.FindAllString(text, -1) {
		if line != "" && len(line)+len(item) > width {
			lines, line = append(lines, strings.TrimSuffix(line, " ")), indent
		}
		line += item
	}
	return strings.Join(append(lines, line), "\n")
}

// witnessText formats a witness (an example request) as a `ztctl can` command. If that command cannot express
// the request, witnessText returns a description instead.
func witnessText(w plan.Witness) string {
	var words []string
	for _, word := range append([]string{w.Caller, w.Request}, w.Flags...) {
		if word != "" {
			words = append(words, shell.Quote(word))
		}
	}
	if w.Notes != nil {
		return strings.Join(words, " ") + ", " + strings.Join(w.Notes, ", ")
	}
	return "ztctl can " + strings.Join(words, " ")
}

// proxiesText describes which workloads' proxies receive a new configuration. The quote parameter formats the
// list of workload names.
func (p *planOutput) proxiesText(quote func(string) string) string {
	if len(p.Workloads) == 0 && len(p.Proxies) == 0 {
		return "none is affected"
	}
	if len(p.Workloads) == 0 {
		return fmt.Sprintf("%d affected", len(p.Proxies))
	}
	text := fmt.Sprintf("new configuration for %s", quote(app.ListSome(p.Workloads)))
	if p.Proxies != nil {
		text += fmt.Sprintf(" (%d enrolled)", len(p.Proxies))
	}
	return text
}

// trustLines describes the security-sensitive document changes that do not show up as changed verdicts.
func (p *planOutput) trustLines() []string {
	var out []string
	for _, d := range p.Documents {
		if d.Trust != nil {
			out = append(out, app.Printable(fmt.Sprintf("%s %s/%s (%s)", d.Kind, d.Namespace, d.Name, strings.Join(d.Trust, ", "))))
		}
	}
	return out
}

func (p *planOutput) assertionsText() string {
	failed := len(p.Assertions.Broken) + len(p.Assertions.Warnings)
	text, removed := fmt.Sprintf("%d passed, %d failed", p.Assertions.Passed, failed), 0
	for _, r := range p.Assertions.Removed {
		removed += r.Tests
	}
	switch {
	case removed > 0:
		return fmt.Sprintf("%s, %d removed", text, removed)
	case p.Assertions.Passed+failed == 0:
		return "there are none"
	}
	return text
}
