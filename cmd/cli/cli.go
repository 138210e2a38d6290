// Package cli gives ztd, ztctl and ztagent consistent command-line behavior:
//   - Flags may precede the command.
//   - Errors suggest what the user probably meant.
//   - Ctrl-C interrupts a program that is waiting for input.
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

	"github.com/ztmesh/ztmesh/cmd/internal/settings"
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

// Prepare finishes setting up a command tree after all commands have been added. It returns args with the
// command names moved to the front, or an error if the command is unknown. Users may type a command that
// exists only in a similar program, so the suggestions parameter maps such command names to advice that the
// error includes.
func Prepare(root *cobra.Command, args []string, suggestions map[string]string) ([]string, error) {
	root.InitDefaultHelpCmd()
	root.InitDefaultCompletionCmd(args...)
	prepare(root)
	if len(args) == 0 || strings.HasPrefix(args[0], "__") { // a shell completion request
		return args, nil
	}
	args = commandFirst(root, nil, args)
	if word := args[0]; !strings.HasPrefix(word, "-") && root.HasSubCommands() && subcommand(root, word) == nil {
		return nil, unknownCommand(root, word, suggestions)
	}
	return args, nil
}

// The prepare function sets up a command and all its subcommands to add hints to argument and flag errors,
// and to reject numeric flag values that have a leading zero.
func prepare(cmd *cobra.Command) {
	cmd.SetFlagErrorFunc(flagError)
	settings.Decimal(cmd.Flags())
	if check := cmd.Args; check != nil {
		cmd.Args = func(cmd *cobra.Command, args []string) error { return argsError(cmd, args, check(cmd, args)) }
	}
	for _, c := range cmd.Commands() {
		prepare(c)
	}
}

// commandFirst moves subcommand names to the front of a command line, so that users can put flags ahead of a
// command. It searches the "words" slice for a subcommand of cmd and then calls itself on that subcommand.
// The "before" slice collects the arguments that preceded the subcommand names.
//
// A word that looks like a subcommand may really be a flag's value. To detect this case, commandFirst checks
// that "before" contains only flags of the final subcommand and their values. If not, it returns nil, and the
// calling level tries the next word.
func commandFirst(cmd *cobra.Command, before, words []string) []string {
	for i, word := range words {
		if word == "--" {
			break
		}
		if c := subcommand(cmd, word); c != nil {
			if out := commandFirst(c, append(before[:len(before):len(before)], words[:i]...), words[i+1:]); out != nil {
				return append([]string{word}, out...)
			}
		}
	}
	if !onlyFlags(cmd, before) {
		return nil
	}
	return append(before[:len(before):len(before)], words...)
}

// subcommand returns the subcommand with that name or alias, or nil.
func subcommand(cmd *cobra.Command, name string) *cobra.Command {
	for _, c := range cmd.Commands() {
		if c.Name() == name || c.HasAlias(name) {
			return c
		}
	}
	return nil
}

// onlyFlags reports whether words contains only flags of cmd and their values.
func onlyFlags(cmd *cobra.Command, words []string) bool {
	cmd.InitDefaultHelpFlag()
	cmd.InheritedFlags() // as a side effect, cobra merges the inherited flags into cmd.Flags
	for i := 0; i < len(words); i++ {
		known, wantsValue := readFlag(cmd.Flags(), words[i])
		if !known {
			return false
		}
		if wantsValue {
			i++
		}
		if i >= len(words) {
			return false
		}
	}
	return true
}

// readFlag reports whether a command-line argument is a known flag or a group of shorthand flags. It also
// reports whether the next argument is the flag's value.
func readFlag(flags *pflag.FlagSet, word string) (known, wantsValue bool) {
	if name, long := strings.CutPrefix(word, "--"); long {
		name, _, hasValue := strings.Cut(name, "=")
		f := flags.Lookup(name)
		return f != nil, f != nil && !hasValue && f.NoOptDefVal == ""
	}
	letters, short := strings.CutPrefix(word, "-")
	if !short || letters == "" {
		return false, false
	}
	for i := range letters {
		f := flags.ShorthandLookup(letters[i : i+1])
		if f == nil {
			return false, false
		}
		if f.NoOptDefVal == "" {
			return true, i+1 == len(letters)
		}
	}
	return true, false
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
	if near := typo.Nearest(word, names); near != "" {
		return WithHint(err, "did you mean %s?", near)
	}
	return WithHint(err, "run \"%s --help\" for usage", cmd.CommandPath())
}

// KnownCommand is the argument validator for a command that has subcommands. It reports any argument as an
// unknown subcommand.
func KnownCommand(cmd *cobra.Command, args []string) error {
	if len(args) == 0 {
		return nil
	}
	return unknownCommand(cmd, args[0], nil)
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
	if near := typo.Nearest(unknown.GetSpecifiedName(), names); near != "" {
		return WithHint(err, "did you mean --%s? Run \"%s --help\" for usage", near, cmd.CommandPath())
	}
	return WithHint(err, "run \"%s --help\" for usage", cmd.CommandPath())
}
