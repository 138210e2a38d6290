package accesscmd

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"strings"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/net/reach"
)

func (a runner) newContext() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "context",
		Short: "Manage your cluster credentials",
		Long: `A context contains your credential for one cluster and the addresses of that
cluster's servers. All of your contexts are stored in one file that only you can
read (mode 0600). The default path is ~/.config/ztmesh/contexts.yaml. Use
--config or ZTCTL_CONFIG to choose another file.`,
		Example: `  ztctl context import /var/lib/ztd.admin.yaml
  ztctl context list
  ztctl context use prod`,
		Args: cli.KnownCommand,
		RunE: app.ShowHelp,
	}
	list := &cobra.Command{
		Use: "list", Short: "List your contexts (private keys are not shown)", Args: cobra.NoArgs,
		Example: "  ztctl context list -o json",
		RunE:    func(*cobra.Command, []string) error { return a.listContexts() },
	}
	use := &cobra.Command{
		Use: "use NAME", Short: "Set the current context", Args: cobra.ExactArgs(1),
		Example: "  ztctl context use prod",
		RunE: func(_ *cobra.Command, args []string) error {
			return a.editContexts(func(all *identity.Contexts) error {
				if _, ok := all.Find(args[0]); !ok {
					return cli.WithHint(fmt.Errorf("context %q does not exist", args[0]), "run \"ztctl context list\" to list your contexts")
				}
				all.Current = args[0]
				a.Note("the current context is %q", args[0])
				return nil
			})
		},
	}
	var name string
	var yes bool
	imports := &cobra.Command{
		Use: "import FILE", Short: "Import contexts from a file and switch to the first one", Args: cobra.ExactArgs(1),
		Long: `import copies every context from FILE into your contexts file, replacing any
contexts with the same names. The first context in FILE becomes the current
context. FILE is a file written by "ztd init" or "ztctl admin add".

In a terminal, import asks for confirmation before it replaces a valid
credential that has another private key, unless you pass --yes.`,
		Example: "  ztctl context import ztd.admin.yaml\n  ztctl context import ztd.admin.yaml --name prod",
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.importContexts(cmd.Context(), args[0], name, yes)
		},
	}
	imports.Flags().StringVar(&name, "name", "", "import the context under this `NAME`; FILE must contain only one context")
	remove := &cobra.Command{
		Use: "remove NAME", Short: "Remove a context and its credential", Args: cobra.ExactArgs(1),
		Long: `remove deletes a context, including its private key. In a terminal, it asks for
confirmation unless you pass --yes, or the credential has expired or comes from
a login.`,
		Example: "  ztctl context remove old",
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := a.confirmLostKeys(cmd.Context(), yes, identity.Context{Name: args[0]}); err != nil {
				return err
			}
			return a.editContexts(func(all *identity.Contexts) error {
				if !all.Remove(args[0]) {
					return cli.WithHint(fmt.Errorf("context %q does not exist", args[0]), "run \"ztctl context list\" to list your contexts")
				}
				a.Note("context %q was removed", args[0])
				return nil
			})
		},
	}
	setServers := &cobra.Command{
		Use: "set-servers HOST:PORT...", Short: "Replace the server addresses of a context", Args: cobra.MinimumNArgs(1),
		Long: `set-servers replaces the admin port addresses of the current context, or of the
context that --context names. Use it after the servers' addresses have changed.
The credential is kept. One address is enough, because ztctl discovers the other
servers.`,
		Example: "  ztctl context set-servers 10.1.0.1:7400 10.1.0.2:7400 10.1.0.3:7400",
		RunE: func(_ *cobra.Command, args []string) error {
			return a.setServers(strings.Split(strings.Join(args, ","), ","))
		},
	}
	app.YesFlag(imports, &yes)
	app.YesFlag(remove, &yes)
	cmd.AddCommand(list, use, imports, a.newContextExport(), remove, setServers)
	return cmd
}

// setServers replaces the server addresses of the selected context.
func (a runner) setServers(servers []string) error {
	for _, server := range servers {
		if err := reach.Admin.Check(server); err != nil {
			return fmt.Errorf("server %w", err)
		}
	}
	x, err := a.CurrentContext()
	if err != nil {
		return err
	}
	return a.editContexts(func(all *identity.Contexts) error {
		for i := range all.Contexts {
			if all.Contexts[i].Name == x.Name {
				all.Contexts[i].Servers = servers
			}
		}
		a.Note("context %q now uses %s", x.Name, strings.Join(servers, ", "))
		return nil
	})
}

// contextOutput is the JSON and YAML representation of a context. It omits the credential.
type contextOutput struct {
	Name        string   `json:"name"`
	Current     bool     `json:"current"`
	TrustDomain string   `json:"trustDomain"`
	Servers     []string `json:"servers"`
}

func (a runner) listContexts() error {
	_, all, err := a.readContexts()
	if err != nil {
		return err
	}
	if len(all.Contexts) == 0 {
		if _, err := a.CurrentContext(); err != nil {
			a.Note("%s", err)
		}
	}
	output := []contextOutput{}
	var rows [][]string
	for _, x := range all.Contexts {
		current := x.Name == all.Current
		x.Servers = client.KnownServers(x, client.DefaultCacheDir())
		output = append(output, contextOutput{x.Name, current, x.TrustDomain, x.Servers})
		rows = append(rows, []string{x.Name, app.YesNo(current), x.TrustDomain, strings.Join(x.Servers, ",")})
	}
	return a.Print(output, func() error { return a.PrintTable("NAME CURRENT TRUST-DOMAIN SERVERS", rows) })
}

// importContexts copies the contexts from the given file into the user's contexts file. If a name is given,
// the file must contain exactly one context, which is imported under that name.
func (a runner) importContexts(ctx context.Context, file, name string, yes bool) error {
	from, err := identity.LoadContexts(file)
	if err != nil {
		return app.HintContextsError(file, err)
	}
	if len(from.Contexts) == 0 {
		return fmt.Errorf("%s contains no contexts", file)
	}
	if name != "" {
		if len(from.Contexts) > 1 {
			return fmt.Errorf("--name requires a file with exactly one context, but %s contains %d", file, len(from.Contexts))
		}
		from.Contexts[0].Name = name
	}
	if err := a.confirmLostKeys(ctx, yes, from.Contexts...); err != nil {
		return err
	}
	return a.editContexts(func(all *identity.Contexts) error {
		for _, x := range from.Contexts {
			if err := a.checkCredential(x); err != nil {
				return fmt.Errorf("context %q: %w", x.Name, err)
			}
			all.Put(x)
			a.Note("context %q was imported", x.Name)
		}
		all.Current = from.Contexts[0].Name
		a.Note("the current context is %q", all.Current)
		return nil
	})
}

// confirmLostKeys asks for confirmation if replacing the saved contexts of the same names would erase the private key
// of a valid credential. It does not ask about a login, which the user can repeat.
func (a runner) confirmLostKeys(ctx context.Context, yes bool, replacements ...identity.Context) error {
	return app.ConfirmErasure(ctx, yes, func() (text string, err error) {
		_, all, err := a.readContexts()
		if err != nil {
			return "", err
		}
		for _, x := range replacements {
			if old, ok := all.Find(x.Name); ok && old.Name == x.Name && old.Key != x.Key && !client.IsLogin(old) && a.checkCredential(old) == nil {
				text += fmt.Sprintf("this command erases the private key of context %q for %s; without a copy, you need a new credential\n", old.Name, old.TrustDomain)
			}
		}
		return text, nil
	})
}

// editContexts reads the contexts file and passes its content to the edit callback. It saves the result
// unless the callback returns an error.
func (a runner) editContexts(edit func(*identity.Contexts) error) error {
	path, all, err := a.readContexts()
	if err != nil {
		return err
	}
	if err := edit(all); err != nil {
		return err
	}
	return identity.SaveContexts(path, all)
}

// readContexts reads the contexts file. It treats a missing file as empty.
func (a runner) readContexts() (path string, all *identity.Contexts, err error) {
	if path, err = a.Settings.ContextsFile(); err != nil {
		return "", nil, err
	}
	all, err = identity.LoadContexts(path)
	if errors.Is(err, fs.ErrNotExist) {
		return path, &identity.Contexts{}, nil
	}
	return path, all, app.HintContextsError(path, err)
}

// checkCredential returns an error if the credential of x is malformed or has expired.
func (a runner) checkCredential(x identity.Context) error {
	_, err := client.TLSConfig(x, a.Now)
	return a.HintExpired(err)
}
