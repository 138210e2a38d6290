package catalog

import (
	"context"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
)

// completionTimeout limits how long the shell waits for a server, unless the user has set a request timeout.
const completionTimeout = 1500 * time.Millisecond

// plainName matches the names that need no quotes in any shell. Other names are not offered, because a stranger may have
// chosen them, as with the subject of a login.
var plainName = regexp.MustCompile(`^[\w./:@+=-]+$`)

// CompleteArguments sets up the shell completion of a command's arguments.
func CompleteArguments(a *app.App, cmd *cobra.Command, kinds []Kind) {
	cmd.ValidArgsFunction = func(cmd *cobra.Command, args []string, typed string) ([]string, cobra.ShellCompDirective) {
		return argument(kinds, args).complete(a, cmd, "", typed)
	}
}

// CompleteFlag sets up the shell completion of a flag. It panics if the flag already has a completion.
func CompleteFlag(a *app.App, cmd *cobra.Command, f *pflag.Flag, k Kind) {
	err := cmd.RegisterFlagCompletionFunc(f.Name, func(cmd *cobra.Command, _ []string, typed string) ([]string, cobra.ShellCompDirective) {
		start := 0
		if f.Value.Type() == "stringSlice" {
			start = strings.LastIndexByte(typed, ',') + 1
		}
		return k.complete(a, cmd, typed[:start], typed[start:])
	})
	if err != nil {
		panic(err)
	}
}

// complete returns the names that start with the typed text, and puts the prefix before each.
func (k Kind) complete(a *app.App, cmd *cobra.Command, prefix, typed string) (offers []string, _ cobra.ShellCompDirective) {
	if k.files {
		return nil, cobra.ShellCompDirectiveDefault
	}
	if k.list == nil || a.LoadSettings() != nil { // no command runs, so the settings do not reflect the flags yet
		return nil, cobra.ShellCompDirectiveNoFileComp
	}
	limit := a.Settings.RequestTimeout
	if limit == client.DefaultTimeout {
		limit = completionTimeout
	}
	ctx, cancel := context.WithTimeout(cmd.Context(), limit)
	defer cancel()
	s := newSource(ctx, a, cmd)
	defer s.close()
	s.stale = true // names are needed most during an outage
	if method, rest, ok := strings.Cut(typed, " "); ok && slices.Contains(methods, method) {
		k, prefix, typed = Request, prefix+method+" ", rest // the shell passes a quoted request as one word
	}
	namespace, _, hasNamespace := strings.Cut(typed, "/")
	if !hasNamespace || !k.qualified {
		namespace = ""
	}
	entries, _ := k.list(s, namespace)
	for _, entry := range entries {
		name, description, _ := strings.Cut(entry, "\t")
		if short, ok := strings.CutPrefix(name, a.Settings.Namespace+"/"); ok && k.qualified && strings.HasPrefix(short, typed) {
			name = short
		} else if k.qualified && typed == "" && a.Settings.Namespace != "" {
			continue
		}
		if strings.HasPrefix(name, typed) && plainName.MatchString(name) {
			offers = append(offers, strings.TrimSpace(prefix+name+"\t"+app.Printable(description)))
		}
	}
	slices.Sort(offers)
	return slices.Compact(offers), cobra.ShellCompDirectiveNoFileComp
}
