package main

import (
	"bufio"
	"fmt"
	"io"
	"net/url"
	"path/filepath"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/findings"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/version"
)

// printAudit prints a report in the format selected by --output. Unless listLow is true, text output only
// counts the findings of low severity.
func (a *app) printAudit(r *findings.Report, listLow bool) error {
	switch a.settings.Output {
	case "table", "text":
		w := bufio.NewWriter(a.out)
		a.writeAudit(w, r, listLow)
		return w.Flush()
	case "sarif":
		raw, err := r.SARIF(version.Of(""), fileURI)
		if err != nil {
			return err
		}
		// Code scanning tools do not display the summary or the list of unchecked rules. Write both to
		// stderr, so that they appear in the CI job's log.
		a.note("%s", auditSummary(r))
		writeGaps(a.err, r.NotChecked)
		return a.printJSON(raw)
	}
	return a.print(r, nil)
}

// fileURI returns a file's URI in the form that code scanning tools expect. Symbolic links are resolved. If
// the file is inside the working directory, the URI is relative to that directory.
func fileURI(name string) string {
	path := realPath(name)
	if relative, err := filepath.Rel(realPath("."), path); err == nil && filepath.IsLocal(relative) {
		return (&url.URL{Path: filepath.ToSlash(relative)}).String()
	}
	return (&url.URL{Scheme: "file", Path: filepath.ToSlash(path)}).String()
}

// writeAudit writes a human-readable report. It groups the findings by rule and starts with the most severe
// rules.
func (a *app) writeAudit(w io.Writer, r *findings.Report, listLow bool) {
	open := map[string][]*findings.Finding{} // by rule
	for i, f := range r.Findings {
		if !f.Accepted {
			open[f.Rule] = append(open[f.Rule], &r.Findings[i])
		}
	}
	var counted []*findings.Rule
	for _, severity := range []findings.Severity{findings.High, findings.Medium, findings.Low} {
		for _, rule := range findings.Rules() {
			switch {
			case rule.Severity != severity || open[rule.ID] == nil:
			case severity == findings.Low && !listLow:
				counted = append(counted, rule)
			default:
				a.writeRule(w, rule, open[rule.ID])
			}
		}
	}
	if counted != nil {
		fmt.Fprintln(w, a.paint(bold, "LOW findings by rule; add --all to list them with their fixes"))
		for _, rule := range counted {
			fmt.Fprintf(w, "%5d %s: %s\n", len(open[rule.ID]), rule.ID, rule.Title)
		}
		fmt.Fprintln(w)
	}
	writeGaps(w, r.NotChecked)
	fmt.Fprintln(w, auditSummary(r))
}

func (a *app) writeRule(w io.Writer, rule *findings.Rule, open []*findings.Finding) {
	fmt.Fprintf(w, "%s\n%s\n", a.paint(bold, fmt.Sprintf("%s %s: %s", strings.ToUpper(string(rule.Severity)), rule.ID, rule.Title)), rule.Risk)
	if len(rule.References) > 0 {
		fmt.Fprintln(w, strings.Join(rule.References, ", "))
	}
	for _, f := range open {
		place := ""
		if f.File != "" {
			place = fmt.Sprintf("%s:%d:%d: ", f.File, f.Line, f.Column)
		}
		fmt.Fprintf(w, "\n  %s\n", printable(place+f.Subject+": "+f.Message))
		field := func(name, text string) { fmt.Fprintf(w, "    %-10s%s\n", name, printable(text)) }
		for _, e := range f.Evidence {
			field("evidence", e)
		}
		field("owner", f.Owner)
		field("fix", f.Fix.Action)
		field("run", f.Fix.Command)
		field("id", f.Fingerprint)
	}
	fmt.Fprintln(w)
}

func writeGaps(w io.Writer, gaps []findings.Gap) {
	for _, g := range gaps {
		fmt.Fprintf(w, "not checked: %s: %s\n", strings.Join(g.Rules, ", "), printable(g.Reason))
	}
}

// auditSummary returns a one-line summary with the number of findings of each severity.
func auditSummary(r *findings.Report) string {
	counts, open := map[findings.Severity]int{}, 0
	for _, f := range r.Findings {
		if !f.Accepted {
			counts[f.Severity]++
			open++
		}
	}
	text := "no findings"
	if open > 0 {
		text = fmt.Sprintf("%s: %d high, %d medium, %d low", phrase.Count(open, "finding", "findings"), counts[findings.High], counts[findings.Medium], counts[findings.Low])
	}
	if accepted := len(r.Findings) - open; accepted > 0 {
		text += fmt.Sprintf("; the baseline accepts %d more", accepted)
	}
	if len(r.NotChecked) > 0 {
		text += "; not everything was checked"
	}
	return text
}
