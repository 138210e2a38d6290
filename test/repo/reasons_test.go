package repo_test

import (
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// TestReasonsHaveOneParser checks that only package reason knows the syntax of a decision's reason and of Envoy's denial
// details. The test harnesses spell the texts out, so that they notice a change.
func TestReasonsHaveOneParser(t *testing.T) {
	syntax := regexp.MustCompile(`^.(grant|block|exception|external):(%|.$)|(rbac|jwt_authn)_access_denied|ext_authz_(denied|error|.$)`)
	check := func(name string, d fs.DirEntry, err error) error {
		switch name = filepath.ToSlash(name); {
		case err != nil:
			return err
		case name == "internal/wire/reason" || name == "internal/zttest":
			return fs.SkipDir
		case d.IsDir():
			return skipFolder(name)
		case !strings.HasSuffix(name, ".go") || strings.HasSuffix(name, "_test.go"):
			return nil
		}
		files := token.NewFileSet()
		file, err := parser.ParseFile(files, name, nil, parser.SkipObjectResolution)
		if err != nil {
			return err
		}
		for n := range ast.Preorder(file) {
			if text, ok := n.(*ast.BasicLit); ok && syntax.MatchString(text.Value) {
				t.Errorf("%s: %s is part of a reason; build or parse it with internal/wire/reason", files.Position(n.Pos()), text.Value)
			}
		}
		return nil
	}
	for _, dir := range []string{"agent", "client", "cmd", "controlplane", "internal", "xds"} {
		if err := filepath.WalkDir(dir, check); err != nil {
			t.Fatal(err)
		}
	}
}
