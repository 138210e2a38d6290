package spec

import (
	"bytes"
	"encoding/json"
	"iter"
	"unicode/utf8"
)

// listHint is the hint for a list that splitJSON has not accepted.
const listHint = "A file with a list of documents must be complete and valid JSON, without comments, trailing commas, nested lists or \"---\" lines."

// splitJSON splits a file that lists documents in JSON, and reports whether the file has that form. The file may
// contain any sequence of these values:
//   - an array of documents, which `ztctl get -o json` prints
//   - a page from the REST API's GET /documents
//   - a single document, so that the output of `jq '.[]'` works
//
// Splitting before parsing applies the size limits to each document instead of to the list, and keeps the positions.
func splitJSON(file []byte, yield func(documentText) bool) bool {
	if !isJSONList(file) {
		return false
	}
	at := textCursor{file: file, line: 1}
	var unfinished []byte // the nextPageToken of the most recent page
	for value := range jsonValues(file) {
		list := value
		if value[0] == '{' {
			if list, unfinished = pageOf(value, unfinished); list == nil {
				if !yield(at.document(value)) {
					return true
				}
				continue
			}
		}
		for item := range jsonValues(list[1 : len(list)-1]) {
			if !yield(at.document(item)) {
				return true
			}
		}
	}
	if unfinished != nil {
		text := (&textCursor{file: file, line: 1}).document(unfinished)
		text.lacksPages = true
		yield(text)
	}
	return true
}

// isJSONList reports whether a file consists of JSON arrays and objects, and is more than a single document.
func isJSONList(file []byte) bool {
	list, end := false, 0
	for value := range jsonValues(file) {
		start := offsetIn(file, value)
		if value[0] != '[' && value[0] != '{' || !isJSONSpace(file[end:start]) || !json.Valid(value) {
			return false
		}
		if list = list || end > 0 || value[0] == '['; !list {
			documents, _ := pageOf(value, nil)
			list = documents != nil
		}
		end = start + len(value)
	}
	return list && isJSONSpace(file[end:])
}

func isJSONSpace(text []byte) bool { return len(bytes.TrimLeft(text, " \t\r\n")) == 0 }

// pageOf returns the array of documents in a valid JSON object that is a ListDocumentsResponse, and its nextPageToken,
// which is nil on the last page. For any other object, it returns nil and the previous token.
func pageOf(object, previous []byte) (documents, token []byte) {
	var key []byte
	for value := range jsonValues(object[1 : len(object)-1]) {
		if key == nil {
			key = value
			continue
		}
		switch string(key) {
		case `"documents"`:
			if documents != nil || value[0] != '[' {
				return nil, previous
			}
			documents = value
		case `"nextPageToken"`:
			if string(value) != `""` && string(value) != "null" {
				token = value
			}
		case `"revision"`, `"namespaces"`, `"staleness"`:
		default:
			return nil, previous
		}
		key = nil
	}
	if documents == nil {
		return nil, previous
	}
	return documents, token
}

// jsonValues returns the values in text as subslices, and skips the whitespace, commas and colons between them. It does
// not validate the values. Unlike a json.Decoder, it allocates nothing, however large a value is.
func jsonValues(text []byte) iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		start, depth, quoted := 0, 0, false
		for i := 0; i < len(text); i++ {
			end := i + 1 // of the value, if it ends here
			switch c := text[i]; {
			case quoted && c == '\\':
				i++
				continue
			case c == '"':
				quoted = !quoted
			case quoted:
			case c == '[', c == '{':
				depth++
			case c == ']', c == '}':
				depth--
			case depth > 0:
			case c == ',', c == ':', c == ' ', c == '\t', c == '\r', c == '\n':
				end = i
			default: // a number or a literal continues
				continue
			}
			if quoted || depth > 0 {
				continue
			}
			if end > start && !yield(text[start:end]) {
				return
			}
			start = i + 1
		}
		if start < len(text) {
			yield(text[start:])
		}
	}
}

// offsetIn returns the offset of a subslice in the slice from which it was taken.
func offsetIn(whole, part []byte) int { return cap(whole) - cap(part) }

// textCursor finds the positions of a file's subslices, which must be passed in ascending order.
type textCursor struct {
	file                 []byte
	offset, line, indent int
}

// document returns the text of a listed document with its position.
func (c *textCursor) document(text []byte) documentText {
	skipped := c.file[c.offset:offsetIn(c.file, text)]
	c.offset += len(skipped)
	if i := bytes.LastIndexByte(skipped, '\n'); i >= 0 {
		c.line, c.indent, skipped = c.line+bytes.Count(skipped, []byte("\n")), 0, skipped[i+1:]
	}
	c.indent += utf8.RuneCount(skipped)
	return documentText{text: text, line: c.line, indent: c.indent, listed: true}
}

// indentFirstLine corrects the columns of a document that starts in the middle of a line.
func (d *pendingDocument) indentFirstLine() {
	for i := range d.problems {
		if p := &d.problems[i]; p.Line == d.line && p.Column > 0 {
			p.Column += d.indent
		}
	}
	if d.doc == nil {
		return
	}
	for i := range d.doc.positions {
		if p := &d.doc.positions[i]; int(p.line) == d.line {
			p.column += int32(d.indent)
		}
	}
}

// isExportedRuntimeState reports whether d is a listed Block that `ztctl block` created, or a listed approval. A JSON
// export includes these documents, but spec files cannot define them and an apply keeps them.
func (d *pendingDocument) isExportedRuntimeState() bool {
	return d.listed && d.doc != nil && (d.doc.IsApproval() || d.doc.ByOperator() && d.doc.GetKind() == KindBlock)
}
