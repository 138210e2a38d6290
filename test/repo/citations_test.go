package repo_test

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// pagePath matches the path of a page that is not part of a URL.
var pagePath = regexp.MustCompile(`(?:^|[^/\w])(docs/[a-z/-]+\.md)`)

// TestMessagesCiteURLs checks that no string in the product names a page by a path that only a checkout has.
func TestMessagesCiteURLs(t *testing.T) {
	citations := 0
	err := filepath.WalkDir(".", func(name string, d fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case d.IsDir() && (name == "test" || name == "internal/zttest"):
			return fs.SkipDir
		case d.IsDir():
			return skipFolder(name)
		case !strings.HasSuffix(name, ".go") || strings.HasSuffix(name, "_test.go"):
			return nil
		}
		file, err := parser.ParseFile(token.NewFileSet(), name, nil, parser.SkipObjectResolution)
		if err != nil {
			return err
		}
		ast.Inspect(file, func(n ast.Node) bool {
			if call, ok := n.(*ast.CallExpr); ok && types.ExprString(call.Fun) == "manual.URL" {
				citations++
				return false
			}
			if text, ok := n.(*ast.BasicLit); ok && pagePath.MatchString(text.Value) {
				t.Errorf("%s cites %s by its path; use manual.URL", name, pagePath.FindStringSubmatch(text.Value)[1])
			}
			return true
		})
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	if citations < 20 {
		t.Errorf("found only %d calls of manual.URL, want at least 20", citations)
	}
}

// TestShippedFilesCiteURLs checks the same for the other files that users install or copy.
func TestShippedFilesCiteURLs(t *testing.T) {
	for _, pattern := range []string{
		"cmd/ztctl/schema.json", "deploy/ci/*.yml", "deploy/ci/ztmesh-ci", "deploy/helm/ztmesh/*.yaml", "deploy/helm/ztmesh/*/*",
		"deploy/monitoring/*.yaml", "deploy/packages/zt*", "docs/openapi/*.json",
	} {
		files, _ := filepath.Glob(pattern) // the patterns are valid
		if len(files) == 0 {
			t.Errorf("no file matches %s", pattern)
		}
		for _, name := range files {
			text, err := os.ReadFile(name)
			if err != nil {
				t.Fatal(err)
			}
			for _, m := range pagePath.FindAllSubmatch(text, -1) {
				t.Errorf("%s cites %s by its path; use the page's URL", name, m[1])
			}
		}
	}
}
