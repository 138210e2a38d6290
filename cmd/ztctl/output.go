package main

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"text/tabwriter"
	"time"
	"unicode"

	"golang.org/x/term"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// Conventions for all ztctl output:
//
//   - Stdout contains only the requested output, so that it can be piped. Progress, hints and
//     errors go to stderr.
//   - An error has the form "ztctl: <what is wrong>", in lower case and without a final period.
//     If the user can fix it, a second line follows: "hint: <what to do>". All problems in a
//     spec are printed, one per line: "file:line:column: code path: message (hint)".
//   - A completed action is reported on one line in the past tense: "token written to t.txt".
//   - Every command can run unattended. A command prompts the user only on a terminal, and --yes
//     skips every request for confirmation.
//   - Tables are sorted, have upper-case headers, and show "-" for an empty cell. Tables show
//     ages ("4m"), whereas JSON and YAML output contains exact times.
//   - Color never carries information that the text lacks. It is used only on terminals, and
//     NO_COLOR disables it.
//   - A secret is printed only by the command that creates it.

// isTerminal reports whether f is a terminal.
func isTerminal(f *os.File) bool {
	info, err := f.Stat()
	return err == nil && info.Mode()&os.ModeCharDevice != 0 && os.Getenv("TERM") != "dumb"
}

// screenOf returns a function that reports the current width and height of the terminal f. It returns nil if f is
// not a terminal.
func screenOf(f *os.File) func() (int, int) {
	if !isTerminal(f) || !term.IsTerminal(int(f.Fd())) {
		return nil
	}
	return func() (int, int) {
		width, height, _ := term.GetSize(int(f.Fd())) // 0 if the size is unknown
		return cmp.Or(width, 80), cmp.Or(height, 24)
	}
}

// printError prints an error and its hints.
func (a *app) printError(err error) {
	var e *codedError
	if errors.As(err, &e) && e.err == nil {
		return
	}
	for _, line := range strings.Split(err.Error(), "\n") {
		if line != "" {
			fmt.Fprintf(a.err, "ztctl: %s\n", printable(line))
		}
	}
	for _, hint := range cli.Hints(err) {
		fmt.Fprintf(a.err, "hint: %s\n", printable(hint))
	}
}

// note prints a line to stderr.
func (a *app) note(format string, args ...any) { fmt.Fprintf(a.err, format+"\n", args...) }

// printProblems prints spec problems to stderr, one per line.
func (a *app) printProblems(problems spec.Problems) {
	for _, p := range problems {
		fmt.Fprintln(a.err, printable(p.Error()))
	}
}

// printWarnings prints spec warnings to stderr, one per line.
func (a *app) printWarnings(warnings spec.Problems) {
	for _, w := range warnings {
		fmt.Fprintf(a.err, "warning: %s\n", printable(w.Error()))
	}
}

// The print method prints v as JSON or YAML if --output selects one of these formats. Otherwise it calls the
// table callback. The value must be a proto message or have JSON struct tags.
func (a *app) print(v any, table func() error) error {
	if a.settings.Output == "table" {
		return table()
	}
	raw, err := toJSON(v)
	if err != nil {
		return err
	}
	return a.printJSON(raw)
}

// printJSON prints a JSON value, converting it to YAML if --output selects YAML.
func (a *app) printJSON(raw []byte) error {
	raw = escapeUnsafe(raw)
	var err error
	if a.settings.Output == "yaml" {
		raw, err = jsonToYAML(raw)
	} else {
		var b bytes.Buffer
		err = json.Indent(&b, bytes.TrimSpace(raw), "", "  ")
		raw = append(b.Bytes(), '\n')
	}
	if err != nil {
		return err
	}
	_, err = a.out.Write(raw)
	return err
}

func toJSON(v any) ([]byte, error) {
	_, custom := v.(json.Marshaler)
	if m, ok := v.(proto.Message); ok && !custom {
		return protojson.MarshalOptions{EmitDefaultValues: true}.Marshal(m)
	}
	return json.Marshal(v)
}

// printTable prints an aligned table. header contains the column names, separated by spaces.
func (a *app) printTable(header string, rows [][]string) error {
	w := tabwriter.NewWriter(a.out, 0, 0, 3, ' ', 0)
	line := func(cells []string) {
		for i, c := range cells {
			if i > 0 {
				io.WriteString(w, "\t")
			}
			io.WriteString(w, cmp.Or(printable(c), "-"))
		}
		io.WriteString(w, "\n")
	}
	line(strings.Fields(header))
	for _, r := range rows {
		line(r)
	}
	return w.Flush()
}

// isUnsafe reports whether r could control the terminal or change the direction of the text
// after it.
func isUnsafe(r rune) bool { return unicode.IsControl(r) || unicode.Is(unicode.Bidi_Control, r) }

// isUnsafeInText is like isUnsafe, but allows newlines and tabs.
func isUnsafeInText(r rune) bool { return isUnsafe(r) && r != '\n' && r != '\t' }

// printable replaces unsafe characters with spaces. Use it before printing any untrusted text.
func printable(s string) string {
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

const (
	red   = "\x1b[31m"
	green = "\x1b[32m"
	bold  = "\x1b[1m"
)

// paint returns s in the given color, or unchanged if color is disabled.
func (a *app) paint(color, s string) string {
	if !a.color {
		return s
	}
	return color + s + "\x1b[0m"
}

// age returns the time since t in a short, human-readable form.
func (a *app) age(t *timestamppb.Timestamp) string {
	if t == nil {
		return ""
	}
	return shortDuration(a.now().Sub(t.AsTime()))
}

// timeLeft returns the time until t in a short, human-readable form.
func (a *app) timeLeft(t *timestamppb.Timestamp) string {
	if t == nil {
		return ""
	}
	return shortDuration(t.AsTime().Sub(a.now()))
}

// shortDuration formats a duration using a single unit, such as "4m" or "3d".
func shortDuration(d time.Duration) string {
	switch d = max(d, 0); {
	case d < time.Minute:
		return fmt.Sprintf("%ds", d/time.Second)
	case d < time.Hour:
		return fmt.Sprintf("%dm", d/time.Minute)
	case d < 48*time.Hour:
		return fmt.Sprintf("%dh", d/time.Hour)
	}
	return fmt.Sprintf("%dd", d/(24*time.Hour))
}

func yesNo(b bool) string {
	if b {
		return "yes"
	}
	return "no"
}
