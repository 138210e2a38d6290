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
	"github.com/ztmesh/ztmesh/internal/gatewayapi"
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
	files, objects, invalid := gatewayapi.Extract([]spec.File{{Name: name, Content: text}}, "")
	docs, problems := spec.Parse(files)
	docs, rejected := objects.Translate(docs, func(string) bool { return true })
	rejected = slices.DeleteFunc(rejected, func(p spec.Problem) bool { return p.Code == spec.WarnGatewayObject })
	problems = spec.Join(invalid, problems, rejected, spec.Check(docs, "shop.example"))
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

// TestDocsPaths checks that every page and heading of the manual that a file mentions exists. Messages, comments and
// deployment files mention pages by their path from the repository's root.
func TestDocsPaths(t *testing.T) {
	mention := regexp.MustCompile(`\b(docs/[a-z/-]+\.md)(#[a-z0-9_-]+)?`)
	mentions := 0
	err := filepath.WalkDir(".", func(name string, d fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case d.IsDir() && (name == "bin" || name == "dist"):
			return fs.SkipDir
		case d.IsDir() && name != ".ci" && name != ".github" && name != "tools":
			return skipFolder(name)
		case !d.Type().IsRegular():
			return nil
		}
		text, err := os.ReadFile(name)
		for _, m := range mention.FindAllSubmatch(text, -1) {
			mentions++
			page, anchor := string(m[1]), string(m[2])
			if _, err := os.Stat(page); err != nil {
				t.Errorf("%s mentions %s, which does not exist", name, page)
			} else if anchor != "" && !slices.Contains(anchors(t, page), anchor) {
				t.Errorf("%s mentions %s, but that page has no such heading", name, m[0])
			}
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	if mentions < 100 {
		t.Errorf("found only %d paths of pages, want at least 100", mentions)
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
