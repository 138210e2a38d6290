package reviewcmd

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/clusterread"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/shell"
	"github.com/ztmesh/ztmesh/controlplane/findings"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
	"github.com/ztmesh/ztmesh/internal/disk/textfile"
	"github.com/ztmesh/ztmesh/internal/manual"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/version"
)

// auditOptions are the flags of `ztctl audit`.
type auditOptions struct {
	paths                   []string
	server, all             bool
	namespace               string // set only by the -n flag, never by the environment
	failOn, minSeverity     string
	baseline, writeBaseline string
	since, maxShadow        app.Period
	pipelines               []string
}

func (a runner) newAudit() *cobra.Command {
	o := auditOptions{since: app.Period{Ago: clusterread.DefaultAuditPeriod}, maxShadow: app.Period{Ago: clusterread.DefaultMaxShadow}}
	cmd := &cobra.Command{
		Use:   "audit [-f FILE|DIR|- [--server]]",
		Short: "Find remaining implicit trust",
		Long: `audit reports where implicit trust still exists: between services, in internal
APIs, in long-lived credentials and in developer workflows. Each finding has a
severity, an owner, evidence and a fix. The report ends by listing the rules
that could not be checked and the reasons. In text output, findings of low
severity are only counted by rule, unless you add --all.

Without -f, audit checks the cluster and asks the agents to inspect their hosts.
With -f, it treats the files as the complete spec and checks them without a
server. With both -f and --server, it checks the cluster and uses the files only
to report the location of each document.

Use -o sarif to write SARIF 2.1.0 for code scanning tools. The exit code is 3 if
any finding has the --fail-on severity or higher. Findings that the baseline
file accepts do not count.

To view the audit log, use "ztctl log" instead. The manual describes the rules:
` + manual.URL("docs/reference/audit-rules.md"),
		Example: `  ztctl audit -f shop/
  ztctl audit -f shop/ --all
  ztctl audit --min-severity medium
  ztctl audit -f shop/ --write-baseline accepted.txt
  ztctl audit -f shop/ --baseline accepted.txt --fail-on high -o sarif > findings.sarif
  ztctl audit -f shop/ --server --pipeline 'github/*'`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if cmd.Flags().Changed("namespace") {
				o.namespace = a.Settings.Namespace
			}
			for _, name := range []string{"fail-on", "write-baseline"} {
				if f := cmd.Flag(name); f.Changed && f.Value.String() == "" {
					return cli.WithHint(fmt.Errorf("--%s is empty", name), "if the value comes from a shell variable, check that the variable is set")
				}
			}
			return a.audit(cmd.Context(), o)
		},
	}
	app.FileFlag(cmd, &o.paths, false)
	app.MoreFormats(cmd, "text", "sarif")
	f := cmd.Flags()
	f.BoolVar(&o.server, "server", false, "audit the cluster even if -f is set; -f is then used only to show where each finding is defined")
	f.BoolVar(&o.all, "all", false, "list the findings of low severity in text output instead of counting them; implied by --fail-on low and --write-baseline")
	f.StringVar(&o.failOn, "fail-on", "", "exit with code 3 if a finding has this `SEVERITY` or higher: low, medium or high")
	f.StringVar(&o.minSeverity, "min-severity", "low", "hide findings below this `SEVERITY`")
	f.StringVar(&o.baseline, "baseline", "", "`FILE` that lists accepted findings")
	f.StringVar(&o.writeBaseline, "write-baseline", "", "accept the reported findings by writing them to this baseline `FILE`; resolved findings are removed from the file")
	o.since.Flag(cmd, "since", "`PERIOD` of audit log records and recorded traffic to examine: a duration or a start time")
	o.maxShadow.Flag(cmd, "max-shadow", "report shadow grants and proposals that are older than this `PERIOD`")
	f.StringArrayVar(&o.pipelines, "pipeline", nil,
		"treat admins whose name or PROVIDER/SUBJECT matches this `PATTERN` as pipelines; "+
			"repeatable (default: admins who log in through a provider without a loginClient)")
	cmd.MarkFlagsMutuallyExclusive("baseline", "write-baseline")
	cmd.MarkFlagsMutuallyExclusive("fail-on", "write-baseline")
	app.CompleteFlag(cmd, "fail-on", "low", "medium", "high")
	app.CompleteFlag(cmd, "min-severity", "low", "medium", "high")
	return cmd
}

// check returns an error if the flags are invalid or conflict with each other.
func (o auditOptions) check() error {
	least, err := findings.ParseSeverity(o.minSeverity)
	if err != nil {
		return fmt.Errorf("--min-severity %w", err)
	}
	if o.failOn != "" {
		failOn, err := findings.ParseSeverity(o.failOn)
		if err != nil {
			return fmt.Errorf("--fail-on %w", err)
		}
		if !failOn.AtLeast(least) {
			return cli.WithHint(fmt.Errorf("--min-severity %s would hide findings that trigger --fail-on %s", least, failOn), "omit --min-severity")
		}
	}
	if path := o.writeBaseline; path != "" {
		target := app.RealPath(path)
		named := slices.ContainsFunc(o.paths, func(p string) bool { return app.RealPath(p) == target })
		if named || app.HasSpecEnding(path) || app.HasSpecEnding(target) {
			return cli.WithHint(fmt.Errorf("--write-baseline %s: the baseline would be mistaken for a spec file", path), "use a file name such as accepted.txt")
		}
	}
	return nil
}

func (a runner) audit(ctx context.Context, o auditOptions) error {
	if err := o.check(); err != nil {
		return err
	}
	baseline, err := o.readBaseline()
	if err != nil {
		return err
	}
	all, docs, err := a.runAudit(ctx, o)
	if err != nil {
		return err
	}
	gone := baseline.Accept(all)
	shown, err := all.Filter(docs, o.namespace, findings.Severity(o.minSeverity))
	if err != nil {
		return cli.WithHint(err, "correct or omit -n")
	}
	// List every finding that can fail the command or that the new baseline accepts.
	listLow := o.all || findings.Severity(o.failOn) == findings.Low || o.writeBaseline != ""
	if err := a.printAudit(shown, listLow); err != nil {
		return err
	}
	if hidden := len(all.Findings) - len(shown.Findings); hidden > 0 {
		a.Note("hidden by -n or --min-severity: %s", phrase.Count(hidden, "finding", "findings"))
	}
	if o.writeBaseline != "" {
		if err := writeBaseline(o.writeBaseline, baseline.Update(all, shown.Findings)); err != nil {
			return cli.WithHint(err, "the baseline was not changed; choose a file in a writable directory")
		}
		a.Note("baseline written to %s; it marks %s from this report as accepted", o.writeBaseline, phrase.Count(len(shown.Findings), "finding", "findings"))
		return nil
	}
	if len(gone) > 0 {
		a.Note("%s lists %s no longer reported; use --write-baseline to remove these lines:", o.baseline, phrase.Count(len(gone), "finding that is", "findings that are"))
		for _, line := range gone {
			a.Note("  %s", app.Printable(line))
		}
	}
	return failOn(shown, findings.Severity(o.failOn))
}

// runAudit audits the files or the cluster. It returns the report and the audited documents.
func (a runner) runAudit(ctx context.Context, o auditOptions) (r *findings.Report, audited []*spec.Document, err error) {
	in := findings.Input{Now: a.Now()}
	for _, path := range o.paths {
		in.FileFlags = strings.TrimSpace(in.FileFlags + " -f " + shell.Quote(path))
	}
	if len(o.paths) > 0 && !o.server {
		if in.Docs, in.Index, err = a.LoadSpec(o.paths); err != nil {
			return nil, nil, err
		}
		in.Files = in.Docs
		return findings.Audit(in), in.Docs, nil
	}
	if len(o.paths) > 0 {
		_, docs, problems, err := a.ParseSpec(o.paths)
		if err != nil {
			return nil, nil, err
		}
		if in.Files = docs; len(problems) > 0 {
			a.PrintProblems(problems)
			return nil, nil, cli.WithHint(errors.New(phrase.Count(len(problems), "problem", "problems")), app.FixProblems)
		}
	}
	options := clusterread.AuditOptions{Period: o.since.Length(), MaxShadow: o.maxShadow.Length(), Pipelines: o.pipelines, Progress: a.ShowElapsed}
	if err := a.WithClient(func(c *client.Client) error { return a.ExplainError(a.Reader(c).AuditInput(ctx, options, &in)) }); err != nil {
		return nil, nil, app.DefaultHint(err, "to audit files without a server, run \"ztctl audit -f DIR\"")
	}
	if n := countDiffering(in.Files, in.Docs); n > 0 {
		a.Note("%s in the cluster; this audit covers the cluster's spec, so omit --server to audit the files instead", phrase.Count(n, "document from the files is missing or different", "documents from the files are missing or different"))
	}
	r = findings.Audit(in)
	for i := range r.Findings {
		r.Findings[i].Fix.Command = a.ForSameCluster(r.Findings[i].Fix.Command)
	}
	return r, in.Docs, nil
}

// countDiffering counts the documents in the spec files that are missing from the cluster or differ from the
// cluster's copy.
func countDiffering(files, stored []*spec.Document) (n int) {
	byKey := map[spec.Key]*spec.Document{}
	for _, d := range stored {
		byKey[d.Key()] = d
	}
	for _, d := range files {
		if s := byKey[d.Key()]; s == nil || !bytes.Equal(spec.Canonical(s), spec.Canonical(d)) {
			n++
		}
	}
	return n
}

// readBaseline reads the file given with --baseline or --write-baseline. It returns an empty baseline if
// neither flag is set or the file to write does not exist yet.
func (o auditOptions) readBaseline() (*findings.Baseline, error) {
	path := o.baseline + o.writeBaseline // the flags are mutually exclusive
	if path == "" {
		return &findings.Baseline{}, nil
	}
	if info, err := os.Stat(o.writeBaseline); o.writeBaseline == "-" || err == nil && !info.Mode().IsRegular() {
		return nil, cli.WithHint(fmt.Errorf("--write-baseline %s is not a regular file", path), "specify a regular file, such as accepted.txt")
	}
	raw, err := textfile.ReadAtMost(path, app.MaxSpecBytes)
	switch {
	case errors.Is(err, fs.ErrNotExist) && o.writeBaseline != "":
		return &findings.Baseline{}, nil
	case err != nil:
		return nil, cli.WithHint(err, "to create a baseline, run \"ztctl audit --write-baseline FILE\"")
	}
	b, err := findings.ParseBaseline(string(raw))
	if err != nil {
		return nil, cli.WithHint(fmt.Errorf("%s:%w", path, err), "correct the line, or use --write-baseline to create a new file")
	}
	return b, nil
}

// writeBaseline atomically replaces the baseline file. The file is world-readable because it contains no
// secrets and is meant to be committed to the repository.
func writeBaseline(path, text string) error {
	path = app.RealPath(path)
	if err := privatefile.Write(path, []byte(text)); err != nil {
		return err
	}
	return os.Chmod(path, 0o644)
}

// failOn returns an error if the report has a finding of at least the given severity. It ignores findings
// that the user has accepted in a baseline file. An empty severity disables the check.
func failOn(r *findings.Report, severity findings.Severity) error {
	n := 0
	for _, f := range r.Findings {
		if severity != "" && !f.Accepted && f.Severity.AtLeast(severity) {
			n++
		}
	}
	if n == 0 {
		return nil
	}
	err := fmt.Errorf("%s at or above --fail-on %s", phrase.Count(n, "finding is", "findings are"), severity)
	return app.WithExitCode(app.ExitDenied, cli.WithHint(err, "apply the suggested fixes, or accept the findings with --write-baseline FILE and then pass --baseline FILE"))
}

// printAudit prints a report in the format selected by --output. Unless listLow is true, text output only
// counts the findings of low severity.
func (a runner) printAudit(r *findings.Report, listLow bool) error {
	switch a.Settings.Output {
	case "table", "text":
		w := bufio.NewWriter(a.Out)
		a.writeAudit(w, r, listLow)
		return w.Flush()
	case "sarif":
		raw, err := r.SARIF(version.Of(""), fileURI)
		if err != nil {
			return err
		}
		// Code scanning tools do not display the summary or the list of unchecked rules. Write both to
		// stderr, so that they appear in the CI job's log.
		a.Note("%s", auditSummary(r))
		writeGaps(a.Err, r.NotChecked)
		return a.PrintJSON(raw)
	}
	return a.Print(r, nil)
}

// fileURI returns a file's URI in the form that code scanning tools expect. Symbolic links are resolved. If
// the file is inside the working directory, the URI is relative to that directory.
func fileURI(name string) string {
	path := app.RealPath(name)
	if relative, err := filepath.Rel(app.RealPath("."), path); err == nil && filepath.IsLocal(relative) {
		return (&url.URL{Path: filepath.ToSlash(relative)}).String()
	}
	return (&url.URL{Scheme: "file", Path: filepath.ToSlash(path)}).String()
}

// writeAudit writes a human-readable report. It groups the findings by rule and starts with the most severe
// rules.
func (a runner) writeAudit(w io.Writer, r *findings.Report, listLow bool) {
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
		fmt.Fprintln(w, a.Paint(app.Bold, "LOW findings by rule; add --all to list them with their fixes"))
		for _, rule := range counted {
			fmt.Fprintf(w, "%5d %s: %s\n", len(open[rule.ID]), rule.ID, rule.Title)
		}
		fmt.Fprintln(w)
	}
	writeGaps(w, r.NotChecked)
	fmt.Fprintln(w, auditSummary(r))
}

func (a runner) writeRule(w io.Writer, rule *findings.Rule, open []*findings.Finding) {
	fmt.Fprintf(w, "%s\n%s\n", a.Paint(app.Bold, fmt.Sprintf("%s %s: %s", strings.ToUpper(string(rule.Severity)), rule.ID, rule.Title)), rule.Risk)
	if len(rule.References) > 0 {
		fmt.Fprintln(w, strings.Join(rule.References, ", "))
	}
	for _, f := range open {
		place := ""
		if f.File != "" {
			place = fmt.Sprintf("%s:%d:%d: ", f.File, f.Line, f.Column)
		}
		fmt.Fprintf(w, "\n  %s\n", app.Printable(place+f.Subject+": "+f.Message))
		field := func(name, text string) { fmt.Fprintf(w, "    %-10s%s\n", name, app.Printable(text)) }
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
		fmt.Fprintf(w, "not checked: %s: %s\n", strings.Join(g.Rules, ", "), app.Printable(g.Reason))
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
