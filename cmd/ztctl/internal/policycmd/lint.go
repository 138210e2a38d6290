package policycmd

import (
	"errors"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

func (a runner) newLint() *cobra.Command {
	var paths []string
	var strict bool
	cmd := &cobra.Command{
		Use:   "lint -f FILE|DIR|-",
		Short: "Warn about valid but questionable parts of a spec",
		Long: `lint warns about parts of a spec that are valid but worth reviewing, such as
cross-namespace grants, implicit trust, and grants that hurt performance in
large numbers. Each warning includes a location, a code and advice. lint treats
the files as the complete spec. With -n, it reports only the warnings about the
documents of that namespace. lint also warns about failed tests of public URLs,
about tests and statements that a gateway's routes contradict (ZT2006), and
about "never" statements that omit an allowed subpath or spelling (ZT2008).

The exit code is 0 even if there are warnings. With --strict, the exit code is 1
if there is any warning other than ZT2006, ZT2008 and ZT3009 (a path placeholder
that is named like a claim).`,
		Example: `  ztctl lint -f shop/
  ztctl lint -f shop/ --strict`,
		Args: cobra.NoArgs,
		RunE: func(*cobra.Command, []string) error { return a.lint(paths, strict) },
	}
	app.FileFlag(cmd, &paths, true)
	cmd.Flags().BoolVar(&strict, "strict", false, "exit with code 1 if there is any warning other than ZT2006, ZT2008 and ZT3009")
	return cmd
}

// warningOutput is the JSON and YAML representation of a lint warning.
type warningOutput struct {
	Code    string `json:"code"`
	File    string `json:"file"`
	Line    int    `json:"line"`
	Column  int    `json:"column"`
	Path    string `json:"path"`
	Message string `json:"message"`
	Hint    string `json:"hint"`
}

func (a runner) lint(paths []string, strict bool) error {
	docs, ix, err := a.LoadSpec(paths)
	if err != nil {
		return err
	}
	if err := app.CheckNamespace(docs, a.Settings.Scope); err != nil {
		return err
	}
	warnings := app.OnlyInScope(a.App, append(locateWarnings(ix.Lint(), docs), a.testWarnings(ix, docs)...), func(w spec.Problem) string { return w.Document.Namespace })
	docs = app.OnlyInScope(a.App, slices.Clone(docs), namespaceOfDocument)
	warnings = append(warnings, ix.LintProtections(docs)...)
	output := []warningOutput{}
	for _, w := range warnings {
		output = append(output, warningOutput{w.Code, w.File, w.Line, w.Column, w.Path, w.Message, w.Hint})
	}
	if err := a.Print(output, func() error {
		for _, w := range warnings {
			fmt.Fprintln(a.Out, app.Printable(w.Error()))
		}
		return nil
	}); err != nil {
		return err
	}
	switch {
	case len(warnings) == 0:
		a.Note("no warnings in %s", phrase.Count(len(docs), "document", "documents"))
	case strict && slices.ContainsFunc(warnings, failsStrict):
		return cli.WithHint(errors.New(phrase.Count(len(warnings), "warning", "warnings")), "follow the advice in each warning, or omit --strict")
	}
	return nil
}

// failsStrict reports whether a warning causes "ztctl lint --strict" to fail. The exempt warnings also apply to
// specs that work as intended, so failing on them would break CI pipelines whose specs need no change.
func failsStrict(w spec.Problem) bool {
	return w.Code != spec.WarnPlaceholder && w.Code != spec.CodeRouteDiffers && w.Code != spec.CodeExceptSimilar
}

// testWarnings returns the failed tests of URLs, and the notes about routes and similar paths of the other tests and statements.
func (a runner) testWarnings(ix *policy.Index, docs []*spec.Document) spec.Problems {
	results := policy.RunTests(ix, docs, a.Now())
	notes := policy.TestWarnings(results, spec.CodeRouteDiffers, spec.CodeExceptSimilar)
	return append(policy.TestProblems(slices.DeleteFunc(results, func(r policy.TestResult) bool { return !spec.IsURLRequest(r.Test.GetRequest()) })), notes...)
}

// locateWarnings converts warnings to problems that include the file, line and column of the affected field.
func locateWarnings(warnings []policy.Warning, docs []*spec.Document) spec.Problems {
	byKey := map[spec.Key]*spec.Document{}
	for _, d := range docs {
		byKey[d.Key()] = d
	}
	var out spec.Problems
	for _, w := range warnings {
		p := spec.Problem{Code: w.Code, File: w.Key.String(), Path: w.Path, Message: w.Message, Hint: w.Hint, Document: w.Key}
		if d := byKey[w.Key]; d != nil {
			p.File, p.Line, p.Column = d.At(w.Path)
		}
		out = append(out, p)
	}
	return spec.Join(out)
}

func namespaceOfDocument(d *spec.Document) string { return d.Ref().Namespace }
