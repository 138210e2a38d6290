package importer

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The fit method returns the terms of r that can be enforced on a port. It removes redundant terms, and adds
// notes for the requests that are dropped.
func (im *importer) fit(r requests, w *workload, p port) []term {
	for _, n := range r.notes {
		im.notes[n] = true
	}
	if r.truncated {
		im.note(w.at, LeftOut, "some requests to "+w.ref.String(), fmt.Sprintf("allowing these requests would require more than %d grants for one caller", maxTerms),
			"simplify the deny rules")
	}
	var out []term
	for _, t := range r.terms {
		t, ok := t.simplified(p.protocol == protocolGRPC)
		if ok && p.protocol == protocolTCP && t.needsHTTP() {
			im.notes[w.tcpNote(p)] = true
			continue
		}
		if ok && !slices.ContainsFunc(out, func(o term) bool { return o.covers(t) }) {
			out = append(slices.DeleteFunc(out, t.covers), t)
		}
	}
	return out
}

func (t term) needsHTTP() bool {
	return len(t.clauses) > 0 || t.verifiers != nil || len(t.values) > 1 || len(t.values) == 1 && t.values[bySource] == nil
}

// simplified returns t without its redundant clauses. A clause is redundant if the term's methods and paths
// already determine the clause's result. ok is false if t matches no requests.
func (t term) simplified(grpc bool) (_ term, ok bool) {
	clauses := t.clauses
	t.clauses, t.values = nil, maps.Clone(t.values)
	if t.values == nil {
		t.values = map[dimension][]string{}
	}
	namesMethods := t.values[byMethod] != nil || slices.ContainsFunc(clauses, func(c clause) bool { return c.methods != nil })
	if grpc && namesMethods && !restrict(t.values, byMethod, []string{"POST"}) {
		return t, false
	}
	for _, c := range clauses {
		if c, met := c.within(t.values); !met {
			t.clauses = addClause(t.clauses, c)
		}
	}
	for _, list := range t.values {
		if len(list) == 0 {
			return t, false
		}
	}
	return t, true
}

// The within method simplifies clause c, given that its term allows only the methods and paths in the values
// map. Where possible, the method enforces c by deleting the methods or paths that c excludes from the map.
// The Boolean result is true if every request that the map still allows satisfies c, so that the caller can
// drop c.
func (c clause) within(values map[dimension][]string) (_ clause, met bool) {
	methods, paths := values[byMethod], values[byPath]
	if methods != nil && c.methods != nil {
		switch c.methods = common(methods, c.methods); {
		case c.methods == nil:
			return c, true
		case c.paths == nil && c.expressions == nil:
			values[byMethod] = slices.DeleteFunc(slices.Clone(methods), func(m string) bool { return slices.Contains(c.methods, m) })
			return c, true
		case len(c.methods) == len(methods):
			c.methods = nil
		}
	}
	if paths == nil || c.paths == nil {
		return c, false
	}
	outside := slices.DeleteFunc(slices.Clone(paths), func(pattern string) bool {
		return slices.ContainsFunc(c.paths, func(m pathMatch) bool { return m.contains(pattern) })
	})
	switch {
	case c.methods == nil && c.expressions == nil:
		paths, values[byPath] = outside, outside
	case len(outside) == 0:
		c.paths = nil
		return c.within(values)
	}
	c.paths = filter(c.paths, func(m pathMatch) bool { return slices.ContainsFunc(paths, m.overlaps) })
	return c, c.paths == nil
}

// The grant method converts a term to a partial grant, leaving the callers, services, and ports unset. It
// returns nil if no grant can express the term.
func (im *importer) grant(t term, w *workload, grpc bool) *ztv1.Grant {
	g := &ztv1.Grant{From: &ztv1.Caller{Users: im.users(t)}, To: &ztv1.Target{Methods: t.values[byMethod], Paths: t.values[byPath]}}
	when := &ztv1.When{SourceCidrs: t.values[bySource], Headers: map[string]*ztv1.Strings{}}
	for d, list := range t.values {
		if d.field == headerField {
			when.Headers[d.name] = &ztv1.Strings{Values: list}
		}
	}
	var expressions [][]string
	if grpc {
		if g.To.Paths == nil && g.To.Methods != nil {
			expressions = append(expressions, []string{`request.method == "POST"`})
		}
		if g.To.Methods = im.calls(g.To.Paths, w); g.To.Paths != nil && g.To.Methods == nil {
			return nil
		}
		g.To.Paths = nil
	}
	for _, c := range t.clauses {
		if c.expressions == nil {
			c = im.except(g.To, c, grpc)
		}
		if alternatives := im.alternatives(c); alternatives != nil {
			expressions = append(expressions, alternatives)
		}
	}
	// spec.TrimExcept drops the except entries that seem to match none of the grant's requests. Even such an
	// entry may deny some requests, so dropping it could widen the grant. Use the trimmed list only if no
	// entry was dropped.
	if trimmed := spec.TrimExcept(g.To.Except, g.To); len(trimmed) == len(g.To.Except) {
		g.To.Except = trimmed
	}
	if when.Cel = conjunction(expressions); when.Cel != "" || when.SourceCidrs != nil || len(when.Headers) > 0 {
		g.When = when
	}
	return g
}

// The except method converts as much of a clause as possible to except entries in the given target. It
// returns the remainder of the clause.
func (im *importer) except(to *ztv1.Target, c clause, grpc bool) (rest clause) {
	var paths []string
	for _, m := range c.paths {
		path := m.exception()
		switch {
		case !grpc || path == "":
		case m.kind == prefix && to.Methods == nil:
			path = "" // if the grant allows all methods, excepting pkg.Service/* would still allow the path /pkg.Service/
		default:
			path = call(m.patterns()[len(m.patterns())-1])
		}
		if path == "" {
			rest.methods, rest.paths = c.methods, append(rest.paths, m)
			continue
		}
		paths = append(paths, path)
		im.note(m.at, Narrowed, fmt.Sprintf("%q was converted to the except entry %s, which denies more requests", m.written, path),
			"an except entry matches the path and all its subpaths, ignoring case", "if callers use any of those paths, add a grant for them")
	}
	if c.paths == nil {
		to.Except = append(to.Except, &ztv1.Except{Methods: c.methods})
	}
	const maxPaths = 64 // maximum number of paths in one exception
	for list := range slices.Chunk(union(paths, nil), maxPaths) {
		x := &ztv1.Except{Methods: c.methods, Paths: list}
		if grpc {
			x = &ztv1.Except{Methods: list}
		}
		to.Except = append(to.Except, x)
	}
	return rest
}

// alternatives converts clause c to a list of CEL expressions. A request satisfies c if at least one
// expression is true.
func (im *importer) alternatives(c clause) []string {
	var out, paths []string
	if c.methods != nil {
		out = append(out, fmt.Sprintf("!(request.method in [%s])", quoted(c.methods)))
	}
	for _, m := range c.paths {
		if before, _, wild := strings.Cut(m.text, "*"); wild {
			m.match = match{prefix, before}
			im.note(m.at, Narrowed, fmt.Sprintf("%q was converted to the prefix %s, which denies more requests", m.written, before),
				"the path is part of a CEL expression, which cannot contain wildcards", "if callers use other paths below that prefix, add a grant for them")
		}
		paths = append(paths, m.expression(urlPath, false))
	}
	if paths != nil {
		out = append(out, strings.Join(union(paths, nil), " && "))
	}
	return append(out, c.expressions...)
}

// conjunction returns a CEL expression that is true if at least one alternative in every list is true.
func conjunction(lists [][]string) string {
	var parts []string
	for _, alternatives := range lists {
		part := strings.Join(alternatives, " || ")
		if len(alternatives) > 1 && len(lists) > 1 {
			part = "(" + part + ")"
		}
		parts = append(parts, part)
	}
	return strings.Join(parts, " && ")
}

func quoted(list []string) string {
	items := make([]string, len(list))
	for i, s := range list {
		items[i] = strconv.Quote(s)
	}
	return strings.Join(items, ", ")
}

var callPath = regexp.MustCompile(`^/((?:[A-Za-z_]\w*\.)*[A-Za-z_]\w*)/(?:([A-Za-z_]\w*|\*)(?:/\*\*)?|\*\*)$`)

// The call function converts a grant's path pattern to the equivalent gRPC method pattern. It returns "" if
// there is no equivalent.
func call(pattern string) string {
	switch m := callPath.FindStringSubmatch(pattern); {
	case m == nil:
		return ""
	case m[2] == "":
		return m[1] + "/*"
	default:
		return m[1] + "/" + m[2]
	}
}

// The calls method converts the paths of a grant to gRPC methods. It adds a note for each path that cannot be
// converted.
func (im *importer) calls(paths []string, w *workload) []string {
	var out []string
	for _, pattern := range paths {
		if name := call(pattern); name != "" {
			out = append(out, name)
		} else if call(pattern+"*") == "" { // skip the note for "/pkg.Service/", which no gRPC call uses
			im.note(w.at, LeftOut, fmt.Sprintf("the path %s on the gRPC port of %s", pattern, w.ref),
				"the path does not correspond to a single gRPC method or service", "list the methods in a grant, or change the port's protocol to http2")
		}
	}
	return union(out, nil)
}
