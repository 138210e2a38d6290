package xds

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
)

// This file matches the query parameters of a rule. Envoy's own matcher for them decodes neither names nor values, so it would
// miss the spellings that applications treat as equal, such as "a+b" and "a%20b". Expressions for :path match all of them.

// queryMatches returns a matcher for each parameter, whose first occurrence must have one of the listed values.
func queryMatches(query []Header) (out []*routev3.HeaderMatcher) {
	for _, p := range query {
		out = append(out, headerMatches(":path", `[^?]*\?(?:`+otherParameterExpr(p.Name)+`&)*`+parameterExpr(p)+`(?:&\C*)?`))
	}
	return out
}

// looseQueryMatches is like queryMatches, but accepts any occurrence, and ";" as a separator, as some applications do.
func looseQueryMatches(query []Header) (out []*routev3.HeaderMatcher) {
	for _, p := range query {
		out = append(out, headerMatches(":path", `[^?]*\?(?:\C*[&;])?`+parameterExpr(p)+`(?:[&;]\C*)?`))
	}
	return out
}

// parameterExpr matches one occurrence of a parameter with a listed value.
func parameterExpr(p Header) string {
	values := make([]string, len(p.Values))
	for i, v := range p.Values {
		values[i] = queryTextExpr(v)
	}
	expr := queryTextExpr(p.Name) + "(?:=(?:" + strings.Join(values, "|") + "))"
	if slices.Contains(p.Values, "") {
		expr += "?"
	}
	return expr
}

// queryTextExpr matches every encoding of a name or a value.
func queryTextExpr(text string) string {
	var expr strings.Builder
	for _, c := range []byte(text) {
		switch {
		case c == ' ':
			expr.WriteString(`(?:\+|%20)`)
		case c < ' ' || c > '~' || strings.IndexByte("#%&+", c) >= 0:
			fmt.Fprintf(&expr, "%%(?i:%02x)", c)
		default:
			fmt.Fprintf(&expr, "(?:%s|%%(?i:%x))", regexp.QuoteMeta(string(rune(c))), c)
		}
	}
	return expr.String()
}

// otherParameterExpr matches a parameter with any other name. RE2 cannot negate an expression, so the result lists the ways in
// which a name can end early, differ in a character or in a digit of its encoding, or continue.
func otherParameterExpr(name string) string {
	var expr strings.Builder
	for _, c := range []byte(name) {
		fmt.Fprintf(&expr, `(?:[^&%%\x%02x][^&]*|%%(?:[^&%[2]x][^&]*|%[2]x(?:[^&%[3]x%[3]X][^&]*)?)?|%s`, c, c>>4, c&0xf, queryTextExpr(string(rune(c))))
	}
	return expr.String() + `[^&=][^&]*` + strings.Repeat(")?", len(name))
}
