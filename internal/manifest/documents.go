package manifest

import (
	"bytes"
	"encoding/json"
	"errors"
	"iter"
	"unicode/utf8"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// otherBreaks lists the characters other than LF and CR at which the YAML library ends a line.
var otherBreaks = []string{"\u0085", "\u2028", "\u2029"}

// Decode converts UTF-8 or UTF-16 to UTF-8 with LF line endings and without byte order marks. Its error is an *Error.
func Decode(raw []byte) (text []byte, err error) {
	switch text = raw; {
	case len(raw) < 2:
	case raw[0] == 0xFF && raw[1] == 0xFE, raw[0] != 0 && raw[1] == 0:
		text, _, err = transform.Bytes(unicode.UTF16(unicode.LittleEndian, unicode.IgnoreBOM).NewDecoder(), raw)
	case raw[0] == 0xFE && raw[1] == 0xFF, raw[0] == 0 && raw[1] != 0:
		text, _, err = transform.Bytes(unicode.UTF16(unicode.BigEndian, unicode.IgnoreBOM).NewDecoder(), raw)
	}
	if err != nil || !utf8.Valid(text) || bytes.IndexByte(text, 0) >= 0 {
		return nil, &Error{Line: 1, Message: "the file is not valid UTF-8 or UTF-16", Hint: "a manifest must be UTF-8 text or UTF-16 text; decompress or convert the file"}
	}
	text = replace(replace(bytes.TrimLeft(text, "\ufeff"), "\r\n", "\n"), "\r", "\n")
	for _, other := range otherBreaks { // a few of these are more likely to be parts of strings
		if bytes.Count(text, []byte(other)) > lines(text) && jsonLength(text) == 0 {
			text = replace(text, other, "\n")
		}
	}
	// Each of several concatenated files can have a byte order mark.
	return replace(replace(text, "\n\ufeff", "\n"), "}\ufeff{", "}{"), nil
}

// replace is like bytes.ReplaceAll, but does not copy text that needs no change.
func replace(text []byte, from, to string) []byte {
	if !bytes.Contains(text, []byte(from)) {
		return text
	}
	return bytes.ReplaceAll(text, []byte(from), []byte(to))
}

func lines(text []byte) int { return bytes.Count(text, []byte("\n")) }

// A Document is one YAML document or one JSON value of a file, before it is parsed.
type Document struct {
	Text []byte // in YAML, this includes the markers and comments
	Line int    // the first line of Text
	JSON bool

	piece piece
	first bool
}

// Documents splits text, which must come from Decode, and omits the documents that have only comments. Splitting needs
// no parser, because YAML allows no document marker inside a scalar.
func Documents(text []byte) iter.Seq[Document] {
	return func(yield func(Document) bool) {
		all := piece{text: text, plain: text, line: 1}
		for _, other := range otherBreaks {
			all.plain = replace(all.plain, other, "  \n"[3-len(other):])
		}
		for first := true; len(all.text) > 0; {
			d := nextDocument(&all)
			if d.first = first; len(d.piece.text) == 0 {
				continue
			}
			if first = false; !yield(d) {
				return
			}
		}
	}
}

// nextDocument removes the first document from rest.
func nextDocument(rest *piece) Document {
	s := scanner{text: rest.plain}
	if isMarker(s.text, "---") {
		s.at = len("---")
	}
	s.skipSpace()
	start := s.at
	if length := jsonLength(rest.text[start:]); length > 0 {
		rest.take(start)
		p := piece{text: rest.text[:length], plain: rest.text[:length], line: rest.line, json: true}
		rest.text, rest.plain, rest.line = rest.text[length:], rest.plain[length:], rest.line+lines(p.text)
		return Document{Text: p.text, Line: p.line, JSON: true, piece: p}
	}
	p := rest.take(yamlLength(rest.plain))
	d := Document{Text: p.text, Line: p.line}
	if t := (&scanner{text: p.plain}).next(); t.kind != end {
		// The YAML library locates an error in the top-level mapping only if the mapping starts on the first line.
		if t.start >= start && !bytes.HasPrefix(p.plain[start:], []byte("%")) {
			p.take(t.start - t.column)
		}
		d.piece = p
	}
	return d
}

// yamlLength returns the length of the first document, which ends before a "---" line or after a "..." line.
func yamlLength(text []byte) int {
	at, directives := 0, -1 // directives belong to the document that follows them
	for line := range bytes.Lines(text) {
		switch trimmed := bytes.TrimLeft(line, " \t\n"); {
		case isMarker(line, "..."):
			return at + len(line)
		case isMarker(line, "---") && directives > 0:
			return directives
		case isMarker(line, "---") && directives < 0 && at > 0:
			return at
		case isMarker(line, "%YAML"), isMarker(line, "%TAG"):
			if directives < 0 {
				directives = at
			}
		case len(trimmed) > 0 && trimmed[0] != '#':
			directives = -1
		}
		at += len(line)
	}
	return at
}

func isMarker(text []byte, marker string) bool {
	return bytes.HasPrefix(text, []byte(marker)) && isBlank(text, len(marker))
}

// jsonLength returns the length of the JSON value at the start of text, or 0 if the text is other YAML. The YAML
// library rejects concatenated JSON values and some of JSON's escape sequences.
func jsonLength(text []byte) int {
	if len(text) == 0 || text[0] != '{' && text[0] != '[' && !bytes.HasPrefix(text, []byte("null\n")) {
		return 0
	}
	dec := json.NewDecoder(bytes.NewReader(text))
	if err := dec.Decode(&struct{}{}); err != nil && !errors.As(err, new(*json.UnmarshalTypeError)) {
		return 0
	}
	length := int(dec.InputOffset())
	if bytes.HasPrefix(bytes.TrimLeft(text[length:], " \t"), []byte(":")) { // the value is a key
		return 0
	}
	return length
}
