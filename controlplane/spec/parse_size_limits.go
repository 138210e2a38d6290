package spec

import (
	"bytes"
	"encoding/json"
)

// Limits on the size of the input.
const (
	maxTotal     = 64 << 20 // total bytes in all files
	maxDocument  = 1 << 20  // bytes in one document
	maxDocuments = 200_000
	maxDepth     = 32
	// maxSeparators bounds the memory needed to parse a document, by limiting the number of separator
	// characters in it. A separator is any byte that can start or end a YAML value. Limiting separators
	// therefore limits the number of values, each of which costs 160 bytes in the YAML library.
	maxSeparators = 64_000
)

// maxParseDepth limits how deeply brackets may be nested. It is checked on the raw text before parsing,
// because the YAML library parses recursively. That check also counts brackets in quoted strings, so this
// limit is higher than the real nesting limit, maxDepth, which the decoder enforces after parsing.
const maxParseDepth = 8 * maxDepth

// measure counts the separator characters in text, that is, the bytes that can start or end a YAML value. It
// also returns the maximum nesting depth of brackets. Both results include characters inside quoted strings.
func measure(text []byte) (marks, nesting int) {
	depth := 0
	for _, c := range text {
		switch c {
		case ',', ':', '\n', '\r', '-', '?', '#', '&', '*', '!':
			marks++
		case '[', '{':
			marks++
			depth++
			nesting = max(nesting, depth)
		case ']', '}':
			depth = max(depth-1, 0)
		}
	}
	if marks > maxSeparators && json.Valid(text) { // a line break separates no values in JSON
		marks -= bytes.Count(text, []byte("\n")) + bytes.Count(text, []byte("\r"))
	}
	return marks, nesting
}
