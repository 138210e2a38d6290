package main

import (
	"go/ast"
	"go/token"
	"go/types"
	"path"
	"slices"
	"strings"
)

// implicit lists the methods that libraries call through interfaces that the module does not import or cannot name.
var implicit = []string{"As", "Error", "GRPCStatus", "Is", "MarshalText", "UnmarshalText", "Unwrap"}

// A graph connects each declaration to the objects that it mentions.
//
// A method is also reached if its type is reached and implements an interface whose method of that name is reached.
// The methods of other modules' interfaces always count as reached, because the callers are not analyzed.
type graph struct {
	functions                  []*function
	productRoots, harnessRoots []types.Object
	reached                    map[types.Object]bool

	mentions   map[types.Object][]types.Object
	methods    map[string][]method      // of the reached types, by name
	interfaces map[string][]*types.Func // the reached interface methods, by name
}

// A function is a function or method that must be reachable.
type function struct {
	object   *types.Func
	name     string // as in internal/util/wait.Backoff.Next
	position token.Position
	harness  bool
}

// A method belongs to the method set of a type, which may have it from an embedded field.
type method struct {
	of     *types.Named
	object *types.Func
}

func newGraph(m *module) *graph {
	g := &graph{
		reached: map[types.Object]bool{}, mentions: map[types.Object][]types.Object{},
		methods: map[string][]method{}, interfaces: map[string][]*types.Func{},
	}
	own := map[*types.Package]bool{}
	for _, p := range m.packages {
		own[p.types] = true
		for _, file := range p.files {
			g.addFile(m, p, file)
		}
		if slices.Contains(libraries, p.dir) {
			g.addAPI(p.types)
		}
	}
	for _, p := range m.packages {
		g.addInterfacesOfImports(p.types, own)
	}
	g.addUnchecked(m)
	return g
}

func isHarness(dir string) bool {
	return slices.ContainsFunc(harnesses, func(h string) bool { return strings.HasPrefix(dir+"/", h+"/") })
}

func isPublic(dir string) bool {
	return !isHarness(dir) && !slices.Contains(strings.Split(dir, "/"), "internal")
}

func (g *graph) addRoot(harness bool, o types.Object) {
	if harness {
		g.harnessRoots = append(g.harnessRoots, o)
	} else {
		g.productRoots = append(g.productRoots, o)
	}
}

func (g *graph) addFile(m *module, p *pkg, file *ast.File) {
	declare := func(name *ast.Ident, declaration ast.Node) {
		o := m.info.Defs[name]
		for n := range ast.Preorder(declaration) {
			if id, ok := n.(*ast.Ident); ok && m.info.Uses[id] != nil {
				g.mentions[o] = append(g.mentions[o], m.info.Uses[id])
			}
		}
	}
	for _, d := range file.Decls {
		switch d := d.(type) {
		case *ast.FuncDecl:
			declare(d.Name, d)
			f := m.info.Defs[d.Name].(*types.Func)
			if d.Recv == nil && (f.Name() == "init" || f.Name() == "main" && p.types.Name() == "main") {
				g.addRoot(isHarness(p.dir), f)
			} else if f.Exported() && isPublic(p.dir) && strings.Contains("\n"+d.Doc.Text(), "\nDeprecated: ") {
				g.addRoot(false, f) // a released function cannot be deleted
			} else if !ast.IsGenerated(file) {
				g.functions = append(g.functions, &function{f, p.dir + "." + qualifiedName(f), m.fset.Position(d.Name.Pos()), isHarness(p.dir)})
			}
		case *ast.GenDecl:
			for _, s := range d.Specs {
				switch s := s.(type) {
				case *ast.TypeSpec:
					declare(s.Name, s)
				case *ast.ValueSpec:
					for _, name := range s.Names {
						if declare(name, s); name.Name == "_" { // the initializer runs for its side effects
							g.addRoot(isHarness(p.dir), m.info.Defs[name])
						}
					}
				}
			}
		}
	}
}

func qualifiedName(f *types.Func) string {
	if f.Signature().Recv() == nil {
		return f.Name()
	}
	t := types.Unalias(f.Signature().Recv().Type())
	if p, ok := t.(*types.Pointer); ok {
		t = types.Unalias(p.Elem())
	}
	return t.(*types.Named).Obj().Name() + "." + f.Name()
}

// addAPI adds the exported names of a library as roots, with the exported methods of its types and aliases. An
// internal type that only appears in a field or a signature is not public, so its methods still need callers.
func (g *graph) addAPI(p *types.Package) {
	for _, name := range p.Scope().Names() {
		o := p.Scope().Lookup(name)
		if !o.Exported() {
			continue
		}
		g.addRoot(false, o)
		if _, ok := o.(*types.TypeName); ok {
			for _, f := range methodsOf(o.Type()) {
				if f.Exported() {
					g.addRoot(false, f)
				}
			}
		}
	}
}

// addInterfacesOfImports adds the interface methods of the packages that p imports, directly or not, as roots.
func (g *graph) addInterfacesOfImports(p *types.Package, seen map[*types.Package]bool) {
	for _, imported := range p.Imports() {
		if seen[imported] {
			continue
		}
		seen[imported] = true
		for _, name := range imported.Scope().Names() {
			if o, ok := imported.Scope().Lookup(name).(*types.TypeName); ok && types.IsInterface(o.Type()) {
				for _, f := range methodsOf(o.Type()) {
					g.addRoot(false, f)
				}
			}
		}
		g.addInterfacesOfImports(imported, seen)
	}
}

// addUnchecked adds roots for the files that are not type-checked, by comparing names. Tests can reach only harness
// functions. A product file for another system can reach its own package, and functions that it names with their package.
func (g *graph) addUnchecked(m *module) {
	type name struct{ scope, name string }
	const inTests = "" // other scopes are a directory, or the name of a package followed by a period
	used := map[name]bool{}
	for filename, file := range m.unchecked {
		scope, declared := path.Dir(filename), map[*ast.Ident]bool{}
		if strings.HasSuffix(filename, "_test.go") || isHarness(scope) {
			scope = inTests
		}
		for n := range ast.Preorder(file) {
			switch n := n.(type) {
			case *ast.FuncDecl:
				declared[n.Name] = true
			case *ast.SelectorExpr:
				if x, ok := n.X.(*ast.Ident); ok && scope != inTests {
					used[name{x.Name + ".", n.Sel.Name}] = true
				}
			case *ast.Ident:
				if !declared[n] {
					used[name{scope, n.Name}] = true
				}
			}
		}
	}
	for _, f := range g.functions {
		o := f.object
		if f.harness && used[name{inTests, o.Name()}] ||
			used[name{path.Dir(f.position.Filename), o.Name()}] || used[name{o.Pkg().Name() + ".", qualifiedName(o)}] {
			g.addRoot(f.harness, o)
		}
	}
}

// reach marks objects, and everything that they lead to, as reached.
func (g *graph) reach(objects ...types.Object) {
	for _, o := range objects {
		if f, ok := o.(*types.Func); ok {
			o = f.Origin()
		}
		if g.reached[o] {
			continue
		}
		g.reached[o] = true
		g.reach(g.mentions[o]...)
		switch o := o.(type) {
		case *types.TypeName:
			if t, ok := o.Type().(*types.Named); ok && !types.IsInterface(t) {
				g.reachType(t)
			}
		case *types.Func:
			if recv := o.Signature().Recv(); recv != nil && types.IsInterface(recv.Type()) {
				g.interfaces[o.Name()] = append(g.interfaces[o.Name()], o)
				for _, m := range g.methods[o.Name()] {
					g.dispatch(o, m)
				}
			}
		}
	}
}

func (g *graph) reachType(t *types.Named) {
	for _, f := range methodsOf(t) {
		m := method{t, f}
		g.methods[f.Name()] = append(g.methods[f.Name()], m)
		if slices.Contains(implicit, f.Name()) {
			g.reach(f)
		}
		for _, abstract := range g.interfaces[f.Name()] {
			g.dispatch(abstract, m)
		}
	}
}

// dispatch reaches m if a call of an interface method can lead to it. For generic types, it compares only method names.
func (g *graph) dispatch(abstract *types.Func, m method) {
	if g.reached[m.object.Origin()] {
		return
	}
	t := abstract.Signature().Recv().Type()
	iface := t.Underlying().(*types.Interface)
	if named, ok := t.(*types.Named); ok && named.TypeParams() != nil || m.of.TypeParams() != nil || !iface.IsMethodSet() {
		for f := range iface.Methods() {
			if found, _, _ := types.LookupFieldOrMethod(m.of, true, f.Pkg(), f.Name()); found == nil {
				return
			}
		}
	} else if !types.Implements(types.NewPointer(m.of), iface) {
		return
	}
	g.reach(m.object)
}

// methodsOf returns the methods of a type and of pointers to it.
func methodsOf(t types.Type) (methods []*types.Func) {
	if !types.IsInterface(t) {
		t = types.NewPointer(t)
	}
	for s := range types.NewMethodSet(t).Methods() {
		methods = append(methods, s.Obj().(*types.Func))
	}
	return methods
}
