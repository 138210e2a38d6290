package spec

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"cel.dev/cel-go/cel"
	celast "cel.dev/cel-go/common/ast"
	"cel.dev/cel-go/common/env"
	"cel.dev/cel-go/common/operators"
	"cel.dev/cel-go/common/overloads"
	"cel.dev/cel-go/common/types"

	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// maxCEL limits the length of an expression, and maxCELDepth limits its nesting depth. These limits also
// bound the evaluation cost, because ParseCEL rejects loops.
const (
	maxCEL      = 2048
	maxCELDepth = 24
)

// Expr is a type-checked Common Expression Language (CEL) expression. It is immutable and safe for concurrent
// use.
type Expr struct {
	text    string
	reads   []string // variables and headers ("request.headers.x-team"), sorted
	program cel.Program
}

// String returns the expression as it was written.
func (e *Expr) String() string { return e.text }

// Reads reports whether the expression reads the named variable or header. Header names have the form
// "request.headers.x-team".
func (e *Expr) Reads(name string) bool { return slices.Contains(e.reads, name) }

// Headers returns the names of the headers that the expression reads, sorted.
func (e *Expr) Headers() []string {
	var names []string
	for _, s := range e.reads {
		if name, ok := strings.CutPrefix(s, celHeaders+"."); ok {
			names = append(names, name)
		}
	}
	return names
}

// Eval evaluates the expression. The given map holds a value for each name in CELVariables: request.headers
// is a map[string]string, request.time is a time.Time, and all other variables are strings. If evaluation
// fails, for example because a variable is missing, the expression does not match.
func (e *Expr) Eval(vars map[string]any) (bool, error) {
	out, _, err := e.program.Eval(vars)
	if err != nil {
		return false, fmt.Errorf("evaluate %s: %w", quote(e.text), err)
	}
	b, ok := out.Value().(bool)
	if !ok {
		return false, fmt.Errorf("evaluate %s: the result has type %s, not bool", quote(e.text), out.Type().TypeName())
	}
	return b, nil
}

// CELVariables returns the variables that an expression may read.
func CELVariables() []string {
	names := make([]string, len(celVariables))
	for i, v := range celVariables {
		names[i] = v.name
	}
	return names
}

const celCaller = "connection.uri_san_peer_certificate"

var celVariables = []struct {
	name string
	kind *cel.Type
}{
	{"request.method", cel.StringType},
	{"request.url_path", cel.StringType}, // normalized, without the query string
	{"request.query", cel.StringType},
	{"request.host", cel.StringType},
	{"request.headers", cel.MapType(cel.StringType, cel.StringType)}, // keyed by lowercase name
	{"request.time", cel.TimestampType},                              // when the request started
	{celCaller, cel.StringType},                                      // the caller's SPIFFE ID
}

// celFunctions maps each permitted CEL function to its permitted overloads. A nil list permits all overloads.
// Envoy and cel-go evaluate these functions identically. The map omits functions that build strings, match
// regular expressions, convert types or loop, because Envoy disables them or their cost is unbounded.
var celFunctions = map[string][]string{
	operators.LogicalAnd: nil, operators.LogicalOr: nil, operators.LogicalNot: nil, operators.Conditional: nil,
	operators.Equals: nil, operators.NotEquals: nil,
	operators.Less:          {overloads.LessInt64, overloads.LessString, overloads.LessTimestamp, overloads.LessDuration},
	operators.LessEquals:    {overloads.LessEqualsInt64, overloads.LessEqualsString, overloads.LessEqualsTimestamp, overloads.LessEqualsDuration},
	operators.Greater:       {overloads.GreaterInt64, overloads.GreaterString, overloads.GreaterTimestamp, overloads.GreaterDuration},
	operators.GreaterEquals: {overloads.GreaterEqualsInt64, overloads.GreaterEqualsString, overloads.GreaterEqualsTimestamp, overloads.GreaterEqualsDuration},
	operators.Add: {
		overloads.AddInt64, overloads.AddDurationDuration, overloads.AddDurationTimestamp, overloads.AddTimestampDuration,
	},
	operators.Subtract: {
		overloads.SubtractInt64, overloads.SubtractDurationDuration, overloads.SubtractTimestampDuration, overloads.SubtractTimestampTimestamp,
	},
	operators.Multiply: {overloads.MultiplyInt64},
	operators.Divide:   {overloads.DivideInt64},
	operators.Modulo:   {overloads.ModuloInt64},
	operators.Negate:   {overloads.NegateInt64},
	operators.In:       {overloads.InList, overloads.InMap},
	operators.Index:    {overloads.IndexMap},

	overloads.Size: {
		overloads.SizeString, overloads.SizeStringInst, overloads.SizeList, overloads.SizeListInst,
	},
	overloads.StartsWith: nil, overloads.EndsWith: nil, overloads.Contains: nil,
	overloads.TypeConvertTimestamp: {overloads.StringToTimestamp},
	overloads.TypeConvertDuration:  {overloads.StringToDuration},

	overloads.TimeGetFullYear:   {overloads.TimestampToYear, overloads.TimestampToYearWithTz},
	overloads.TimeGetMonth:      {overloads.TimestampToMonth, overloads.TimestampToMonthWithTz},
	overloads.TimeGetDayOfYear:  {overloads.TimestampToDayOfYear, overloads.TimestampToDayOfYearWithTz},
	overloads.TimeGetDate:       {overloads.TimestampToDayOfMonthOneBased, overloads.TimestampToDayOfMonthOneBasedWithTz},
	overloads.TimeGetDayOfMonth: {overloads.TimestampToDayOfMonthZeroBased, overloads.TimestampToDayOfMonthZeroBasedWithTz},
	overloads.TimeGetDayOfWeek:  {overloads.TimestampToDayOfWeek, overloads.TimestampToDayOfWeekWithTz},
	overloads.TimeGetHours:      {overloads.TimestampToHours, overloads.TimestampToHoursWithTz},
	overloads.TimeGetMinutes:    {overloads.TimestampToMinutes, overloads.TimestampToMinutesWithTz},
	overloads.TimeGetSeconds:    {overloads.TimestampToSeconds, overloads.TimestampToSecondsWithTz},
}

// celEnv is shared by all expressions.
var celEnv = newCELEnv()

func newCELEnv() *cel.Env {
	subset := &env.LibrarySubset{IncludeMacros: []string{operators.Has}}
	for name, ids := range celFunctions {
		f := &env.Function{Name: name}
		for _, id := range ids {
			f.Overloads = append(f.Overloads, &env.Overload{ID: id})
		}
		subset.IncludeFunctions = append(subset.IncludeFunctions, f)
	}
	options := []cel.EnvOption{
		cel.StdLib(cel.StdLibSubset(subset)),
		cel.ParserExpressionSizeLimit(maxCEL),
		cel.ParserRecursionLimit(4 * maxCELDepth),
		cel.ASTValidators(cel.ValidateHomogeneousAggregateLiterals()),
	}
	for _, v := range celVariables {
		options = append(options, cel.Variable(v.name, v.kind))
	}
	e, err := cel.NewCustomEnv(options...)
	if err != nil {
		panic("spec: create CEL environment: " + err.Error())
	}
	return e
}

// ParseCEL parses and type-checks an expression. The error is a single line that describes what to fix.
func ParseCEL(text string) (*Expr, error) {
	if len(text) > maxCEL {
		return nil, fmt.Errorf("the expression is %d bytes long; the limit is %d", len(text), maxCEL)
	}
	checked, issues := celEnv.Compile(text)
	if list := issues.Errors(); len(list) > 0 {
		at := list[0]
		return nil, fmt.Errorf("invalid expression: %s (at character %d)", oneLine(at.Message), at.Location.Column()+1)
	}
	if checked.OutputType() != types.BoolType {
		return nil, fmt.Errorf("the expression must have type bool, not %s", checked.OutputType())
	}
	reads := map[string]bool{}
	if err := celProblem(checked.NativeRep().Expr(), reads, 1); err != nil {
		return nil, err
	}
	program, err := celEnv.Program(checked)
	if err != nil {
		return nil, errors.New(oneLine(err.Error()))
	}
	return &Expr{text, sortedKeys(reads), program}, nil
}

func oneLine(s string) string {
	s, _, _ = strings.Cut(s, "\n")
	const most = 200
	return strings.ToValidUTF8(phrase.Truncate(s, most, "…"), "\uFFFD")
}

// celHeaders is the CEL variable that contains the request headers. An expression must name each header that
// it reads with a string literal, so that the name can be validated. Unrestricted access is not allowed,
// because Envoy's header map includes entries that the application never receives.
const celHeaders = "request.headers"

// celHeader returns the name of the request header that the CEL expression e reads. For request.headers["x"]
// and "x" in request.headers, the name is returned as an expression. For request.headers.x, it is returned as
// a string. ok is false if e does not read a header.
func celHeader(e celast.Expr) (name celast.Expr, field string, ok bool) {
	isHeaders := func(e celast.Expr) bool { return e.Kind() == celast.IdentKind && e.AsIdent() == celHeaders }
	switch e.Kind() {
	case celast.SelectKind:
		return nil, e.AsSelect().FieldName(), isHeaders(e.AsSelect().Operand())
	case celast.CallKind:
		args := e.AsCall().Args()
		switch e.AsCall().FunctionName() {
		case operators.Index:
			return args[1], "", isHeaders(args[0])
		case operators.In:
			return args[0], "", isHeaders(args[1])
		}
	}
	return nil, "", false
}

// celProblem returns an error if Envoy would reject e or evaluate it differently than cel-go does. It also
// adds each variable and header that e uses to the given map.
func celProblem(e celast.Expr, reads map[string]bool, depth int) error {
	if name, field, ok := celHeader(e); ok {
		if name != nil && name.Kind() == celast.LiteralKind {
			field, _ = name.AsLiteral().Value().(string)
		}
		if why := headerProblem(field, false); why != "" {
			return fmt.Errorf("cannot read from request.headers: %s %s", quote(field), why)
		}
		reads[celHeaders+"."+field] = true
		return nil
	}

	if depth > maxCELDepth {
		return fmt.Errorf("the expression is nested more than %d levels deep", maxCELDepth)
	}
	var parts []celast.Expr
	switch e.Kind() {
	case celast.LiteralKind:
		switch e.AsLiteral().Type() {
		case types.BoolType, types.IntType, types.StringType:
		default:
			return fmt.Errorf("literals of type %s are not supported; use booleans, integers or strings", e.AsLiteral().Type().TypeName())
		}
	case celast.IdentKind:
		if e.AsIdent() == celHeaders {
			return errors.New("request.headers cannot be used as a whole; read individual headers by name")
		}
		reads[e.AsIdent()] = true
	case celast.SelectKind:
		parts = []celast.Expr{e.AsSelect().Operand()}
	case celast.ListKind:
		parts = e.AsList().Elements()
	case celast.CallKind:
		call := e.AsCall()
		if err := callProblem(call); err != nil {
			return err
		}
		if parts = call.Args(); call.IsMemberFunction() {
			parts = append(parts[:len(parts):len(parts)], call.Target())
		}
	default:
		return errors.New("maps, messages and loops are not supported; use comparisons and functions")
	}
	for _, p := range parts {
		if err := celProblem(p, reads, depth+1); err != nil {
			return err
		}
	}
	return nil
}

// celDuration matches the durations that cel-go and Envoy parse identically.
var celDuration = regexp.MustCompile(`^-?([0-9]{1,9}(\.[0-9]{1,9})?(h|m|s|ms))+$`)

// callProblem returns an error unless every timestamp, duration and time zone argument of a CEL call is a
// valid literal.
func callProblem(call celast.CallExpr) error {
	name := call.FunctionName()
	zoned := call.IsMemberFunction() && strings.HasPrefix(name, "get") && len(call.Args()) == 1
	if !zoned && name != overloads.TypeConvertTimestamp && name != overloads.TypeConvertDuration {
		return nil
	}
	literal, ok := "", false
	if arg := call.Args()[0]; arg.Kind() == celast.LiteralKind {
		literal, ok = arg.AsLiteral().Value().(string)
	}
	switch {
	case !ok:
		return fmt.Errorf("the argument of %s must be a string literal, not an expression", name)
	case zoned && !ZoneKnown(literal):
		return fmt.Errorf("unknown time zone %s", quote(literal))
	case name == overloads.TypeConvertTimestamp:
		_, err := parseTime(literal)
		return err
	case name == overloads.TypeConvertDuration:
		if _, err := time.ParseDuration(literal); err != nil || !celDuration.MatchString(literal) {
			return fmt.Errorf("%s is not a duration such as \"90s\" or \"1h30m\"", quote(literal))
		}
	}
	return nil
}
