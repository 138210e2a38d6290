package spec_test

import (
	"bytes"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/rogpeppe/go-internal/txtar"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

var update = flag.Bool("update", false, "rewrite the golden files")

// goldenTrustDomain is the trust domain of the cluster in all golden cases.
const goldenTrustDomain = "shop.example"

const (
	wantProblems  = "want.problems"
	wantDocuments = "want.yaml"
)

// TestGolden runs the cases in testdata/*.txtar. NAME.yaml and NAME.json files are used verbatim. Each line
// of a NAME.gen file has a count and a Go string to repeat that many times. Files in stored/ represent
// documents that are already in the cluster. want.problems lists the problems that Parse and Check must
// report. If there are no problems, want.yaml contains the expected documents.
func TestGolden(t *testing.T) {
	for _, path := range goldenPaths(t) {
		t.Run(strings.TrimSuffix(filepath.Base(path), ".txtar"), func(t *testing.T) {
			ar, err := txtar.ParseFile(path)
			if err != nil {
				t.Fatal(err)
			}
			files, stored := inputs(t, ar)
			got := result(t, files, stored)
			archive := &txtar.Archive{Comment: ar.Comment}
			want := map[string]string{}
			for _, f := range ar.Files {
				if strings.HasPrefix(f.Name, "want.") {
					want[f.Name] = string(f.Data)
				} else {
					archive.Files = append(archive.Files, f)
				}
			}
			if *update {
				for _, name := range []string{wantProblems, wantDocuments} {
					if got[name] != "" {
						archive.Files = append(archive.Files, txtar.File{Name: name, Data: []byte(got[name])})
					}
				}
				if err := os.WriteFile(path, txtar.Format(archive), 0o644); err != nil {
					t.Fatal(err)
				}
				return
			}
			if diff := cmp.Diff(want, got); diff != "" {
				t.Errorf("-want +got (rewrite with -update):\n%s", diff)
			}
		})
	}
}

func goldenPaths(t testing.TB) []string {
	t.Helper()
	paths, err := filepath.Glob("testdata/*.txtar")
	if err != nil || len(paths) == 0 {
		t.Fatalf("no golden cases: %v", err)
	}
	return paths
}

// inputs returns the new files and the already stored files of a golden case.
func inputs(t testing.TB, ar *txtar.Archive) (files, stored []spec.File) {
	t.Helper()
	for _, f := range ar.Files {
		content := f.Data
		if strings.HasSuffix(f.Name, ".gen") {
			content = generate(t, string(f.Data))
		}
		switch {
		case strings.HasPrefix(f.Name, "want."):
		case strings.HasPrefix(f.Name, "stored/"):
			stored = append(stored, spec.File{Name: f.Name, Content: content})
		default:
			files = append(files, spec.File{Name: f.Name, Content: content})
		}
	}
	return files, stored
}

// generate expands a .gen file, in which each line has a count and a string to repeat.
func generate(t testing.TB, recipe string) []byte {
	t.Helper()
	var b bytes.Buffer
	for line := range strings.Lines(recipe) {
		count, quoted, _ := strings.Cut(strings.TrimSpace(line), " ")
		n, err := strconv.Atoi(count)
		if err != nil {
			t.Fatal(err)
		}
		s, err := strconv.Unquote(quoted)
		if err != nil {
			t.Fatalf("%s: %v", quoted, err)
		}
		b.WriteString(strings.Repeat(s, n))
	}
	return b.Bytes()
}

// result runs a golden case and returns the content of want.problems or want.yaml, keyed by file name.
func result(t testing.TB, files, stored []spec.File) map[string]string {
	t.Helper()
	old, problems := spec.Parse(stored)
	if problems.Err() != nil {
		t.Fatalf("the stored files have problems:\n%v", problems)
	}
	docs, problems := spec.Parse(files)
	written := len(docs)
	for _, d := range old {
		if slices.ContainsFunc(docs, func(n *spec.Document) bool { return n.Key() == d.Key() }) {
			continue
		}
		decoded, err := spec.Decode(spec.Canonical(d))
		if err != nil {
			t.Fatal(err)
		}
		docs = append(docs, decoded)
	}
	problems = spec.Join(problems, spec.Check(docs, goldenTrustDomain))
	got := map[string]string{}
	if len(problems) > 0 {
		var b strings.Builder
		for _, p := range shortened(problems) {
			fmt.Fprintf(&b, "%s:%d:%d %s %s\n  %s\n", p.File, p.Line, p.Column, p.Code, p.Path, p.Message)
			if p.Hint != "" {
				fmt.Fprintf(&b, "  %s\n", p.Hint)
			}
		}
		got[wantProblems] = b.String()
		return got
	}
	var b strings.Builder
	for i, d := range docs[:written] {
		if i > 0 {
			b.WriteString("---\n")
		}
		b.WriteString(spec.YAML(d))
	}
	got[wantDocuments] = b.String()
	return got
}

// shortened returns ps, or only its first and last problem if the list is too long.
func shortened(ps spec.Problems) spec.Problems {
	const limit = 120
	if len(ps) <= limit {
		return ps
	}
	return append(ps[:1:1], ps[len(ps)-1])
}

// TestEveryCodeHasACase checks that every code of Parse and Check occurs in a golden case, and that every
// code in the golden cases is in the table.
func TestEveryCodeHasACase(t *testing.T) {
	var all strings.Builder
	for _, path := range goldenPaths(t) {
		ar, err := txtar.ParseFile(path)
		if err != nil {
			t.Fatal(err)
		}
		for _, f := range ar.Files {
			if f.Name == wantProblems {
				all.Write(f.Data)
			}
		}
	}
	seen := map[string]bool{}
	for _, g := range spec.CodeGroups {
		for _, c := range g.Codes {
			if strings.HasPrefix(c.Code, "ZT1") && !strings.Contains(all.String(), " "+c.Code+" ") {
				t.Errorf("no golden case has %s (%s)", c.Code, c.Title)
			}
			if seen[c.Code] {
				t.Errorf("%s is twice in the table", c.Code)
			}
			if c.Title == "" || c.Hint == "" {
				t.Errorf("%s has no title or no hint", c.Code)
			}
			seen[c.Code] = true
		}
	}
	for word := range strings.FieldsSeq(all.String()) {
		if strings.HasPrefix(word, "ZT1") && !seen[word] {
			t.Errorf("the golden cases have %s, which is not in the table", word)
		}
	}
}

// TestProblemsPage checks that docs/reference/problems.md matches the table of codes.
func TestProblemsPage(t *testing.T) {
	const page = "../../docs/reference/problems.md"
	var b strings.Builder
	b.WriteString("# Problem codes\n\n" +
		"Commands that read a spec report each problem with one of the codes on this page. Codes are stable: a code\n" +
		"never changes its meaning. The tables show the general fix for each code, but a reported problem may include\n" +
		"a more specific hint, or none if the general fix does not apply.\n\n" +
		"This page is generated. To change it, edit `controlplane/spec/codes.go` and run\n" +
		"`go test ./controlplane/spec -update`.\n")
	cell := strings.NewReplacer("|", "\\|", "<", "&lt;", "*", "\\*").Replace
	for _, g := range spec.CodeGroups {
		b.WriteString("\n## " + g.Title + "\n")
		if g.ReportedBy != "" {
			b.WriteString("\nThese codes are reported by " + g.ReportedBy + ".\n")
		}
		b.WriteString("\n| Code | Problem | How to fix it |\n|---|---|---|\n")
		for _, c := range g.Codes {
			b.WriteString("| " + c.Code + " | " + cell(c.Title) + " | " + cell(c.Hint) + " |\n")
		}
	}
	if *update {
		if err := os.WriteFile(page, []byte(b.String()), 0o644); err != nil {
			t.Fatal(err)
		}
		return
	}
	got, err := os.ReadFile(page)
	if err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(b.String(), string(got)); diff != "" {
		t.Errorf("%s is not current (rewrite with -update):\n%s", page, diff)
	}
}
