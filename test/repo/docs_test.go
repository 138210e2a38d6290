package repo_test

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestDocsExamples checks that every YAML example in the manual is a complete, valid spec whose Assertions
// pass.
func TestDocsExamples(t *testing.T) {
	block := regexp.MustCompile("(?s)```yaml\n(.*?)```")
	examples := 0
	for _, page := range docsPages(t) {
		text, err := os.ReadFile(page)
		if err != nil {
			t.Fatal(err)
		}
		for _, m := range block.FindAllSubmatch(text, -1) {
			examples++
			checkExample(t, page, m[1])
		}
	}
	files, err := filepath.Glob("docs/examples/*.yaml")
	if err != nil {
		t.Fatal(err)
	}
	for _, file := range files {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		examples++
		checkExample(t, file, text)
	}
	if examples < 25 {
		t.Errorf("found only %d YAML examples, want at least 25", examples)
	}
}

// checkExample validates a spec and runs its Assertions.
func checkExample(t *testing.T, name string, text []byte) {
	t.Helper()
	docs, problems := spec.Parse([]spec.File{{Name: name, Content: text}})
	problems = spec.Join(problems, spec.Check(docs, "shop.example"))
	if len(problems) > 0 {
		t.Errorf("%s:\n%s%v", name, text, problems)
		return
	}
	ix := policy.New("shop.example", docs)
	if failed := policy.TestProblems(policy.RunTests(ix, docs, time.Now())); len(failed) > 0 {
		t.Errorf("%s:\n%s%v", name, text, failed)
	}
}

// TestDocsLinks checks that every relative link in the manual points to an existing file and heading.
func TestDocsLinks(t *testing.T) {
	code := regexp.MustCompile("(?s)```.*?```|`[^`\n]*`")
	link := regexp.MustCompile(`\]\(([^)#: ]*)(#[^) ]*)?\)`)
	for _, page := range docsPages(t) {
		text, err := os.ReadFile(page)
		if err != nil {
			t.Fatal(err)
		}
		for _, m := range link.FindAllSubmatch(code.ReplaceAll(text, nil), -1) {
			target := page
			if len(m[1]) > 0 {
				target = filepath.Join(filepath.Dir(page), string(m[1]))
			}
			if _, err := os.Stat(target); err != nil {
				t.Errorf("%s links to %s, which does not exist", page, m[1])
			} else if anchor := string(m[2]); anchor != "" && !slices.Contains(anchors(t, target), anchor) {
				t.Errorf("%s links to %s%s, but that page has no such heading", page, m[1], anchor)
			}
		}
	}
}

// TestDocsNameCode checks that the tests and source files mentioned in the manual exist.
func TestDocsNameCode(t *testing.T) {
	tests := map[string]bool{}
	declared := regexp.MustCompile(`(?m)^func (Test\w+)`)
	err := filepath.WalkDir(".", func(name string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if d.IsDir() {
			return skipFolder(name)
		}
		if !strings.HasSuffix(name, "_test.go") {
			return nil
		}
		src, err := os.ReadFile(name)
		for _, m := range declared.FindAllSubmatch(src, -1) {
			tests[string(m[1])] = true
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	for _, page := range docsPages(t) {
		text, err := os.ReadFile(page)
		if err != nil {
			t.Fatal(err)
		}
		for _, name := range regexp.MustCompile(`\bTest[A-Z]\w+`).FindAllString(string(text), -1) {
			if !tests[name] {
				t.Errorf("%s mentions the test %s, which does not exist", page, name)
			}
		}
		for _, m := range regexp.MustCompile("`([a-z][a-z0-9/]*/[a-z0-9_]+\\.(go|lua|proto))`").FindAllSubmatch(text, -1) {
			if _, err := os.Stat(string(m[1])); err != nil {
				t.Errorf("%s mentions the file %s, which does not exist", page, m[1])
			}
		}
	}
}

// TestArchitecture checks that the architecture page matches the code. Every function in its tables must be
// declared in the listed file, and every product package must have a row. The rows for the packages below
// controlplane are in controlplane/README.md, which the page must link to.
func TestArchitecture(t *testing.T) {
	const architecture = "docs/development/architecture.md"
	text, err := os.ReadFile(architecture)
	if err != nil {
		t.Fatal(err)
	}
	steps := regexp.MustCompile("\\| `([^`]+)` \\| `(\\w+)` \\|\n").FindAllSubmatch(text, -1)
	if len(steps) < 20 {
		t.Errorf("found only %d table rows with a file and a function, want at least 20", len(steps))
	}
	for _, step := range steps {
		src, err := os.ReadFile(string(step[1]))
		if err != nil {
			t.Error(err)
		} else if !regexp.MustCompile(`(?m)^func (\([^)]*\) )?` + string(step[2]) + `\(`).Match(src) {
			t.Errorf("the architecture page lists the function %[2]s in %[1]s, but that file does not declare it", step[1], step[2])
		}
	}
	const controlplaneMap = "controlplane/README.md"
	if !strings.Contains(string(text), "](../../"+controlplaneMap+")") {
		t.Errorf("%s does not link to %s", architecture, controlplaneMap)
	}
	mapText, err := os.ReadFile(controlplaneMap)
	if err != nil {
		t.Fatal(err)
	}
	// Search only this section, because the directory layout has rows with the same names.
	_, packages, _ := strings.Cut(string(text), "\n## Packages\n")
	packages, _, _ = strings.Cut(packages, "\n## ")
	for name := range table {
		if top, _, _ := strings.Cut(name, "/"); slices.Contains([]string{".", "cmd", "deploy", "docs", "internal", "test"}, top) {
			continue
		}
		page, rows, label := architecture, packages, name
		if short, ok := strings.CutPrefix(name, "controlplane/"); ok {
			page, rows, label = controlplaneMap, string(mapText), short
		}
		if !strings.Contains(rows, "\n| `"+label+"` |") {
			t.Errorf("the package %s is not described; add a row for it to %s", name, page)
		}
	}
}

// TestReference checks that the field reference lists every message and field in spec.proto, and links to
// the section for each document kind.
func TestReference(t *testing.T) {
	text, err := os.ReadFile("docs/reference/fields.md")
	if err != nil {
		t.Fatal(err)
	}
	messages := ztv1.File_zt_v1alpha1_spec_proto.Messages()
	for i := range messages.Len() {
		m := messages.Get(i)
		_, section, found := strings.Cut(string(text), "\n## "+string(m.Name())+"\n")
		if !found {
			t.Errorf("the field reference has no section for %s; run make generate", m.Name())
			continue
		}
		section, _, _ = strings.Cut(section, "\n## ")
		for j := range m.Fields().Len() {
			f := m.Fields().Get(j)
			if o := f.ContainingOneof(); (o == nil || o.IsSynthetic()) && m.Name() != "Strings" && !strings.Contains(section, "| `"+f.JSONName()+"` |") {
				t.Errorf("the field reference does not list %s.%s; run make generate", m.Name(), f.JSONName())
			}
		}
	}
	kinds := messages.ByName("Document").Oneofs().ByName("spec").Fields()
	for i := range kinds.Len() {
		kind := string(kinds.Get(i).Message().Name())
		if !strings.Contains(string(text), "["+kind+"](#"+strings.ToLower(kind)+")") {
			t.Errorf("the field reference does not link to the kind %s; run make generate", kind)
		}
	}
}

// docsPages returns the paths of the manual's pages, including the Markdown files in the repository root.
func docsPages(t *testing.T) []string {
	t.Helper()
	pages := []string{"README.md", "CONTRIBUTING.md", "CHANGELOG.md", "SECURITY.md"}
	for _, pattern := range []string{"docs/*.md", "docs/*/*.md", "docs/*/*/*.md"} {
		found, err := filepath.Glob(pattern)
		if err != nil {
			t.Fatal(err)
		}
		pages = append(pages, found...)
	}
	return pages
}

// anchors returns the URL fragments that GitHub generates for the headings of a page.
func anchors(t *testing.T, page string) []string {
	t.Helper()
	text, err := os.ReadFile(page)
	if err != nil {
		t.Fatal(err)
	}
	var out []string
	for _, m := range regexp.MustCompile(`(?m)^#+ (.*)$`).FindAllSubmatch(text, -1) {
		name := regexp.MustCompile(`[^a-z0-9 _-]`).ReplaceAllString(strings.ToLower(string(m[1])), "")
		out = append(out, "#"+strings.ReplaceAll(name, " ", "-"))
	}
	return out
}
