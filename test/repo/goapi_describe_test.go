package repo_test

import (
	"cmp"
	"fmt"
	"go/types"
	"maps"
	"regexp"
	"slices"
	"strings"
)

// A goAPI describes the exported names of packages as their importers see them. An alias therefore has the same
// description as a type that is declared in its place, and a promoted field or method has the same description as a
// direct one. Parameter names and the values of constants are omitted.
type goAPI struct {
	declarations map[string]string          // by name, such as "store/state.Key.Kind"
	aliases      map[string]types.Type      // by qualified name, such as "controlplane.Backup"
	publicNames  map[*types.TypeName]string // the first exported alias of each type that importers cannot name otherwise
}

func isInternal(dir string) bool { return slices.Contains(strings.Split(dir, "/"), "internal") }

func qualified(o types.Object) string {
	if o.Pkg() == nil {
		return o.Name()
	}
	return o.Pkg().Name() + "." + o.Name()
}

func describeAPI(packages []*types.Package) *goAPI {
	a := &goAPI{map[string]string{}, map[string]types.Type{}, map[*types.TypeName]string{}}
	var exported []types.Object
	for _, p := range packages {
		for _, name := range p.Scope().Names() {
			if o := p.Scope().Lookup(name); o.Exported() {
				exported = append(exported, o)
				a.noteAlias(o)
			}
		}
	}
	for _, o := range exported {
		name := strings.TrimPrefix(o.Pkg().Path(), module+"/") + "." + o.Name()
		switch o.(type) {
		case *types.Const:
			a.declarations[name] = "const " + a.format(o.Type())
		case *types.Var:
			a.declarations[name] = "var " + a.format(o.Type())
		case *types.Func:
			a.declarations[name] = a.format(o.Type())
		case *types.TypeName:
			a.addType(name, o.Type())
		}
	}
	return a
}

func (a *goAPI) noteAlias(o types.Object) {
	if alias, ok := o.(*types.TypeName); !ok || !alias.IsAlias() {
		return
	}
	a.aliases[qualified(o)] = o.Type()
	if named, ok := types.Unalias(o.Type()).(*types.Named); ok {
		if target := named.Obj(); target.Pkg() != nil && (isInternal(target.Pkg().Path()) || !target.Exported()) {
			a.publicNames[target] = cmp.Or(a.publicNames[target], qualified(o))
		}
	}
}

func (a *goAPI) addType(name string, t types.Type) {
	generated := strings.HasPrefix(name, "proto/")
	kind := a.format(t.Underlying())
	switch u := t.Underlying().(type) {
	case *types.Struct:
		kind = "struct"
	case *types.Interface:
		// A new method breaks the implementations in other modules, so the method names are part of the declaration.
		// Generated interfaces are exempt, because the gRPC API can gain methods.
		var methods []string
		for m := range u.Methods() {
			if m.Exported() {
				methods = append(methods, m.Name())
			}
		}
		if generated || len(methods) < u.NumMethods() {
			kind = "interface"
		} else if u.IsMethodSet() {
			kind = "interface{" + strings.Join(methods, ", ") + "}"
		}
	}
	if generic, ok := t.(interface{ TypeParams() *types.TypeParamList }); ok {
		a.declarations[name] = "type" + a.formatTypeParams(generic.TypeParams()) + " " + kind
	}
	a.addFields(name, t, t, map[*types.Struct]bool{})
	pointer := types.NewMethodSet(types.NewPointer(t))
	if generated && pointer.Lookup(nil, "Descriptor") != nil {
		return // the methods of a message or an enum follow from its fields
	}
	a.addMethods(name, "pointer method", pointer)
	a.addMethods(name, "method", types.NewMethodSet(t))
}

// addFields adds the fields that the type outer gets from part, which is outer itself or an embedded type.
func (a *goAPI) addFields(name string, outer, part types.Type, seen map[*types.Struct]bool) {
	if p, ok := part.Underlying().(*types.Pointer); ok {
		part = p.Elem()
	}
	s, ok := part.Underlying().(*types.Struct)
	if !ok || seen[s] {
		return
	}
	seen[s] = true
	for f := range s.Fields() {
		if selected, _, _ := types.LookupFieldOrMethod(outer, true, nil, f.Name()); f.Exported() && selected == f {
			a.declarations[name+"."+f.Name()] = "field " + a.format(f.Type())
		}
		if f.Embedded() {
			a.addFields(name, outer, f.Type(), seen)
		}
	}
}

func (a *goAPI) addMethods(name, kind string, set *types.MethodSet) {
	for m := range set.Methods() {
		if m.Obj().Exported() {
			a.declarations[name+"."+m.Obj().Name()] = kind + strings.TrimPrefix(a.format(m.Type()), "func")
		}
	}
}

// format is like types.TypeString, but it resolves aliases and omits parameter names.
func (a *goAPI) format(t types.Type) string {
	var parts []string
	switch t := types.Unalias(t).(type) {
	case *types.Named:
		for argument := range t.TypeArgs().Types() {
			parts = append(parts, a.format(argument))
		}
		return cmp.Or(a.publicNames[t.Obj()], qualified(t.Obj())) + bracketed(parts)
	case *types.Pointer:
		return "*" + a.format(t.Elem())
	case *types.Slice:
		return "[]" + a.format(t.Elem())
	case *types.Array:
		return fmt.Sprintf("[%d]%s", t.Len(), a.format(t.Elem()))
	case *types.Map:
		return fmt.Sprintf("map[%s]%s", a.format(t.Key()), a.format(t.Elem()))
	case *types.Chan:
		return [...]string{types.SendRecv: "chan ", types.SendOnly: "chan<- ", types.RecvOnly: "<-chan "}[t.Dir()] + a.format(t.Elem())
	case *types.Signature:
		results := a.formatTuple(t.Results(), false)
		if t.Results().Len() > 1 {
			results = "(" + results + ")"
		}
		return strings.TrimSpace(fmt.Sprintf("func%s(%s) %s", a.formatTypeParams(t.TypeParams()), a.formatTuple(t.Params(), t.Variadic()), results))
	case *types.Struct:
		for f := range t.Fields() {
			parts = append(parts, f.Name()+" "+a.format(f.Type()))
		}
		return "struct{" + strings.Join(parts, "; ") + "}"
	case *types.Interface:
		if t.Empty() {
			return "any"
		}
		for m := range t.Methods() {
			parts = append(parts, m.Name()+strings.TrimPrefix(a.format(m.Type()), "func"))
		}
		if t.IsMethodSet() {
			return "interface{" + strings.Join(parts, "; ") + "}"
		}
	}
	return types.TypeString(types.Unalias(t), (*types.Package).Name)
}

func (a *goAPI) formatTuple(tuple *types.Tuple, variadic bool) string {
	var parts []string
	for v := range tuple.Variables() {
		parts = append(parts, a.format(v.Type()))
	}
	if last := len(parts) - 1; variadic {
		parts[last] = "..." + strings.TrimPrefix(parts[last], "[]")
	}
	return strings.Join(parts, ", ")
}

func (a *goAPI) formatTypeParams(list *types.TypeParamList) string {
	var parts []string
	for p := range list.TypeParams() {
		parts = append(parts, p.Obj().Name()+" "+a.format(p.Constraint()))
	}
	return bracketed(parts)
}

func bracketed(parts []string) string {
	if len(parts) == 0 {
		return ""
	}
	return "[" + strings.Join(parts, ", ") + "]"
}

var qualifiedName = regexp.MustCompile(`\w+\.\w+`)

// resolve replaces the types in a listed declaration that have become aliases since it was listed.
func (a *goAPI) resolve(declaration string) string {
	return qualifiedName.ReplaceAllStringFunc(declaration, func(name string) string {
		if target, ok := a.aliases[name]; ok {
			return a.format(target)
		}
		return name
	})
}

// compare returns the listed lines that the API no longer matches, and a sorted line for each name that is not listed.
func (a *goAPI) compare(listed []string) (broken, added []string) {
	unlisted := maps.Clone(a.declarations)
	for _, line := range listed {
		name, want, _ := strings.Cut(line, " ")
		delete(unlisted, name)
		if got, ok := a.declarations[name]; !ok {
			broken = append(broken, line+" (removed)")
		} else if got != want && got != a.resolve(want) {
			broken = append(broken, line+" (now: "+got+")")
		}
	}
	for name, declaration := range unlisted {
		added = append(added, name+" "+declaration)
	}
	slices.Sort(added)
	return broken, added
}
