package gatewayapi

import (
	"bytes"
	"cmp"
	"errors"
	"regexp"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/manifest"
)

// The spec parser's codes for an oversized document and for invalid syntax, and its limits.
const (
	codeTooLarge    = "ZT1002"
	codeSyntax      = "ZT1010"
	maxSpecDocument = 1 << 20
	maxSpecTotal    = 64 << 20
)

// SpecFiles converts files to the form that the spec parser and the servers of every release accept: UTF-8 text without
// Kubernetes lists. Each document keeps its file name and its lines.
func SpecFiles(files []spec.File) ([]spec.File, spec.Problems) {
	var s separator
	return s.separate(files), s.problems
}

// A separator rewrites files so that they contain only what the spec parser must read.
type separator struct {
	take     func(file string, o manifest.Object) error // receives the Kubernetes objects; if it is nil, they remain
	reader   manifest.Reader
	problems spec.Problems
	written  int // bytes
}

func (s *separator) separate(files []spec.File) (out []spec.File) {
	for _, f := range files {
		text, err := manifest.Decode(f.Content)
		if err != nil { // the spec parser locates the invalid character
			out = append(out, f)
			continue
		}
		parts := [][]byte{text}
		if !s.isPlainSpec(text) {
			parts = s.rewrite(f.Name, text)
		}
		for _, part := range parts {
			if len(part) > 0 || s.take == nil {
				out = append(out, spec.File{Name: f.Name, Content: part})
			}
		}
	}
	return out
}

var (
	ownVersion = regexp.MustCompile(`apiVersion["']?\s*:\s*["']?ztmesh`)
	listKind   = regexp.MustCompile(`kind["']?\s*:\s*["']?\w*List\b`)
)

// isPlainSpec reports whether text has neither a list nor an object to take, so that it need not be parsed twice.
func (s *separator) isPlainSpec(text []byte) bool {
	if s.take != nil && len(ownVersion.FindAllIndex(text, 1<<18)) < bytes.Count(text, []byte("apiVersion")) {
		return false
	}
	return !bytes.Contains(text, []byte("List")) || !listKind.Match(text)
}

// rewrite returns the spec documents of a file. The result has several parts if documents share a line.
func (s *separator) rewrite(file string, text []byte) [][]byte {
	w, changed := textWriter{line: 1}, false
	for d := range manifest.Documents(text) {
		verbatim := !d.JSON // the spec parser accepts JSON only in a file of its own
		var err error
		if d.JSON || !s.isPlainSpec(d.Text) {
			err = s.reader.ReadDocument(d, func(o manifest.Object) error {
				taken := s.take != nil && isKubernetes(o)
				verbatim = verbatim && !taken && !o.Listed && !o.IsList
				changed = changed || taken || o.Kind != "" && o.IsList || o.Listed && !d.JSON
				switch {
				case o.IsList && cmp.Or(manifest.Field(o.Node, "metadata", "continue"), &yaml.Node{}).Value != "":
					return &manifest.Error{Line: o.Line, Message: "the list is only one page of a longer list", Hint: "export the objects with kubectl, which requests all pages"}
				case o.LacksItems() && (!taken || o.Kind == "List" || newObject(strings.TrimSuffix(o.Kind, "List")) != nil):
					return &manifest.Error{Line: o.Line, Message: "the " + o.Kind + " has no field items", Hint: "put its objects in the field items"}
				case o.IsList, verbatim, s.written+w.size() > maxSpecTotal: // the spec parser rejects that much text
				case taken:
					return s.take(file, o)
				default:
					w.document(o.AsDocument())
				}
				return nil
			})
		}
		// The spec parser has better hints for a document's syntax, and continues after the error.
		if bad := new(manifest.Error); errors.As(err, &bad) && (!verbatim || bad.TooLarge || bad.Hint != "" || len(d.Text) > maxSpecDocument) {
			p := spec.Problem{Code: codeSyntax, File: file, Line: bad.Line, Column: 1, Message: bad.Message, Hint: cmp.Or(bad.Hint, "fix the syntax")}
			if bad.TooLarge {
				p.Code = codeTooLarge
			}
			s.problems = append(s.problems, p)
			return nil
		}
		if verbatim && s.written+w.size() <= maxSpecTotal {
			w.verbatim(d)
		}
	}
	if !changed {
		return [][]byte{text}
	}
	s.written += w.size()
	return append(w.parts, w.text)
}

// A textWriter writes YAML in which each value is on its original line.
type textWriter struct {
	parts     [][]byte // the texts that are complete
	partBytes int
	text      []byte
	line      int // the line at the end of text
	lineStart int
}

func (w *textWriter) size() int { return w.partBytes + len(w.text) }

// startDocument moves to the start of a line, in a new text if the current text has passed it.
func (w *textWriter) startDocument(line int) {
	if line < w.line || line == w.line && len(w.text) > w.lineStart {
		w.parts, w.partBytes, w.text, w.line = append(w.parts, w.text), w.size(), nil, 1
	}
	// Markers keep the blank lines from counting toward the limits of a document.
	for first := len(w.text) > 0; w.line < line; w.line++ {
		if atStart := len(w.text) == 0 || w.text[len(w.text)-1] == '\n'; atStart && (first || w.line%10_000 == 0) {
			w.text, first = append(w.text, "---"...), false
		}
		w.text = append(w.text, '\n')
	}
	w.lineStart = len(w.text)
}

func (w *textWriter) verbatim(d manifest.Document) {
	w.startDocument(d.Line)
	w.text, w.line = append(w.text, d.Text...), w.line+bytes.Count(d.Text, []byte("\n"))
	w.lineStart = bytes.LastIndexByte(w.text, '\n') + 1
}

func (w *textWriter) document(n *yaml.Node) {
	w.startDocument(n.Line)
	w.text = append(w.text, "--- "...)
	w.node(n)
}

// plainString matches the strings that need no quotes in the flow style. Quotes would change the meaning of some of them
// to Kubernetes, such as yes.
var plainString = regexp.MustCompile(`^[\w./][\w./-]*$`)

// node writes a value in the flow style, which needs no indentation and no line for a document marker.
func (w *textWriter) node(n *yaml.Node) {
	for ; w.line < n.Line; w.line++ {
		w.text = append(w.text, '\n')
		w.lineStart = len(w.text)
	}
	const maxIndent = 40
	column := min(n.Column-1, maxIndent)
	if n.Kind != yaml.ScalarNode && n.Style&yaml.FlowStyle == 0 {
		column-- // the bracket is an addition
	}
	w.text = append(w.text, strings.Repeat(" ", max(column-(len(w.text)-w.lineStart), 0))...)
	if n = cmp.Or(n.Alias, n); n.Style&yaml.TaggedStyle != 0 {
		w.text = append(w.text, n.Tag+" "...)
	}
	switch {
	case n.Kind == yaml.MappingNode, n.Kind == yaml.SequenceNode:
		brackets := "[]"
		if n.Kind == yaml.MappingNode {
			brackets = "{}"
		}
		w.text = append(w.text, brackets[0])
		for i, child := range n.Content {
			if n.Kind == yaml.MappingNode && i%2 == 1 {
				w.text = append(w.text, ": "...)
			} else if i > 0 {
				w.text = append(w.text, ',')
			}
			w.node(child)
		}
		w.text = append(w.text, brackets[1])
	case n.Style != 0 || n.Tag == "!!str" && !plainString.MatchString(n.Value):
		w.text = strconv.AppendQuote(w.text, n.Value)
	default:
		w.text = append(w.text, cmp.Or(n.Value, "null")...)
	}
}
