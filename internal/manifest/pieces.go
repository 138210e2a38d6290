package manifest

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v3"
)

// A piece is the text of a document, or of an entry of a sequence.
type piece struct {
	text  []byte
	plain []byte // the same text at the same offsets, but with LF for every line break
	line  int
	json  bool

	// The entry field is '-' if the text starts with the dash of an entry, which is at the given column. It is ',' for an
	// entry in brackets, whose text includes any comma that follows it.
	entry  byte
	column int
}

// take removes the first n bytes from p, and returns them.
func (p *piece) take(n int) piece {
	head := *p
	head.text, head.plain = p.text[:n], p.plain[:n]
	p.text, p.plain, p.line = p.text[n:], p.plain[n:], p.line+lines(head.plain)
	return head
}

func (p piece) scanner() *scanner {
	s := &scanner{text: p.plain, lineStart: -p.column}
	if p.entry == ',' {
		s.depth, s.lineStart = 1, -1
	}
	return s
}

// fits reports whether p is within the limits of one object.
func (p piece) fits(maxValues int) bool {
	if len(p.text) > MaxBytes {
		return false
	}
	if len(p.text) <= maxValues {
		return true
	}
	s := p.scanner()
	for s.values <= maxValues && s.next().kind != end {
	}
	return s.values <= maxValues
}

// cutItems removes the entries from a sequence, or from the sequence in the field "items". It returns the remaining text,
// and a function that reads the entries in order. The function is nil if there is no such sequence, or if the remaining
// text is too large or cannot be parsed separately.
func (p piece) cutItems(maxValues int) (piece, func(read func(piece) error) error) {
	s := p.scanner()
	if p.entry == '-' {
		s.next()
	}
	open := s.findItems()
	if open.kind != '-' && open.kind != '[' {
		return p, nil
	}
	atOpen := *s
	atOpen.indents = slices.Clone(s.indents)
	from, to := open.start, open.start
	if open.kind == '[' {
		from = open.end
	}
	for more := true; more; {
		to, more = s.nextEntry(open)
	}
	without := func(gap []byte) piece {
		rest := p
		rest.text, rest.plain = slices.Concat(p.text[:from], gap, p.text[to:]), slices.Concat(p.plain[:from], gap, p.plain[to:])
		return rest
	}
	if len(p.text)-(to-from) > MaxBytes || !without(nil).fits(maxValues) || without(nil).usesAnchorsAfter(from) {
		return p, nil
	}
	rest := without(bytes.Repeat([]byte("\n"), lines(p.plain[from:to])))
	return rest, func(read func(piece) error) error {
		p.take(from)
		if p.entry, p.column = '-', open.column; open.kind == '[' {
			p.entry, p.column = ',', 0
		}
		for at, more := from, true; more; at = to {
			to, more = atOpen.nextEntry(open)
			entry := p.take(to - at)
			first := entry.scanner().next()
			if first.kind == end { // a comma may follow the last entry
				break
			}
			entry.take(first.start)
			if err := read(entry); err != nil {
				return err
			}
		}
		return nil
	}
}

// usesAnchorsAfter reports whether p has an anchor or an alias after an offset. A list is parsed before its items, so an
// anchor or an alias that follows the items could be matched with the wrong counterpart.
func (p piece) usesAnchorsAfter(offset int) bool {
	s := p.scanner()
	for t := s.next(); t.kind != end; t = s.next() {
		if t.start >= offset && (t.kind == '&' || t.kind == '*') {
			return true
		}
	}
	return false
}

// parse returns the value of a piece.
func (r *Reader) parse(p piece) (*yaml.Node, error) {
	if p.json {
		return parseJSON(p), nil
	}
	placeholders := r.placeholders(p.text)
	before, after := placeholders, ""
	if before += strings.Repeat(" ", p.column); p.entry == ',' {
		before, after = before+"[", "]"
	}
	roots, err := parseYAML(io.MultiReader(strings.NewReader(before), bytes.NewReader(p.text), strings.NewReader(after)))
	offset := p.line - 1 - strings.Count(placeholders, "\n")
	if err != nil {
		return nil, p.syntaxError(err, offset)
	}
	outside := map[*yaml.Node]*yaml.Node{}
	if placeholders != "" {
		for _, placeholder := range roots[0].Content {
			outside[placeholder] = r.anchors[placeholder.Anchor]
		}
		roots = roots[1:]
	}
	n := roots[len(roots)-1]
	if len(roots) > 1 && roots[0].ShortTag() != "!!null" { // the marker after the placeholders can start an empty document
		return nil, &Error{Line: n.Line + offset, Message: "the document does not start with a --- line"}
	}
	if r.anchorSize > maxObjectSize/4 {
		r.anchors, r.anchorSize = nil, 0 // an alias of one of these anchors becomes an error
	}
	r.place(n, offset, outside, false)
	if p.entry == 0 {
		return n, nil
	}
	if n.Kind != yaml.SequenceNode || len(n.Content) != 1 {
		return nil, &Error{Line: p.line, Message: "the item of the list is malformed"}
	}
	return n.Content[0], nil
}

var aliasName = regexp.MustCompile(`^[\w-]+`)

// placeholders returns a document that declares the anchors outside text to which its aliases may refer, or "".
func (r *Reader) placeholders(text []byte) string {
	var declared strings.Builder
	seen := map[string]bool{}
	for part := range bytes.SplitSeq(text, []byte("*")) {
		if name := string(aliasName.Find(part)); r.anchors[name] != nil && !seen[name] {
			seen[name] = true
			fmt.Fprintf(&declared, "&%s 0,", name)
		}
	}
	if len(seen) == 0 {
		return ""
	}
	return "[" + declared.String() + "]\n---\n"
}

// place gives the nodes of a piece their lines in the file, resolves the placeholders, and records the anchors.
func (r *Reader) place(n *yaml.Node, offset int, outside map[*yaml.Node]*yaml.Node, anchored bool) {
	if n.Line += offset; outside[n.Alias] != nil {
		n.Alias = outside[n.Alias]
	}
	if n.Anchor != "" {
		if r.anchors == nil {
			r.anchors = map[string]*yaml.Node{}
		}
		r.anchors[n.Anchor], anchored = n, true
	}
	if anchored {
		r.anchorSize++
	}
	for _, child := range n.Content {
		r.place(child, offset, outside, anchored)
	}
}

// parseYAML returns the values of the documents in a stream. There is at least one.
func parseYAML(text io.Reader) (roots []*yaml.Node, err error) {
	defer func() {
		if recover() != nil { // the YAML library panics on some invalid input
			err = errors.New("the YAML library cannot parse this document")
		}
	}()
	for dec := yaml.NewDecoder(text); ; {
		var doc yaml.Node
		switch err := dec.Decode(&doc); {
		case errors.Is(err, io.EOF) && roots == nil:
			return []*yaml.Node{{}}, nil
		case errors.Is(err, io.EOF):
			return roots, nil
		case err != nil:
			return nil, err
		}
		roots = append(roots, doc.Content...)
	}
}

var (
	yamlError = regexp.MustCompile(`^(?:yaml: )?(?:line (\d+): )?`)
	// The YAML library counts lines from 0 in the errors of its parser, and from 1 in those of its scanner.
	parserError = regexp.MustCompile(`^did not find expected (?:key|node content|'-' indicator|',' or|<document start>)`)
)

// syntaxError converts an error of the YAML library. The offset converts its lines to those of the file.
func (p piece) syntaxError(err error, offset int) *Error {
	m := yamlError.FindStringSubmatch(err.Error())
	message := err.Error()[len(m[0]):]
	line, _ := strconv.Atoi(m[1]) // 0 if the error has no line
	if parserError.MatchString(message) {
		line++
	}
	last := p.line + lines(bytes.TrimSuffix(p.plain, []byte("\n")))
	return &Error{Line: min(max(line+offset, p.line), last), Message: fmt.Sprintf("%.200s", message)}
}

// parseJSON converts a piece of valid JSON.
func parseJSON(p piece) *yaml.Node {
	open := []*yaml.Node{{}}
	s, counted := &scanner{text: p.text, depth: 1}, 0
	for t := s.next(); t.kind != end; t = s.next() {
		if t.kind == ']' || t.kind == '}' {
			open = open[:len(open)-1]
		}
		if t.kind != '[' && t.kind != '{' && t.kind != scalar {
			continue
		}
		p.line, counted = p.line+lines(p.text[counted:t.start]), t.start
		n, parent := &yaml.Node{Kind: yaml.ScalarNode, Line: p.line, Column: t.column + 1}, open[len(open)-1]
		switch value := p.text[t.start:t.end]; {
		case t.kind == '{':
			n.Kind, open = yaml.MappingNode, append(open, n)
		case t.kind == '[':
			n.Kind, open = yaml.SequenceNode, append(open, n)
		case value[0] != '"':
			n.Value = string(value)
		case bytes.IndexByte(value, '\\') < 0:
			n.Tag, n.Style, n.Value = "!!str", yaml.DoubleQuotedStyle, string(value[1:len(value)-1])
		default:
			n.Tag, n.Style = "!!str", yaml.DoubleQuotedStyle
			_ = json.Unmarshal(value, &n.Value) // the string is valid
		}
		parent.Content = append(parent.Content, n)
	}
	return open[0].Content[0]
}
