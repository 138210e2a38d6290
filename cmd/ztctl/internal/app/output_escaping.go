package app

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"unicode"
)

// isUnsafe reports whether r could control the terminal or change the direction of the text
// after it.
func isUnsafe(r rune) bool { return unicode.IsControl(r) || unicode.Is(unicode.Bidi_Control, r) }

// isUnsafeInText is like isUnsafe, but allows newlines and tabs.
func isUnsafeInText(r rune) bool { return isUnsafe(r) && r != '\n' && r != '\t' }

// Printable replaces unsafe characters with spaces. Use it before printing any untrusted text.
func Printable(s string) string {
	return strings.Map(func(r rune) rune {
		if isUnsafe(r) {
			return ' '
		}
		return r
	}, s)
}

// escapeUnsafe replaces unsafe characters in JSON or YAML with \u escapes.
func escapeUnsafe(raw []byte) []byte {
	if !slices.ContainsFunc(raw, func(c byte) bool { return c < ' ' || c > '~' }) {
		return raw
	}
	var b bytes.Buffer
	for _, r := range string(raw) {
		if isUnsafeInText(r) {
			fmt.Fprintf(&b, `\u%04x`, r)
		} else {
			b.WriteRune(r)
		}
	}
	return b.Bytes()
}
