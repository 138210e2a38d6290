package app

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"strconv"
	"strings"
	"text/tabwriter"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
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

// Note prints a line to stderr.
func (a *App) Note(format string, args ...any) { fmt.Fprintf(a.Err, format+"\n", args...) }

// PrintProblems prints spec problems to stderr, one per line.
func (a *App) PrintProblems(problems spec.Problems) {
	for _, p := range problems {
		fmt.Fprintln(a.Err, Printable(p.Error()))
	}
}

// PrintWarnings prints spec warnings to stderr, one per line.
func (a *App) PrintWarnings(warnings spec.Problems) {
	for _, w := range warnings {
		fmt.Fprintf(a.Err, "warning: %s\n", Printable(w.Error()))
	}
}

// Print prints v as JSON or YAML if --output selects one of these formats. Otherwise it calls the
// table callback. The value must be a proto message or have JSON struct tags.
func (a *App) Print(v any, table func() error) error {
	if a.Settings.Output == "table" {
		return table()
	}
	raw, err := ToJSON(v)
	if err != nil {
		return err
	}
	return a.PrintJSON(raw)
}

// PrintJSON prints a JSON value, converting it to YAML if --output selects YAML.
func (a *App) PrintJSON(raw []byte) error {
	raw = escapeUnsafe(raw)
	var err error
	if a.Settings.Output == "yaml" {
		raw, err = jsonToYAML(raw)
	} else {
		var b bytes.Buffer
		err = json.Indent(&b, bytes.TrimSpace(raw), "", "  ")
		raw = append(b.Bytes(), '\n')
	}
	if err != nil {
		return err
	}
	_, err = a.Out.Write(raw)
	return err
}

// ToJSON encodes a proto message, including its default values, or a value with JSON struct tags.
func ToJSON(v any) ([]byte, error) {
	_, custom := v.(json.Marshaler)
	if m, ok := v.(proto.Message); ok && !custom {
		return protojson.MarshalOptions{EmitDefaultValues: true}.Marshal(m)
	}
	return json.Marshal(v)
}

// PrintTable prints an aligned table. header contains the column names, separated by spaces.
func (a *App) PrintTable(header string, rows [][]string) error {
	w := tabwriter.NewWriter(a.Out, 0, 0, 3, ' ', 0)
	line := func(cells []string) {
		for i, c := range cells {
			if i > 0 {
				io.WriteString(w, "\t")
			}
			io.WriteString(w, cmp.Or(Printable(c), "-"))
		}
		io.WriteString(w, "\n")
	}
	line(strings.Fields(header))
	for _, r := range rows {
		line(r)
	}
	return w.Flush()
}

// Age returns the time since t in a short, human-readable form.
func (a *App) Age(t *timestamppb.Timestamp) string {
	if t == nil {
		return ""
	}
	return ShortDuration(a.Now().Sub(t.AsTime()))
}

// TimeLeft returns the time until t in a short, human-readable form.
func (a *App) TimeLeft(t *timestamppb.Timestamp) string {
	if t == nil {
		return ""
	}
	return ShortDuration(t.AsTime().Sub(a.Now()))
}

// ShortDuration formats a duration using a single unit, such as "4m" or "3d".
func ShortDuration(d time.Duration) string {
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

// YesNo formats b for a table.
func YesNo(b bool) string {
	if b {
		return "yes"
	}
	return "no"
}

// NumberOrEmpty formats n. It returns "" for 0, which means unknown.
func NumberOrEmpty(n uint64) string {
	if n == 0 {
		return ""
	}
	return strconv.FormatUint(n, 10)
}

// Verdict returns "allow" or "deny".
func Verdict(allowed bool) string {
	if allowed {
		return "allow"
	}
	return "deny"
}

// ListSome lists at most MaxNamed of the items.
func ListSome(items []string) string {
	return phrase.List(items, MaxNamed)
}

// MaxNamed is the maximum number of list items in a human-readable plan. JSON output includes all items.
const MaxNamed = 12

// MaxInstances is the maximum number of instance IDs listed on one line. JSON output includes all instances.
const MaxInstances = 10

// PrintStatusWarnings prints each warning with its hint.
func (a *App) PrintStatusWarnings(warnings []*ztv1.Warning) {
	for _, w := range warnings {
		fmt.Fprintf(a.Out, "\n%s\n", a.Paint(Red, Printable("warning: "+w.Message)))
		if w.Hint != "" {
			fmt.Fprintln(a.Out, Printable("  "+w.Hint))
		}
	}
}

// MustNotExist returns an error if path exists. Call it before asking a server to issue a credential that
// will be written to path, so that the server does not issue a credential that cannot be saved.
func MustNotExist(path string) error {
	if _, err := os.Lstat(path); err == nil {
		return cli.WithHint(fmt.Errorf("%s already exists", path), "choose another file name, or remove the existing file first")
	} else if !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}
