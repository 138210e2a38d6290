package repo_test

import (
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// foreignText lists the files that may search messages, because the named software reports the cause in no other way.
var foreignText = map[string]string{
	"agent/internal/credentials/oauth_tokens.go":      "net/http",
	"controlplane/admission/tls_refusal_log.go":       "crypto/tls",
	"controlplane/federation/bundle_refresh.go":       "go-spiffe",
	"controlplane/internal/acme/retry_backoff.go":     "the ACME client",
	"controlplane/internal/oidcclient/http.go":        "net/http",
	"controlplane/internal/vault/login.go":            "Vault",
	"controlplane/kubernetes/webhook_reachability.go": "the Kubernetes API server",
	"controlplane/spec/parse_text.go":                 "the YAML parser",
	"internal/manifest/pieces.go":                     "the YAML parser",
	"internal/net/reach/cluster_port.go":              "gRPC's transport",
}

// TestNoCodeMatchesMessages checks that rewording a message cannot change a program's behavior.
func TestNoCodeMatchesMessages(t *testing.T) {
	matching := map[string]bool{}
	err := filepath.WalkDir(".", func(name string, d fs.DirEntry, err error) error {
		name = filepath.ToSlash(name)
		switch {
		case err != nil:
			return err
		case d.IsDir():
			return skipFolder(name)
		case !strings.HasSuffix(name, ".go") || strings.HasSuffix(name, "_test.go"):
			return nil
		}
		if row, ok := rowOf(path.Dir(name)); !ok || table[row].harness || row == "internal/wire/pinnedtext" {
			return nil
		}
		lines, err := messageMatches(name, nil)
		if matching[name] = len(lines) > 0; matching[name] && foreignText[name] == "" {
			t.Errorf("%s matches the text of a message in lines %v; use a field, a typed error or a reason from package errinfo. "+
				"The text of older releases belongs in package pinnedtext", name, lines)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	for name := range foreignText {
		if !matching[name] {
			t.Errorf("%s matches no message; remove it from foreignText", name)
		}
	}
}

func TestMessageMatches(t *testing.T) {
	got, err := messageMatches("a.go", `package a
func f() {
	_ = strings.Contains(err.Error(), "gone")
	_ = st.Message() == "it is gone"
	_ = errGone.Error() != st.Message()
	text := strings.ToLower(p.Message)
	_, _, _ = strings.Cut(text, gone)
	_ = strings.HasPrefix(d.Hints[0], "{")
	switch f.GetHint() { case gone: }
	_ = gonePattern.MatchString(err.Error())
}
func g(text string) {
	_ = strings.Contains(text, "gone")
	_ = body.Error == "invalid_scope" || field.Message() != nil || err.Error() != logged
	_ = strings.Split(err.Error(), "\n")
}`)
	if diff := cmp.Diff([]int{3, 4, 5, 7, 8, 9, 10}, got); diff != "" || err != nil {
		t.Errorf("got the error %v, and these lines (-want +got):\n%s", err, diff)
	}
}

var (
	messageName = regexp.MustCompile(`^(Get)?(Error|Message|Hints?|Notes?|Problem|Summary|Warnings?)$`)
	searchName  = regexp.MustCompile(`^(Contains|HasPrefix|HasSuffix|Cut(Prefix|Suffix)?|(Last)?Index|EqualFold|(Match|Find).*String.*)$`)
	errorName   = regexp.MustCompile(`^[eE]rr[A-Z]`)
)

// messageMatches returns the lines of a file that search a message, or compare it with a fixed text. It relies on names
// instead of types, and follows a message through the variables of one function.
func messageMatches(name string, src any) (lines []int, err error) {
	files := token.NewFileSet()
	file, err := parser.ParseFile(files, name, src, parser.SkipObjectResolution)
	if err != nil {
		return nil, err
	}
	var variables map[string]bool
	var isMessage func(ast.Expr) bool
	isMessage = func(e ast.Expr) bool {
		switch e := e.(type) {
		case *ast.Ident:
			return variables[e.Name]
		case *ast.SelectorExpr:
			return messageName.MatchString(e.Sel.Name)
		case *ast.IndexExpr:
			return isMessage(e.X)
		case *ast.CallExpr:
			if f, ok := e.Fun.(*ast.SelectorExpr); ok && len(e.Args) > 0 {
				return lastName(f.X) == "strings" && isMessage(e.Args[0])
			}
			return isMessage(e.Fun)
		}
		return false
	}
	ast.Inspect(file, func(n ast.Node) bool {
		var matches bool
		switch n := n.(type) {
		case *ast.FuncDecl, *ast.File:
			variables = map[string]bool{}
		case *ast.AssignStmt:
			for i, value := range n.Rhs {
				if v, ok := n.Lhs[i].(*ast.Ident); ok && isMessage(value) {
					variables[v.Name] = true
				}
			}
		case *ast.CallExpr:
			f, ok := n.Fun.(*ast.SelectorExpr)
			matches = ok && lastName(f.X) != "slices" && searchName.MatchString(f.Sel.Name) && len(n.Args) > 0 && isMessage(n.Args[0])
		case *ast.BinaryExpr:
			matches = (n.Op == token.EQL || n.Op == token.NEQ) && (isMessage(n.X) && isFixedText(n.Y) || isMessage(n.Y) && isFixedText(n.X))
		case *ast.SwitchStmt:
			matches = isMessage(n.Tag)
		}
		if matches {
			lines = append(lines, files.Position(n.Pos()).Line)
		}
		return true
	})
	return slices.Compact(lines), nil
}

// isFixedText reports whether an expression is a string literal with several words, or the text of a sentinel error.
func isFixedText(e ast.Expr) bool {
	switch e := e.(type) {
	case *ast.BasicLit:
		return e.Kind == token.STRING && strings.Contains(e.Value, " ")
	case *ast.CallExpr:
		f, ok := e.Fun.(*ast.SelectorExpr)
		return ok && f.Sel.Name == "Error" && errorName.MatchString(lastName(f.X))
	}
	return false
}

// lastName returns b for the expressions b and a.b, and "" for other expressions.
func lastName(e ast.Expr) string {
	switch e := e.(type) {
	case *ast.Ident:
		return e.Name
	case *ast.SelectorExpr:
		return e.Sel.Name
	}
	return ""
}
