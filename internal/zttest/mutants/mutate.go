package main

import (
	"fmt"
	"go/ast"
	"go/constant"
	"go/token"
	"go/types"
	"slices"
	"strings"
)

// mutant is a single change to the compiler's source. Its name contains no line numbers, so the name stays
// the same when other code is edited.
type mutant struct {
	number int
	name   string // "xds/authz_rbac_tree.go paths: never: p.Value == \"/\""
	line   string
}

// mutator inserts all mutants into the source of a package. At run time, the number in ZT_MUTANT selects the
// active mutant.
type mutator struct {
	*source
	mutants []mutant
	edits   map[string][]insertion
	names   map[string]int

	file, function string
	seen           map[ast.Expr]bool // expressions that must not be wrapped
}

// The wrap method records a mutant and inserts a prefix and a suffix around a node, usually to form a
// function call. Each %d in the prefix is replaced with the mutant's number.
func (m *mutator) wrap(n ast.Node, what, before, after string) {
	number := len(m.mutants) + 1
	name := fmt.Sprintf("%s/%s %s: %s: %s", m.dir, m.file, m.function, what, strings.Join(strings.Fields(m.text(m.file, n)), " "))
	if m.names[name]++; m.names[name] > 1 {
		name = fmt.Sprintf("%s #%d", name, m.names[name])
	}
	m.mutants = append(m.mutants, mutant{number, name, m.fset.Position(n.Pos()).String()})
	from, to := m.offset(n.Pos()), m.offset(n.End())
	m.edits[m.file] = append(m.edits[m.file],
		insertion{from, from, to, true, number, strings.ReplaceAll(before, "%d", fmt.Sprint(number))},
		insertion{to, from, to, false, number, after})
}

// mutate adds the mutants of the selected functions in a file. It returns an error if the selection is out of date.
func (m *mutator) mutate(file mutatedFile) error {
	name := file.name
	if m.files[name] == nil {
		return fmt.Errorf("%s has no file %s; update mutatedFiles", m.dir, name)
	}
	m.file = name
	missing := slices.Concat(file.only, file.except)
	for _, d := range m.files[name].Decls {
		f, ok := d.(*ast.FuncDecl)
		if !ok || f.Body == nil {
			continue
		}
		m.function = f.Name.Name
		if f.Recv != nil {
			recv := strings.TrimLeft(m.text(name, f.Recv.List[0].Type), "*")
			if recv == "validation" {
				continue // only rejects non-canonical input and generates no configuration
			}
			m.function = recv + "." + m.function
		}
		missing = slices.DeleteFunc(missing, func(listed string) bool { return listed == m.function })
		if !file.selects(m.function) || whySkipped(m.function) != "" {
			continue
		}
		ast.Inspect(f.Body, m.node)
	}
	if len(missing) > 0 {
		return fmt.Errorf("%s/%s does not declare %s; update mutatedFiles", m.dir, name, strings.Join(missing, ", "))
	}
	return nil
}

func (m *mutator) node(n ast.Node) bool {
	switch n := n.(type) {
	case *ast.FuncLit:
		r := n.Type.Results
		return r == nil || m.text(m.file, r.List[0].Type) != "int" // skip comparison functions, because sort order does not affect decisions
	case *ast.IfStmt:
		if m.guards(n.Cond) {
			m.condition(n.Cond)
		}
	case *ast.SwitchStmt:
		m.cases(n)
	case *ast.RangeStmt:
		m.loop(n)
	case *ast.BlockStmt:
		m.statements(n.List)
	case *ast.CaseClause:
		m.statements(n.Body)
	case *ast.BinaryExpr:
		m.binary(n)
	case *ast.CompositeLit:
		m.literal(n)
	case *ast.CallExpr:
		if m.isRoom(n) {
			return false
		}
		m.call(n)
	case *ast.SelectorExpr:
		m.constant(n)
	case *ast.Ident:
		if n.Name == "true" || n.Name == "false" {
			m.wrap(n, "not", "ztNot(%d, ", ")")
		}
		m.constant(n)
	case *ast.BasicLit:
		m.basic(n)
	case *ast.IndexExpr, *ast.IndexListExpr:
		return m.info.Types[n.(ast.Expr)].IsValue() // skip generic instantiations
	}
	return true
}

// The guards method reports whether a condition may affect access decisions and is therefore worth mutating.
// It returns false for checks for empty or missing input. It also returns false for error checks, because an
// error rejects the whole configuration instead of changing a decision.
func (m *mutator) guards(e ast.Expr) bool {
	b, ok := e.(*ast.BinaryExpr)
	if !ok {
		return m.text(m.file, e) != "!ok"
	}
	x, y := m.text(m.file, b.X), m.text(m.file, b.Y)
	return x != "err" && !(strings.HasPrefix(x, "len(") && y == "0") && !(b.Op == token.EQL && y == "nil" && strings.HasSuffix(x, "]"))
}

// condition adds mutants that make a condition always true or always false.
func (m *mutator) condition(e ast.Expr) {
	m.wrap(e, "always", "ztAlways(%d, ", ")")
	m.wrap(e, "never", "ztNever(%d, ", ")")
}

func (m *mutator) cases(s *ast.SwitchStmt) {
	for _, c := range s.Body.List {
		for _, e := range c.(*ast.CaseClause).List {
			switch t := m.info.Types[e]; {
			case s.Tag == nil:
				m.condition(e)
			case t.Value != nil && !zero(t.Value):
				m.seen[e] = true
				m.wrap(e, "no case", "ztZero(%d, ", ")")
			}
		}
	}
}

// The loop method adds mutants that skip iterations of a loop. For example, a mutant skips the first element,
// or every element except the first.
func (m *mutator) loop(r *ast.RangeStmt) {
	switch m.info.TypeOf(r.X).Underlying().(type) {
	case *types.Slice:
		m.wrap(r.X, "without first", "ztRest(%d, ", ")")
		m.wrap(r.X, "only first", "ztFirst(%d, ", ")")
	case *types.Map:
		m.wrap(r.X, "without one", "ztWithout(%d, ", ")")
	case *types.Basic:
		if m.info.Types[r.X].Value == nil {
			m.wrap(r.X, "one less", "ztLess(%d, ", ")")
		}
	}
}

// statements adds mutants that drop statements with side effects.
func (m *mutator) statements(list []ast.Stmt) {
	for _, s := range list {
		switch s := s.(type) {
		case *ast.ExprStmt:
			if c, ok := s.X.(*ast.CallExpr); ok && (m.text(m.file, c.Fun) == "panic" || strings.HasPrefix(m.text(m.file, c.Fun), "slices.Sort")) {
				continue
			}
		case *ast.AssignStmt:
			if s.Tok == token.DEFINE || m.file == "config_canonical.go" || strings.HasPrefix(m.text(m.file, s.Lhs[0]), "b.errs") || m.isRoom(s.Rhs[0]) {
				continue
			}
		case *ast.IncDecStmt:
		default:
			continue
		}
		m.wrap(s, "drop", "if !ztIs(%d) { ", " }")
	}
}

// isRoom reports whether an expression only allocates memory, which has no effect on decisions.
func (m *mutator) isRoom(e ast.Expr) bool {
	c, ok := e.(*ast.CallExpr)
	return ok && slices.Contains([]string{"make", "slices.Grow"}, m.text(m.file, c.Fun))
}

// The binary method adds mutants for a binary expression. A mutant drops one operand of && or ||, drops a
// string literal from a concatenation, or changes a sum by one.
func (m *mutator) binary(e *ast.BinaryExpr) {
	switch e.Op {
	case token.LAND:
		m.wrap(e.X, "drop from and", "ztAlways(%d, ", ")")
		m.wrap(e.Y, "drop from and", "ztAlways(%d, ", ")")
	case token.LOR:
		m.wrap(e.X, "drop from or", "ztNever(%d, ", ")")
		m.wrap(e.Y, "drop from or", "ztNever(%d, ", ")")
	case token.ADD, token.SUB:
		t, ok := m.info.TypeOf(e).Underlying().(*types.Basic)
		if !ok || m.info.Types[e].Value != nil {
			return
		}
		if t.Info()&types.IsInteger != 0 {
			m.wrap(e, "one more", "ztMore(%d, ", ")")
			m.wrap(e, "one less", "ztLess(%d, ", ")")
			return
		}
		for _, side := range []ast.Expr{e.X, e.Y} {
			if lit, ok := side.(*ast.BasicLit); ok {
				m.wrap(lit, "drop text", "ztZero(%d, ", ")")
			}
		}
	}
}

// literal adds mutants that drop an element from a slice or map literal, or a field from a struct literal.
func (m *mutator) literal(c *ast.CompositeLit) {
	elided := c.Type == nil
	switch t := m.info.TypeOf(c).Underlying().(type) {
	case *types.Slice:
		for i := range c.Elts {
			if !elided {
				m.wrap(c, fmt.Sprintf("without %d", i), fmt.Sprintf("ztDrop(%%d, %d, ", i), ")")
			}
		}
	case *types.Map:
		for _, e := range c.Elts {
			if kv := e.(*ast.KeyValueExpr); !elided {
				m.wrap(c, "without "+m.text(m.file, kv.Key), "ztDelete(%d, "+m.text(m.file, kv.Key)+", ", ")")
			}
		}
	case *types.Struct:
		for _, e := range c.Elts {
			if kv, ok := e.(*ast.KeyValueExpr); ok {
				m.field(t, kv)
			}
		}
	}
}

// field adds a mutant that drops a struct field, unless the field has no effect on decisions.
func (m *mutator) field(t *types.Struct, kv *ast.KeyValueExpr) {
	name := kv.Key.(*ast.Ident).Name
	m.seen[kv.Key] = true
	i := 0
	for t.Field(i).Name() != name {
		i++
	}
	v := m.info.Types[kv.Value]
	if types.IsInterface(t.Field(i).Type()) || v.IsNil() || v.Value != nil && zero(v.Value) || slices.Contains(ignoredFields(), name) {
		return
	}
	if b, ok := t.Field(i).Type().(*types.Basic); ok && v.Value != nil {
		m.wrap(kv.Value, "without "+name, "ztZero["+b.Name()+"](%d, ", ")")
		return
	}
	m.wrap(kv.Value, "without "+name, "ztZero(%d, ", ")")
}

func zero(v constant.Value) bool {
	switch v.Kind() {
	case constant.String:
		return constant.StringVal(v) == ""
	case constant.Int:
		return constant.Sign(v) == 0
	case constant.Bool:
		return !constant.BoolVal(v)
	}
	return false
}

// replacements maps each function name to the function that a mutant calls instead.
func replacements() map[string]string {
	return map[string]string{
		"equals": "beginsWith", "beginsWith": "equals", "contains": "equals", "allOf": "anyOf", "anyOf": "allOf",
		"byExact": "byPrefix", "byPrefix": "byExact",
		"not": "ztSame", "ignoringCase": "ztSame",
	}
}

// The call method adds mutants for a function call. A mutant calls a different function, negates a predicate,
// or drops the action that follows a match.
func (m *mutator) call(c *ast.CallExpr) {
	tv := m.info.Types[c.Fun]
	if tv.IsBuiltin() {
		if m.text(m.file, c.Fun) == "append" && m.text(m.file, c.Args[0]) != "b.errs" {
			m.wrap(c, "append less", "ztLast(%d, ", ")")
		}
		return
	}
	if !tv.IsValue() {
		return // a type conversion
	}
	name, before := m.text(m.file, c.Fun), ""
	if i := strings.LastIndexByte(name, '.'); i >= 0 {
		name, before = name[i+1:], name[:i+1]
	}
	if other, ok := replacements()[name]; ok && m.dir == "xds" {
		if other == "ztSame" {
			before = ""
		}
		m.wrap(c.Fun, "instead "+other, "ztOr(%d, "+before+other+", ", ")")
	}
	if m.kind(c) == "predicate" && name != "not" {
		m.wrap(c, "negate", "ztNegate(%d, ", ")")
	}
	for _, a := range c.Args {
		if m.kind(a) == "onMatch" && !m.info.Types[a].IsNil() {
			m.wrap(a, "drop next", "ztZero(%d, ", ")")
		}
	}
}

// The kind method classifies an expression by its type. It returns "predicate" for a pointer to a matcher
// Predicate message, "onMatch" for a pointer to an OnMatch message, and "" otherwise.
func (m *mutator) kind(e ast.Expr) string {
	t := m.info.TypeOf(e)
	if t == nil {
		return ""
	}
	switch types.TypeString(t, func(*types.Package) string { return "" }) {
	case "*.Matcher_MatcherList_Predicate", "*Matcher_MatcherList_Predicate", "*predicate", "*.predicate":
		return "predicate"
	case "*.Matcher_OnMatch", "*Matcher_OnMatch", "*onMatch", "*.onMatch":
		return "onMatch"
	}
	return ""
}

// constant adds mutants that swap one verdict or kind constant for another.
func (m *mutator) constant(e ast.Expr) {
	swap := map[string]string{
		"RBAC_ALLOW": "RBAC_DENY", "RBAC_DENY": "RBAC_ALLOW", "Exact": "Rest", "Rest": "Exact", "Pattern": "Exact",
		"OneSegment": "Rest", "StringClaim": "ListClaim", "ListClaim": "StringClaim", "BooleanClaim": "StringClaim",
	}
	name, before := m.text(m.file, e), ""
	if i := strings.LastIndexByte(name, '.'); i >= 0 {
		name, before = name[i+1:], name[:i+1]
	}
	if sel, ok := e.(*ast.SelectorExpr); ok {
		m.seen[sel.Sel] = true
	}
	if other, ok := swap[name]; ok && !m.seen[e] && m.info.Types[e].Value != nil {
		m.wrap(e, "instead "+other, "ztOr(%d, "+before+other+", ", ")")
	}
}

// The basic method adds mutants for a basic literal. A mutant increments an integer, or changes an operator
// in a string that contains an expression.
func (m *mutator) basic(l *ast.BasicLit) {
	switch {
	case l.Kind == token.INT:
		if b, ok := m.info.TypeOf(l).(*types.Basic); ok && b.Kind() == types.Int {
			m.wrap(l, "one more", "ztMore(%d, ", ")")
		}
	case l.Kind == token.STRING:
		for _, op := range [][2]string{
			{" < ", " <= "}, {" >= ", " > "}, {" > ", " >= "}, {" || ", " && "}, {" && ", " || "}, {" * 60", " * 59"}, {" + ", " - "},
		} {
			if other := strings.Replace(l.Value, op[0], op[1], 1); other != l.Value {
				m.wrap(l, "text"+op[0]+"is"+op[1], "ztOr(%d, "+other+", ", ")")
			}
		}
	}
}
