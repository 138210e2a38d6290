// Package cli gives ztd, ztctl and ztagent consistent command-line behavior:
//   - Flags may precede the command.
//   - Durations can have weeks and days.
//   - Errors suggest what the user probably meant.
//   - Ctrl-C interrupts a program that is waiting for input.
package cli

import (
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/ztmesh/ztmesh/cmd/internal/settings"
)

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
// to parse integers and durations in the same way, and to complete the flags that have fixed choices.
func prepare(cmd *cobra.Command) {
	cmd.SetFlagErrorFunc(flagError)
	settings.Standardize(cmd.Flags())
	settings.Standardize(cmd.PersistentFlags())
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		if values := f.Annotations[settings.ChoicesAnnotation]; values != nil {
			// The call fails only if the flag already has a completion.
			_ = cmd.RegisterFlagCompletionFunc(f.Name, cobra.FixedCompletions(values, cobra.ShellCompDirectiveNoFileComp))
		}
	})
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

// KnownCommand is the argument validator for a command that has subcommands. It reports any argument as an
// unknown subcommand.
func KnownCommand(cmd *cobra.Command, args []string) error {
	if len(args) == 0 {
		return nil
	}
	return unknownCommand(cmd, args[0], nil)
}
