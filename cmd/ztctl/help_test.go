package main

import (
	"bytes"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/pflag"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
)

// helpText returns the output of a command line that must succeed.
func helpText(t *testing.T, args ...string) string {
	t.Helper()
	var out bytes.Buffer
	a := program{app.New(t.Context())}
	a.Out, a.Err = &out, &out
	if code := a.main(t.Context(), args, nil); code != app.ExitOK {
		t.Fatalf("ztctl %s exited with %d:\n%s", strings.Join(args, " "), code, &out)
	}
	return out.String()
}

// TestOverview checks that "ztctl --help" is short but names every command and flag, and that "ztctl help --all"
// describes every command.
func TestOverview(t *testing.T) {
	overview, all := helpText(t, "--help"), helpText(t, "help", "--all")
	if got := helpText(t, "help"); got != overview {
		t.Errorf("ztctl help printed\n%s\nwant the output of ztctl --help", got)
	}
	lines := slices.Collect(strings.Lines(overview))
	if len(lines) > 36 || slices.ContainsFunc(lines, func(line string) bool { return len(line) > len("\n")+80 }) {
		t.Errorf("ztctl --help does not fit into 36 lines of 80 columns:\n%s", overview)
	}
	root := (program{&app.App{}}).root(nil)
	root.InitDefaultCompletionCmd()
	described := 0
	for _, cmd := range root.Commands() {
		if strings.Contains(overview, cmd.Short) {
			described++
		}
		if cmd.IsAvailableCommand() && !regexp.MustCompile(`(?m)(^ |,) `+cmd.Name()+`(  |,|$)`).MatchString(overview) {
			t.Errorf("ztctl --help does not name %s", cmd.Name())
		}
		if !strings.Contains(all, cmd.Short) {
			t.Errorf("ztctl help --all does not describe %s", cmd.Name())
		}
	}
	if described != 12 {
		t.Errorf("ztctl --help describes %d commands, want 12", described)
	}
	root.InitDefaultHelpFlag()
	root.InitDefaultVersionFlag()
	root.LocalFlags().VisitAll(func(f *pflag.Flag) {
		want := "  --" + f.Name + " "
		if f.Shorthand != "" {
			want = "-" + f.Shorthand + "," + want[1:]
		}
		if !strings.Contains(overview, want) || !strings.Contains(all, want) {
			t.Errorf("ztctl --help or ztctl help --all lacks %q", want)
		}
	})
}

// TestHelpExplainsEveryCode checks "ztctl help CODE" for each code in the manual.
func TestHelpExplainsEveryCode(t *testing.T) {
	page, err := os.ReadFile("../../docs/reference/problems.md")
	if err != nil {
		t.Fatal(err)
	}
	rows := regexp.MustCompile(`(?m)^\| (ZT\d+) \|`).FindAllStringSubmatch(string(page), -1)
	if len(rows) < 200 {
		t.Fatalf("found only %d codes in the manual, want at least 200", len(rows))
	}
	for _, row := range rows {
		want := regexp.MustCompile(`\A` + row[1] + `: (.+\n)+\n(.+\n)+\nManual: https://\S+\n\z`)
		if got := helpText(t, "help", row[1]); !want.MatchString(got) {
			t.Errorf("ztctl help %s printed\n%s\nwant the meaning, a fix and a page of the manual", row[1], got)
		}
	}
}

// TestSuggestions checks that each command that a suggestion names exists, so that following it cannot fail in the same way.
func TestSuggestions(t *testing.T) {
	quoted := regexp.MustCompile(`"ztctl ([^"]+)"`)
	for word, suggestion := range suggestions {
		root := (program{&app.App{}}).root(nil)
		if _, err := cli.Prepare(root, []string{word}, nil); err == nil {
			t.Errorf("%s has a suggestion, but is a command", word)
		}
		for _, m := range quoted.FindAllStringSubmatch(suggestion, -1) {
			cmd, rest, _ := root.Find(strings.Fields(m[1]))
			if err := cmd.ParseFlags(rest); cmd == root || err != nil {
				t.Errorf("the suggestion for %s names %s, which is not a valid command: %v", word, m[0], err)
			}
		}
	}
}
