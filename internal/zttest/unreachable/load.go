package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"go/ast"
	"go/importer"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"strings"
)

// A module holds the type-checked packages of a module. It reads only the declarations of other modules, from the
// compiler's export data, which is in the build cache after a build.
type module struct {
	fset     *token.FileSet
	info     *types.Info
	packages []*pkg // each after its imports
	byPath   map[string]*types.Package
	compiled types.Importer
	// unchecked holds the tests and the files for other systems or build tags, by name. They are only parsed.
	unchecked map[string]*ast.File
}

// A pkg is a package. Its exported fields come from go list.
type pkg struct {
	ImportPath, Export string
	Module             struct{ Path string }
	DepOnly            bool
	GoFiles            []string

	dir   string // relative to the module
	types *types.Package
	files []*ast.File
}

func load(dir string) (*module, error) {
	all, err := list(dir, "-deps", "./...")
	if err != nil {
		return nil, err
	}
	m := &module{
		fset: token.NewFileSet(), byPath: map[string]*types.Package{}, unchecked: map[string]*ast.File{},
		info: &types.Info{Defs: map[*ast.Ident]types.Object{}, Uses: map[*ast.Ident]types.Object{}},
	}
	args := []string{"-export", "errors"} // without a package, go list would list the current directory
	for _, p := range all {
		if p.DepOnly {
			args = append(args, p.ImportPath)
		} else {
			m.packages = append(m.packages, p)
		}
	}
	dependencies, err := list(dir, args...)
	if err != nil {
		return nil, err
	}
	exports := map[string]string{}
	for _, p := range dependencies {
		exports[p.ImportPath] = p.Export
	}
	m.compiled = importer.ForCompiler(m.fset, "gc", func(path string) (io.ReadCloser, error) { return os.Open(exports[path]) })
	for _, p := range m.packages {
		p.dir = path.Clean("." + strings.TrimPrefix(p.ImportPath, p.Module.Path))
		for _, name := range p.GoFiles {
			file, err := m.parse(dir, path.Join(p.dir, name))
			if err != nil {
				return nil, err
			}
			p.files = append(p.files, file)
		}
		if p.types, err = (&types.Config{Importer: m}).Check(p.ImportPath, m.fset, p.files, m.info); err != nil {
			return nil, err
		}
		m.byPath[p.ImportPath] = p.types
	}
	return m, m.loadUnchecked(dir)
}

// Import implements types.Importer.
func (m *module) Import(path string) (p *types.Package, err error) {
	if m.byPath[path] == nil {
		m.byPath[path], err = m.compiled.Import(path)
	}
	return m.byPath[path], err
}

// loadUnchecked parses the tests and the files that build constraints exclude. It searches the directories itself,
// because go list omits a package if all of its files are excluded.
func (m *module) loadUnchecked(dir string) error {
	checked := map[string]bool{}
	for _, p := range m.packages {
		for _, name := range p.GoFiles {
			checked[path.Join(p.dir, name)] = true
		}
	}
	return fs.WalkDir(os.DirFS(dir), ".", func(name string, d fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case d.IsDir() && name != "." && (d.Name()[0] == '.' || d.Name() == "testdata" || d.Name() == "node_modules" || name == "tools"):
			return fs.SkipDir
		case d.IsDir() || path.Ext(name) != ".go" || checked[name]:
			return nil
		}
		m.unchecked[name], err = m.parse(dir, name)
		return err
	})
}

func (m *module) parse(dir, name string) (*ast.File, error) {
	src, err := os.ReadFile(filepath.Join(dir, name))
	if err != nil {
		return nil, err
	}
	return parser.ParseFile(m.fset, name, src, parser.ParseComments|parser.SkipObjectResolution)
}

// list runs go list for Linux, on which all programs run.
func list(dir string, args ...string) (packages []*pkg, err error) {
	cmd := exec.Command("go", append([]string{"list", "-json=ImportPath,Export,Module,DepOnly,GoFiles"}, args...)...)
	cmd.Dir, cmd.Env, cmd.Stderr = dir, append(os.Environ(), "GOOS=linux", "CGO_ENABLED=0"), os.Stderr
	out, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("go list: %w", err)
	}
	for d := json.NewDecoder(bytes.NewReader(out)); d.More(); {
		p := &pkg{}
		if err := d.Decode(p); err != nil {
			return nil, fmt.Errorf("go list: %w", err)
		}
		packages = append(packages, p)
	}
	return packages, nil
}
