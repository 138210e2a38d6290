package app

import (
	"slices"
	"strings"
	"unicode/utf8"
)

// Width returns the width of the terminal, or 0 if stdout is not a terminal.
func (a *App) Width() int {
	if a.Screen == nil {
		return 0
	}
	width, _ := a.Screen()
	return width
}

// FitTable formats a table like PrintTable, but shortens the widest columns until the lines fit a width. It returns the
// header and then one line per row, and reports whether it shortened a cell.
func FitTable(header string, rows [][]string, width int) (lines []string, shortened bool) {
	const gap, narrowest, ellipsis = 2, 8, "..."
	rows = append([][]string{strings.Fields(header)}, rows...)
	widths := make([]int, len(rows[0]))
	for _, row := range rows {
		for i, cell := range row {
			widths[i] = max(widths[i], min(utf8.RuneCountInString(cell), width))
		}
	}
	excess := gap*(len(widths)-1) - width
	for _, w := range widths {
		excess += w
	}
	for ; excess > 0 && slices.Max(widths) > narrowest; excess-- {
		widths[slices.Index(widths, slices.Max(widths))]--
	}
	for _, row := range rows {
		var line strings.Builder
		for i, cell := range row {
			text := []rune(Printable(cell))
			if len(text) == 0 {
				text = []rune("-")
			} else if len(text) > widths[i] {
				text, shortened = append(text[:max(widths[i]-len(ellipsis), 0)], []rune(ellipsis)...), true
			}
			line.WriteString(string(text) + strings.Repeat(" ", max(widths[i]-len(text), 0)+gap))
		}
		lines = append(lines, strings.TrimRight(line.String(), " "))
	}
	return lines, shortened
}

// Wrap breaks a text at spaces into lines that fit a width, and starts each line with the prefix. A word that is too
// long stays whole, so that it can be copied. A width of 0 means no limit. The result ends with a newline.
func Wrap(prefix, text string, width int) string {
	var out strings.Builder
	line := ""
	for word := range strings.FieldsSeq(Printable(text)) {
		if line != "" && width > 0 && utf8.RuneCountInString(prefix+line+word) > width {
			out.WriteString(prefix + strings.TrimSpace(line) + "\n")
			line = ""
		}
		line += word + " "
	}
	return out.String() + prefix + strings.TrimSpace(line) + "\n"
}
