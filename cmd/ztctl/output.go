package main

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"
	"strconv"
	"strings"
	"text/tabwriter"
	"time"
	"unicode"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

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

// numberOrEmpty formats n. It returns "" for 0, which means unknown.
func numberOrEmpty(n uint64) string {
	if n == 0 {
		return ""
	}
	return strconv.FormatUint(n, 10)
}

func verdict(allowed bool) string {
	if allowed {
		return "allow"
	}
	return "deny"
}

func someOf(items []string) string {
	return phrase.List(items, maxNamed)
}

// maxNamed is the maximum number of list items in a human-readable plan. JSON output includes all items.
const maxNamed = 12

// maxInstances is the maximum number of instance IDs listed on one line. JSON output includes all instances.
const maxInstances = 10

// printStatusWarnings prints each warning with its hint.
func (a *app) printStatusWarnings(warnings []*ztv1.Warning) {
	for _, w := range warnings {
		fmt.Fprintf(a.out, "\n%s\n", a.paint(red, printable("warning: "+w.Message)))
		if w.Hint != "" {
			fmt.Fprintln(a.out, printable("  "+w.Hint))
		}
	}
}

// mustNotExist returns an error if path exists. Call it before asking a server to issue a credential that
// will be written to path, so that the server does not issue a credential that cannot be saved.
func mustNotExist(path string) error {
	if _, err := os.Lstat(path); err == nil {
		return cli.WithHint(fmt.Errorf("%s already exists", path), "choose another file name, or remove the existing file first")
	} else if !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}
