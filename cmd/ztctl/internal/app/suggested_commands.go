package app

import (
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/shell"
)

// Hints contain complete commands that the user can paste into a shell. These functions build those commands from
// the current command line.

// retryCommand returns the current command line with an idempotency key added.
func (a *App) retryCommand(key string) string {
	words := []string{"ztctl"}
	for _, arg := range a.Args {
		words = append(words, shell.Quote(arg))
	}
	hasKey := slices.ContainsFunc(a.Args, func(s string) bool {
		return s == "--idempotency-key" || strings.HasPrefix(s, "--idempotency-key=")
	})
	if key != "" && !hasKey {
		words = append(words, "--idempotency-key", shell.Quote(key))
	}
	return strings.Join(words, " ")
}

// ReplaceArg replaces an argument in the saved command line, from which ztctl builds the retry command that
// it suggests in hints. Commands use ReplaceArg to replace the short name of a server or instance with its
// full ID. The suggested retry then has the same target, even if the short name later refers to a different
// server or instance.
func (a *App) ReplaceArg(old, arg string) {
	for i, word := range a.Args {
		if word == old {
			a.Args[i] = arg
		}
	}
}

// ForSameCluster builds a command line from the given words. It appends the --context and --config flags of
// the current command line, so that the new command targets the same cluster.
func (a *App) ForSameCluster(words ...string) string {
	for i, arg := range a.Args {
		name, _, hasValue := strings.Cut(arg, "=")
		if !slices.Contains([]string{"--context", "--config"}, name) {
			continue
		}
		words = append(words, shell.Quote(arg))
		if !hasValue && i+1 < len(a.Args) {
			words = append(words, shell.Quote(a.Args[i+1]))
		}
	}
	return strings.Join(words, " ")
}

// ShowHelp is the RunE function of a command that only groups subcommands.
func ShowHelp(cmd *cobra.Command, _ []string) error { return cmd.Help() }
