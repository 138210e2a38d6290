package spec

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/util/typo"
)

// Problem describes one mistake in a spec.
type Problem struct {
	// Code is a stable identifier, such as "ZT1102". codes.go lists all codes.
	Code string
	// File is the File.Name that was passed to Parse. For a stored document, it is the document's key, such
	// as "Grant shop/web-reads-orders".
	File string
	// Line and Column start at 1, and are 0 if unknown. Column counts characters, not bytes.
	Line, Column int
	// Path is the field path within the document, such as "spec.to.services[0]". It is empty if the problem
	// affects a whole file or document.
	Path string
	// Message describes the problem, and Hint describes how to fix it. Hint is empty if no fix is known.
	Message, Hint string
	// Document is the key of the affected document. It is zero if the document could not be parsed.
	Document Key
}

// Error formats the problem on one line, such as "a.yaml:3:9: ZT1102 spec.form: message (hint)".
func (p Problem) Error() string {
	var b strings.Builder
	b.WriteString(p.File)
	if p.Line > 0 {
		fmt.Fprintf(&b, ":%d", p.Line)
		if p.Column > 0 {
			fmt.Fprintf(&b, ":%d", p.Column)
		}
	}
	if b.Len() > 0 {
		b.WriteString(": ")
	}
	b.WriteString(p.Code)
	if p.Path != "" {
		b.WriteString(" " + p.Path)
	}
	b.WriteString(": " + p.Message)
	if p.Hint != "" {
		b.WriteString(" (" + p.Hint + ")")
	}
	return b.String()
}

// Problems is a list of problems, sorted by file, line, column and code. Use Err to convert it to an error,
// because an error variable that holds a nil Problems is not itself nil.
type Problems []Problem

// Error returns one line for each problem.
func (ps Problems) Error() string {
	lines := make([]string, len(ps))
	for i, p := range ps {
		lines[i] = p.Error()
	}
	return strings.Join(lines, "\n")
}

// Err returns nil if there are no problems, otherwise ps.
func (ps Problems) Err() error {
	if len(ps) == 0 {
		return nil
	}
	return ps
}

// Join merges the problems of Parse and Check, sorted and without duplicates.
func Join(sets ...Problems) Problems { return slices.Concat(sets...).sorted() }

// sorted sorts ps and removes duplicates. The notice that validation stopped early sorts last.
func (ps Problems) sorted() Problems {
	slices.SortStableFunc(ps, func(a, b Problem) int {
		return cmp.Or(
			cmp.Compare(strings.Count(a.Code, codeTooManyProblems), strings.Count(b.Code, codeTooManyProblems)),
			cmp.Compare(a.File, b.File),
			cmp.Compare(a.Line, b.Line),
			cmp.Compare(a.Column, b.Column),
			cmp.Compare(a.Code, b.Code),
			cmp.Compare(a.Path, b.Path),
			cmp.Compare(a.Message, b.Message),
		)
	})
	return slices.Compact(ps)
}

// maxProblems is the number of problems after which validation stops. A longer list would not be read, and
// the limit keeps large invalid input cheap to reject.
const maxProblems = 1000

// full reports whether ps has reached maxProblems.
func (ps Problems) full() bool { return len(ps) >= maxProblems }

// capped sorts the problems and returns at most maxProblems of them. If the limit was reached, it appends a
// notice that there may be more.
func (ps Problems) capped() Problems {
	if !ps.full() {
		return ps.sorted()
	}
	out := ps[:maxProblems].sorted()
	last := out[len(out)-1]
	return append(out, Problem{
		Code: codeTooManyProblems, File: last.File, Line: last.Line, Column: last.Column,
		Message: fmt.Sprintf("stopped after %d problems; there may be more", maxProblems),
		Hint:    hintOf(codeTooManyProblems),
	})
}

// keyText formats the key n for use in a field path, truncating it to a readable length.
func keyText(n *yaml.Node) string {
	if n.Kind != yaml.ScalarNode {
		return "?"
	}
	if quoted := quote(n.Value); len(n.Value) > 64 || len(quoted) != len(n.Value)+2 {
		return quoted
	}
	return n.Value
}

func fieldPath(path, key string) string {
	if path == "" {
		return key
	}
	return path + "." + key
}

func itemPath(path string, i int) string { return path + "[" + strconv.Itoa(i) + "]" }

// keyPath returns the field path of the entry with the given name in the mapping at path.
func keyPath(path, name string) string { return fieldPath(path, keyText(text(name))) }

// sortedKeys returns the keys of m in sorted order, so that problems are found in a deterministic order.
func sortedKeys[V any](m map[string]V) []string {
	if len(m) == 0 {
		return nil
	}
	return slices.Sorted(maps.Keys(m))
}

// lastName returns the last element of path for use in a message, such as "port" for "serves[0].port".
func lastName(path string) string {
	last := path[strings.LastIndexByte(path, '.')+1:]
	if i := strings.IndexByte(last, '['); i > 0 {
		if n, err := strconv.Atoi(strings.TrimSuffix(last[i+1:], "]")); err == nil {
			return last[:i] + " " + strconv.Itoa(n+1)
		}
	}
	return last
}

// quote quotes user input for a message, truncating it to a readable length.
func quote(s string) string {
	const most = 64
	if n := strings.ToValidUTF8(s, "\uFFFD"); len(n) > most {
		s = phrase.Truncate(n, most, "…")
	}
	return strconv.Quote(s)
}

// useOneOf returns a hint that lists the allowed values.
func useOneOf(values ...string) string {
	last := len(values) - 1
	if last == 0 {
		return "Use \"" + values[0] + "\"."
	}
	return "Use \"" + strings.Join(values[:last], "\", \"") + "\" or \"" + values[last] + "\"."
}

// didYouMean returns a hint that suggests the name most similar to s, or "" if no name is similar.
func didYouMean(s string, names []string) string {
	best := typo.Nearest(s, names)
	if best == "" || len(s) < 6 && !typo.IsSlip(s, best) { // two edits turn a short word into another, as "hosts" into "ports"
		return ""
	}
	return "Did you mean \"" + best + "\"?"
}
