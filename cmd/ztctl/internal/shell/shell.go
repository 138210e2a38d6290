// Package shell builds commands that a user can paste into a POSIX shell.
package shell

import (
	"regexp"
	"slices"
	"strings"
)

// plainWord matches the words that need no quotes. A leading equals sign is special in zsh.
var plainWord = regexp.MustCompile(`^[\w./:,@%+-][\w./:=,@%+-]*$`)

// Quote quotes a word for a shell, if it needs quotes.
func Quote(word string) string {
	if plainWord.MatchString(word) {
		return word
	}
	return "'" + strings.ReplaceAll(word, "'", `'\''`) + "'"
}

// Join quotes each word, and separates the words with spaces.
func Join(words ...string) string {
	quoted := make([]string, len(words))
	for i, w := range words {
		quoted[i] = Quote(w)
	}
	return strings.Join(quoted, " ")
}

// WithInput returns the command with a here-document that passes the text to its stdin. The shell expands nothing
// in the text, and no line of the text can end the here-document.
func WithInput(command, text string) string {
	lines, end := strings.Split(strings.TrimSuffix(text, "\n"), "\n"), "EOF"
	for slices.Contains(lines, end) {
		end += "_"
	}
	return command + " <<'" + end + "'\n" + strings.Join(lines, "\n") + "\n" + end
}
