package repo_test

import (
	"flag"
	"fmt"
	"go/ast"
	"go/importer"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"io/fs"
	"maps"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// The exported Go API is listed in two files, so that -update cannot drop a released name. Each line has a name and
// its declaration.
const (
	releasedAPIFile = "test/repo/testdata/go-api-released.txt"
	nextAPIFile     = "test/repo/testdata/go-api-next.txt"
	updateAPI       = "go test ./test/repo -run 'TestGoAPI$' -update"
)

var update = flag.Bool("update", false, "rewrite "+nextAPIFile+" and the manual's generated tables")

// TestGoAPI checks that the packages outside internal directories export exactly the listed names.
func TestGoAPI(t *testing.T) {
	api, released := describeAPI(loadPublicPackages(t)), readLines(t, releasedAPIFile)
	if !slices.IsSorted(released) {
		t.Errorf("the list is not sorted; run: LC_ALL=C sort -o %s %[1]s", releasedAPIFile)
	}
	broken, added := api.compare(released)
	if len(broken) > 0 {
		t.Errorf("released names were removed or changed:\n\t%s\nRestore them, because other modules may use them. If a declaration has moved, "+
			"leave a type alias or a forwarding function. The -update flag does not change %s.", strings.Join(broken, "\n\t"), releasedAPIFile)
	}
	if *update {
		if err := os.WriteFile(nextAPIFile, []byte(strings.Join(append(added, ""), "\n")), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	next := readLines(t, nextAPIFile)
	if outdated, _ := api.compare(next); len(outdated) > 0 {
		t.Errorf("unreleased names were removed or changed:\n\t%s\nIf that is intended, run: %s", strings.Join(outdated, "\n\t"), updateAPI)
	}
	if _, unlisted := api.compare(slices.Concat(released, next)); len(unlisted) > 0 {
		t.Errorf("new names are exported:\n\t%s\nAfter the next release, they can never be removed or changed. Unexport them, or move them below "+
			"an internal directory. If they are meant as public API, run: %s", strings.Join(unlisted, "\n\t"), updateAPI)
	}
}

func readLines(t *testing.T, file string) []string {
	t.Helper()
	text, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	return strings.FieldsFunc(string(text), func(r rune) bool { return r == '\n' })
}

// loadPublicPackages returns the packages that other modules can import on Linux. It reads the compiler's export data
// from the build cache, because type-checking the dependencies from source is much slower.
func loadPublicPackages(t *testing.T) (packages []*types.Package) {
	t.Helper()
	dirs := map[string]bool{}
	err := filepath.WalkDir(".", func(name string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if d.IsDir() {
			return skipFolder(name)
		}
		dir := "./" + filepath.ToSlash(filepath.Dir(name))
		if dirs[dir] || isInternal(dir) || !strings.HasSuffix(name, ".go") || strings.HasSuffix(name, "_test.go") {
			return nil
		}
		file, err := parser.ParseFile(token.NewFileSet(), name, nil, parser.PackageClauseOnly)
		if err == nil && file.Name.Name != "main" {
			dirs[dir] = true
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	list := exec.CommandContext(t.Context(), "go", "list", "-trimpath", "-export", "-f", "{{.ImportPath}} {{.Export}}")
	list.Args = slices.AppendSeq(list.Args, maps.Keys(dirs))
	list.Env, list.Stderr = append(os.Environ(), "CGO_ENABLED=0", "GOOS=linux"), t.Output()
	out, err := list.Output()
	if err != nil {
		t.Fatalf("go list: %v", err)
	}
	exports := map[string]string{}
	for line := range strings.Lines(string(out)) {
		name, file, _ := strings.Cut(strings.TrimSpace(line), " ")
		exports[name] = file
	}
	compiled := importer.ForCompiler(token.NewFileSet(), "gc", func(name string) (io.ReadCloser, error) { return os.Open(exports[name]) })
	for _, name := range slices.Sorted(maps.Keys(exports)) {
		p, err := compiled.Import(name)
		if err != nil {
			t.Fatal(err)
		}
		packages = append(packages, p)
	}
	return packages
}

// TestGoAPIChanges checks which changes to a package count as breaks, and which count as additions.
func TestGoAPIChanges(t *testing.T) {
	const (
		typeT  = "type T struct{ A int }; func (T) M(func(n int)) {};"
		typeU  = "type U struct{ A int }; func (U) M(func(int)) {};"
		funcF  = "func F(a *T, b ...string) {};"
		typeI  = "type I interface{ M() };"
		hidden = `import "` + module + `/internal/q";`
		public = `import "` + module + `/q";`
	)
	_, before := sources{"p": typeT + funcF + typeI}.describe(t).compare(nil)
	for name, c := range map[string]struct {
		after         sources
		broken, added []string
	}{
		"renamed parameters":        {after: sources{"p": typeT + typeI + "func F(x *T, y ...string) {}"}},
		"unexported additions":      {after: sources{"p": typeT + funcF + typeI + "func (T) m() {}; var v int"}},
		"members become promoted":   {after: sources{"p": funcF + typeI + "type T struct{ *u }; type u struct{ A int; *u }; func (u) M(func(int)) {}"}},
		"alias of an internal type": {after: sources{"p": hidden + "type T = q.U;" + funcF + typeI, "internal/q": typeU}},
		"alias of a public type":    {after: sources{"p": public + "type T = q.U;" + funcF + typeI, "q": typeU}, added: []string{"q.U", "q.U.A", "q.U.M"}},
		"changes behind an alias": {
			after:  sources{"p": hidden + "type T = q.U;" + funcF + typeI, "internal/q": "type U struct{ A, B int }"},
			broken: []string{"p.T.M"}, added: []string{"p.T.B"},
		},
		"removed function":     {after: sources{"p": typeT + typeI}, broken: []string{"p.F"}},
		"changed signature":    {after: sources{"p": typeT + typeI + "func F(*T, []string) {}"}, broken: []string{"p.F"}},
		"field and receiver":   {after: sources{"p": funcF + typeI + "type T struct{ A uint }; func (*T) M(func(int)) {}"}, broken: []string{"p.T.A", "p.T.M"}},
		"new interface method": {after: sources{"p": typeT + funcF + "type I interface{ M(); N() }"}, broken: []string{"p.I"}, added: []string{"p.I.N"}},
		"new declarations":     {after: sources{"p": typeT + funcF + typeI + "const C = 1; var V T; func G[E any](E) {}"}, added: []string{"p.C", "p.G", "p.V"}},
	} {
		t.Run(name, func(t *testing.T) {
			broken, added := c.after.describe(t).compare(before)
			got := [][]string{broken, added}
			for _, lines := range got {
				for i := range lines {
					lines[i], _, _ = strings.Cut(lines[i], " ")
				}
			}
			if diff := cmp.Diff([][]string{c.broken, c.added}, got); diff != "" {
				t.Errorf("broken and added names (-want +got):\n%s", diff)
			}
		})
	}
}

// sources holds the declarations of packages by directory.
type sources map[string]string

func (s sources) Import(name string) (*types.Package, error) {
	files := token.NewFileSet()
	file, err := parser.ParseFile(files, name, fmt.Sprintf("package %s; %s", path.Base(name), s[strings.TrimPrefix(name, module+"/")]), 0)
	if err != nil {
		return nil, err
	}
	return (&types.Config{Importer: s}).Check(name, files, []*ast.File{file}, nil)
}

func (s sources) describe(t *testing.T) *goAPI {
	t.Helper()
	var packages []*types.Package
	for dir := range s {
		if p, err := s.Import(module + "/" + dir); err != nil {
			t.Fatal(err)
		} else if !isInternal(dir) {
			packages = append(packages, p)
		}
	}
	return describeAPI(packages)
}
