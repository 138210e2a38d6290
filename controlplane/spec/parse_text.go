package spec

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"regexp"
	"strconv"
	"strings"
	"unicode/utf16"
	"unicode/utf8"

	"go.yaml.in/yaml/v3"
)

// documentText holds the text of at most one document, together with the line number at which the text
// starts.
type documentText struct {
	text []byte
	line int

	// The remaining fields are set only by splitJSON.
	indent     int  // number of characters that precede the text on its first line
	listed     bool // the text is an item of a list
	lacksPages bool // the text is not a document, but the token of a page that the file lacks
}

// splitDocuments splits text into YAML documents, before each "---" marker and after each "..." marker.
// Splitting needs no parser, because YAML allows neither marker inside a scalar (YAML 1.2, section 9.1.2). A
// document's size is therefore known before it is parsed. If a document is larger than maxDocument,
// splitDocuments yields it and stops.
func splitDocuments(text []byte, yield func(documentText) bool) {
	start, line := 0, 1 // byte offset and line number of the current document
	for at, n := 0, 1; at < len(text) && at-start <= maxDocument; n++ {
		end, next := len(text), len(text)
		if i := bytes.IndexAny(text[at:min(at+maxDocument+1, len(text))], "\r\n"); i >= 0 {
			end, next = at+i, at+i+1
			if text[end] == '\r' && next < len(text) && text[next] == '\n' {
				next++
			}
		}
		switch l := text[at:end]; {
		case isMarker(l, "---") && at > start:
			if !yield(documentText{text: text[start:at], line: line}) {
				return
			}
			start, line = at, n
		case isMarker(l, "..."):
			if !yield(documentText{text: text[start:next], line: line}) {
				return
			}
			start, line = next, n+1
		}
		at = next
	}
	if start < len(text) {
		yield(documentText{text: text[start:], line: line})
	}
}

func isMarker(line []byte, marker string) bool {
	return bytes.HasPrefix(line, []byte(marker)) &&
		(len(line) == len(marker) || line[len(marker)] == ' ' || line[len(marker)] == '\t')
}

// isBlank reports whether text contains only document markers, comments and whitespace.
func isBlank(text []byte) bool {
	for line := range bytes.FieldsFuncSeq(text, func(r rune) bool { return r == '\n' || r == '\r' }) {
		if isMarker(line, "---") || isMarker(line, "...") {
			line = line[3:]
		}
		if line = bytes.TrimSpace(line); len(line) > 0 && line[0] != '#' {
			return false
		}
	}
	return true
}

// invalidCharacter returns the index of the first invalid character in s, or -1 if there is none. The
// following are invalid:
//   - bytes that are not valid UTF-8
//   - control characters other than line feed and tab
//   - characters that YAML 1.1 treats as line breaks
//   - the byte order mark
func invalidCharacter(s string) int {
	for i, r := range s {
		if isInvalidRune(r) || r == '\r' || (r == utf8.RuneError && s[i] != "\uFFFD"[0]) {
			return i
		}
	}
	return -1
}

func isInvalidRune(r rune) bool {
	switch {
	case r == '\t', r == '\n', r == '\r':
		return false
	case r < 0x20, r >= 0x7f && r <= 0x9f, r == '\u2028', r == '\u2029', r == '\uFEFF', r == '\uFFFE', r == '\uFFFF':
		return true
	}
	return false
}

// checkText returns a problem for the first invalid character in a document. ok is true if all characters are
// valid.
func checkText(from documentText) (p Problem, ok bool) {
	text, at := from.text, 0
	for at < len(text) {
		if c := text[at]; c >= 0x20 && c < 0x7f || c == '\n' {
			at++
			continue
		}
		r, size := utf8.DecodeRune(text[at:])
		switch {
		case r == utf8.RuneError && size == 1:
			p = Problem{Code: codeInvalidUTF8, Message: fmt.Sprintf("byte 0x%02x is not valid UTF-8", text[at])}
		case r == '\uFEFF':
			p = Problem{Code: codeBOM, Message: "the file contains a byte order mark"}
		case isInvalidRune(r):
			p = Problem{Code: codeControl, Message: fmt.Sprintf("the file contains the control character U+%04X", r)}
		default:
			at += size
			continue
		}
		before := text[:at]
		p.Line = from.line + bytes.Count(before, []byte("\n"))
		p.Column = 1 + utf8.RuneCount(before[bytes.LastIndexByte(before, '\n')+1:])
		return p, false
	}
	return Problem{}, true
}

// looksUTF16 reports whether text starts with a UTF-16 or UTF-32 byte order mark, or with an ASCII character
// in one of those encodings.
func looksUTF16(text []byte) bool {
	if len(text) < 2 {
		return false
	}
	a, b := text[0], text[1]
	return a == 0xFE && b == 0xFF || a == 0xFF && b == 0xFE || (a == 0) != (b == 0)
}

// resolveJSONEscapes decodes the JSON escape sequences that YAML does not support: \/ and the \u surrogate
// pairs for characters above U+FFFF. Text that is not JSON is returned unchanged.
func resolveJSONEscapes(text []byte) []byte {
	if !bytes.Contains(text, []byte(`\ud`)) && !bytes.Contains(text, []byte(`\uD`)) && !bytes.Contains(text, []byte(`\/`)) || !json.Valid(text) {
		return text
	}
	out := make([]byte, 0, len(text))
	for i := 0; i < len(text); {
		if text[i] != '\\' {
			out = append(out, text[i])
			i++
			continue
		}
		pair := utf16.DecodeRune(unicodeEscape(text[i:]), unicodeEscape(text[min(i+6, len(text)):]))
		switch {
		case pair != utf8.RuneError:
			out = utf8.AppendRune(out, pair)
			i += 12
		case text[i+1] == '/':
			out = append(out, '/')
			i += 2
		default:
			out = append(out, text[i], text[i+1]) // in valid JSON, a backslash is never the last byte
			i += 2
		}
	}
	return out
}

// unicodeEscape returns the code unit of the escape \uXXXX at the start of text, or 0.
func unicodeEscape(text []byte) rune {
	if len(text) < 6 || text[0] != '\\' || text[1] != 'u' {
		return 0
	}
	n, err := strconv.ParseUint(string(text[2:6]), 16, 16)
	if err != nil {
		return 0
	}
	return rune(n)
}

// parseYAML returns the root node of the single document in text, or nil if text contains no document.
func parseYAML(text []byte) (root *yaml.Node, err error) {
	defer func() {
		// The YAML library panics on some invalid input instead of returning an error.
		if p := recover(); p != nil {
			root, err = nil, errors.New("the YAML library cannot parse this document")
		}
	}()
	dec := yaml.NewDecoder(bytes.NewReader(text))
	var doc, more yaml.Node
	switch err := dec.Decode(&doc); {
	case errors.Is(err, io.EOF):
		return nil, nil
	case err != nil:
		return nil, err
	}
	if err := dec.Decode(&more); !errors.Is(err, io.EOF) {
		if err == nil {
			err = fmt.Errorf("yaml: line %d: a second document must be preceded by a \"---\" line", more.Line)
		}
		return nil, err
	}
	root = doc.Content[0]
	if isImplicitNull(root) {
		return nil, nil
	}
	return root, nil
}

// isImplicitNull reports whether n is a null that the parser inserted for an empty value, as opposed to an
// explicit null.
func isImplicitNull(n *yaml.Node) bool {
	return n.Kind == yaml.ScalarNode && n.Tag == "!!null" && n.Value == "" && n.Anchor == "" && n.Style == 0
}

var yamlLine = regexp.MustCompile(`^line (\d+): `)

// yamlError splits an error from the YAML library into a line number and a message. line is 0 if it is
// unknown.
func yamlError(err error) (line int, message string) {
	message = strings.TrimPrefix(err.Error(), "yaml: ")
	if m := yamlLine.FindStringSubmatch(message); m != nil {
		line, _ = strconv.Atoi(m[1]) // m[1] contains only digits, so only an overflow can fail
		message = message[len(m[0]):]
	}
	return line, message
}

// directiveLine returns the index of the first line in text that is a YAML directive, such as "%YAML 1.2", or
// -1 if there is none. Directives can appear only before a document's content.
func directiveLine(text []byte) int {
	n := 0
	for line := range bytes.Lines(text) {
		switch trimmed := bytes.TrimSpace(line); {
		case line[0] == '%':
			return n
		case len(trimmed) > 0 && trimmed[0] != '#':
			return -1
		}
		n++
	}
	return -1
}
