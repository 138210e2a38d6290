package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/ztmesh/ztmesh/internal/util/typo"
)

// hintedError is an error with advice for the user.
type hintedError struct {
	err  error
	hint string
}

func (h *hintedError) Error() string { return h.err.Error() }

func (h *hintedError) Unwrap() error { return h.err }

// WithHint returns an error that wraps err and carries advice for the user.
func WithHint(err error, format string, args ...any) error {
	return &hintedError{err, fmt.Sprintf(format, args...)}
}

// Hints returns the hints of err and of every error that it wraps, without duplicates.
func Hints(err error) []string {
	var out []string
	if h, ok := err.(*hintedError); ok { //nolint:errorlint // the recursion visits each wrapped error
		out = append(out, h.hint)
	}
	var inner []error
	switch w := err.(type) { //nolint:errorlint // as above
	case interface{ Unwrap() error }:
		inner = append(inner, w.Unwrap())
	case interface{ Unwrap() []error }:
		inner = w.Unwrap()
	}
	for _, err := range inner {
		for _, hint := range Hints(err) {
			if !slices.Contains(out, hint) {
				out = append(out, hint)
			}
		}
	}
	return out
}

// Fail prints each line of err with the program name as a prefix, followed by one line per hint.
func Fail(w io.Writer, program string, err error) {
	for line := range strings.FieldsFuncSeq(err.Error(), func(r rune) bool { return r == '\n' }) {
		fmt.Fprintf(w, "%s: %s\n", program, strings.ReplaceAll(line, context.Canceled.Error(), "interrupted"))
	}
	for _, hint := range Hints(err) {
		fmt.Fprintf(w, "hint: %s\n", hint)
	}
}

// unknownCommand returns the error for an unknown command, with a suggestion.
func unknownCommand(cmd *cobra.Command, word string, suggestions map[string]string) error {
	err := fmt.Errorf("unknown command %q for %q", word, cmd.CommandPath())
	if suggestion := suggestions[word]; suggestion != "" {
		return WithHint(err, "%s", suggestion)
	}
	var names []string
	for _, c := range cmd.Commands() {
		if c.IsAvailableCommand() {
			names = append(names, c.Name())
		}
	}
	if near := misspelled(word, names); near != "" {
		return WithHint(err, "did you mean %s?", near)
	}
	return WithHint(err, "run \"%s --help\" for usage", cmd.CommandPath())
}

// misspelled returns the command or flag that a word misspells or abbreviates, or "". It is stricter than typo.Nearest,
// because two edits turn "restart" into "restore", and one replaced letter turns "set" into "get".
func misspelled(word string, names []string) string {
	letters := func(s string) []byte { return slices.Sorted(slices.Values([]byte(s))) }
	near := typo.Nearest(word, names)
	replacesLetter := len(word) == len(near) && !slices.Equal(letters(word), letters(near))
	if near != "" && (len(word) > 8 || typo.IsSlip(word, near) && (len(word) > 3 || !replacesLetter)) {
		return near
	}
	if longer := slices.DeleteFunc(names, func(name string) bool { return !strings.HasPrefix(name, word) }); len(longer) == 1 {
		return longer[0]
	}
	return ""
}

// argsError adds a hint with the command's usage to an argument error from cobra.
func argsError(cmd *cobra.Command, args []string, err error) error {
	if err == nil || len(Hints(err)) > 0 {
		return err
	}
	if none := cobra.NoArgs(cmd, args); none != nil && none.Error() == err.Error() { // the command accepts no arguments
		err = fmt.Errorf("%s takes no argument, but got %q", cmd.CommandPath(), args[0])
		if f := cmd.Flags().Lookup("file"); f != nil && !f.Changed && args[0] != "help" {
			return WithHint(err, "specify files with -f: %s -f %s", cmd.CommandPath(), args[0])
		}
	}
	return WithHint(err, "the usage is \"%s\"; run \"%s --help\" for details", strings.TrimSuffix(cmd.UseLine(), " [flags]"), cmd.CommandPath())
}

// flagError adds a hint to a flag error from pflag. For an unknown flag, the hint suggests the most similar
// flag.
func flagError(cmd *cobra.Command, err error) error {
	var unknown *pflag.NotExistError
	if !errors.As(err, &unknown) {
		return WithHint(err, "run \"%s --help\" for usage", cmd.CommandPath())
	}
	var names []string
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		if !f.Hidden {
			names = append(names, f.Name)
		}
	})
	if near := misspelled(unknown.GetSpecifiedName(), names); near != "" {
		return WithHint(err, "did you mean --%s? Run \"%s --help\" for usage", near, cmd.CommandPath())
	}
	return WithHint(err, "run \"%s --help\" for usage", cmd.CommandPath())
}
