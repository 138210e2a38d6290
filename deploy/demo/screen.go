package main

import (
	"fmt"
	"io"
	"strings"
	"time"
	"unicode/utf8"
)

// The screen type prints the demo's output. It uses color only for emphasis, so the text is complete without
// color.
type screen struct {
	w     io.Writer
	color bool
	began time.Time
	steps int
}

const (
	red   = "\x1b[31m"
	green = "\x1b[32m"
	dim   = "\x1b[2m"
	bold  = "\x1b[1m"
)

func (s *screen) paint(color, text string) string {
	if !s.color || text == "" {
		return text
	}
	return color + text + "\x1b[0m"
}

// step prints the title of the next step and the elapsed time.
func (s *screen) step(format string, args ...any) {
	if s.w == io.Discard { // a hidden step gets no number
		return
	}
	s.steps++
	title := fmt.Sprintf("%d. ", s.steps) + fmt.Sprintf(format, args...)
	clock := fmt.Sprintf("%5.1f s", time.Since(s.began).Seconds())
	gap := max(1, 88-utf8.RuneCountInString(title)-len(clock))
	fmt.Fprintf(s.w, "\n%s%s%s\n", s.paint(bold, title), strings.Repeat(" ", gap), s.paint(dim, clock))
}

// say prints an indented explanation.
func (s *screen) say(format string, args ...any) {
	for line := range strings.Lines(fmt.Sprintf(format, args...)) {
		fmt.Fprintln(s.w, strings.TrimRight("   "+line, " \n"))
	}
}

// prompt prints a command before it runs.
func (s *screen) prompt(line string) {
	fmt.Fprintf(s.w, "   %s\n", s.paint(bold, "$ "+line))
}

// output prints the output of a command.
func (s *screen) output(text string) {
	for line := range strings.Lines(text) {
		line = strings.TrimRight(line, "\n")
		switch trimmed := strings.TrimSpace(line); {
		case strings.HasPrefix(trimmed, "+"):
			line = s.paint(green, line)
		case strings.HasPrefix(trimmed, "-"):
			line = s.paint(red, line)
		}
		fmt.Fprintln(s.w, strings.TrimRight("     "+line, " "))
	}
}

// The line type is one row of a table. The row's last column shows "ok" or "FAIL", depending on the ok field.
type line struct {
	cells []string
	ok    bool
	id    string // the request ID, if any
}

// table prints rows in aligned columns, and ends each row with "ok" or "FAIL".
func (s *screen) table(header string, lines []line) {
	names := strings.Split(header, ",")
	widths := make([]int, len(names))
	fit := func(cells []string) {
		for i, c := range cells {
			widths[i] = max(widths[i], utf8.RuneCountInString(c))
		}
	}
	fit(names)
	for _, l := range lines {
		fit(l.cells)
	}
	join := func(cells []string) string {
		var b strings.Builder
		for i, c := range cells {
			b.WriteString(c + strings.Repeat(" ", widths[i]-utf8.RuneCountInString(c)+2))
		}
		return b.String()
	}
	fmt.Fprintf(s.w, "   %s\n", s.paint(dim, strings.TrimRight(join(names), " ")))
	for _, l := range lines {
		mark := s.paint(green, "ok")
		if !l.ok {
			mark = s.paint(red, "FAIL")
		}
		fmt.Fprintf(s.w, "   %s%s\n", join(l.cells), mark)
	}
}
