package manifest

import (
	"bytes"
	"strings"
)

// A scanner finds the tokens of YAML or JSON without decoding them. It must agree with the YAML library on where each
// scalar and comment ends, and leaves all validation to that library.
type scanner struct {
	text          []byte
	at, lineStart int
	depth         int   // of brackets and braces
	indents       []int // the columns of the open block collections
	key           int   // 1 + the column of the token that a colon would make a key, or 0
	previous      byte  // the kind of the last token
	values        int   // the YAML library allocates at most three nodes for each of these
}

type token struct {
	kind       byte // an indicator such as '-' or '[', or one of the following constants
	start, end int
	column     int
	depth      int // of the brackets and braces around the token
}

const (
	end    = 0
	scalar = 's'
)

// maxIndents is the depth at which the YAML library gives up.
const maxIndents = 10_000

func isBlank(text []byte, i int) bool {
	return i >= len(text) || text[i] == ' ' || text[i] == '\n' || text[i] == '\t'
}

func isIn(set string, c byte) bool { return strings.IndexByte(set, c) >= 0 }

// next returns the next token.
func (s *scanner) next() token {
	for s.skipSpace(); s.at == s.lineStart && s.at < len(s.text); s.skipSpace() {
		if s.text[s.at] == '%' {
			s.skipLine()
		} else if isMarker(s.text[s.at:], "---") || isMarker(s.text[s.at:], "...") {
			s.at += 3
		} else {
			break
		}
	}
	if s.at == len(s.text) || len(s.indents) > maxIndents {
		return token{start: len(s.text)}
	}
	c, block := s.text[s.at], s.depth == 0
	t := token{kind: c, start: s.at, column: s.at - s.lineStart, depth: s.depth}
	for block && s.indent() > t.column {
		s.indents = s.indents[:len(s.indents)-1]
	}
	if block && s.key == 0 {
		s.key = 1 + t.column
	}
	switch s.at++; {
	case c == '[', c == '{':
		s.depth++
	case c == ']', c == '}':
		s.depth = max(s.depth-1, 0)
		t.depth = s.depth
	case c == ',', !block && (c == '?' || c == ':'):
	case isIn("-?:", c) && isBlank(s.text, s.at):
		if block && s.key-1 > s.indent() {
			s.indents = append(s.indents, s.key-1)
		}
		s.key = 0
	case c == '&', c == '*':
		for s.at < len(s.text) && !isBlank(s.text, s.at) && !isIn("?:,]}%@`", s.text[s.at]) {
			s.at++
		}
	case c == '!':
		for !isBlank(s.text, s.at) {
			s.at++
		}
	case c == '"', c == '\'':
		t.kind = scalar
		s.skipQuoted(c)
	case block && (c == '|' || c == '>'):
		t.kind = scalar
		s.skipBlockScalar()
	default:
		t.kind = scalar
		s.skipPlain()
	}
	switch t.kind { // punctuation counts only if it implies an empty value
	case ']', '}', ',':
		if s.previous == ':' || s.previous == '?' {
			s.values++
		}
	case ':':
		if s.previous != scalar {
			s.values++
		}
	default:
		s.values++
	}
	t.end, s.previous = s.at, t.kind
	return t
}

// indent returns the column of the innermost block collection, or -1.
func (s *scanner) indent() int {
	if len(s.indents) == 0 {
		return -1
	}
	return s.indents[len(s.indents)-1]
}

// skipSpace skips whitespace and comments.
func (s *scanner) skipSpace() {
	for s.at < len(s.text) {
		switch s.text[s.at] {
		case '#':
			s.values++ // the YAML library keeps comments
			s.skipLine()
		case '\n':
			s.at++
			s.lineStart, s.key = s.at, 0
		case ' ', '\t':
			s.at++
		default:
			return
		}
	}
}

// skipLine moves to the end of the line.
func (s *scanner) skipLine() {
	if i := bytes.IndexByte(s.text[s.at:], '\n'); i >= 0 {
		s.at += i
	} else {
		s.at = len(s.text)
	}
}

func (s *scanner) skipQuoted(quote byte) {
	for ; s.at < len(s.text); s.at++ {
		switch c := s.text[s.at]; {
		case c == '\\' && quote == '"', c == '\'' && c == quote && bytes.HasPrefix(s.text[s.at:], []byte("''")):
			s.at++
		case c == quote:
			s.at++
			return
		}
	}
	s.at = len(s.text)
}

// skipPlain skips an unquoted scalar, which continues on the lines that are indented further than its collection.
func (s *scanner) skipPlain() {
	for i, lineStart := s.at, s.lineStart; i < len(s.text); i++ {
		switch c := s.text[i]; {
		case c == '\n':
			lineStart = i + 1
		case c == ' ', c == '\t':
		case c == '#' && isBlank(s.text, i-1), c == ':' && isBlank(s.text, i+1), s.depth > 0 && isIn(",?[]{}", c),
			s.depth == 0 && i-lineStart <= s.indent(), i == lineStart && isMarker(s.text[i:], "..."):
			return
		default:
			s.at, s.lineStart = i+1, lineStart
		}
	}
}

// skipBlockScalar skips the header and the lines of a scalar that starts with | or >.
func (s *scanner) skipBlockScalar() {
	indent := 0 // until it is known
	for ; s.at < len(s.text) && isIn("+-123456789", s.text[s.at]); s.at++ {
		if c := s.text[s.at]; c >= '1' {
			indent = max(s.indent(), 0) + int(c-'0')
		}
	}
	least := max(s.indent()+1, 1)
	for s.skipLine(); s.at < len(s.text); s.skipLine() {
		line := s.text[s.at+1:]
		spaces := len(line) - len(bytes.TrimLeft(line, " "))
		if least = max(least, spaces); spaces < len(line) && line[spaces] != '\n' {
			if indent == 0 {
				indent = least
			}
			if spaces < indent {
				return
			}
		}
		s.at++
	}
}

// findItems returns the first token of the next value, or of its field "items" if the value is a mapping.
func (s *scanner) findItems() token {
	first := s.next()
	if first.kind == '-' || first.kind == '[' {
		return first
	}
	for t := first; t.kind != end; t = s.next() {
		isOwn := first.kind == '{' && t.depth == first.depth+1 || first.kind == scalar && t.depth == 0 && t.column == first.column
		if key := s.text[t.start:t.end]; isOwn && string(bytes.Trim(key, `"'`)) == "items" && s.next().kind == ':' {
			return s.next()
		}
	}
	return token{}
}

// nextEntry returns the offset at which the current entry of a sequence ends, and whether another entry follows. The
// sequence starts with the given token.
func (s *scanner) nextEntry(open token) (at int, more bool) {
	for {
		switch t := s.next(); {
		case t.kind == end, open.kind == '[' && t.depth == open.depth:
			return t.start, false
		case open.kind == '[' && t.depth == open.depth+1 && t.kind == ',':
			return t.end, true
		case open.kind == '[', t.depth > 0, t.column > open.column, t.kind == ']', t.kind == '}':
		case t.kind == '-' && t.column == open.column:
			return t.start, true
		default:
			return max(t.start-t.column, open.end), false
		}
	}
}
