// Command ztctl is the ztmesh command-line tool for administrators and CI pipelines. It manages a control
// plane and can also check specs offline.
//
// ztctl defines the commands, their text and their exit codes. Package client handles credentials, failover and
// retries. ztctl makes no policy decisions of its own. Offline commands use packages spec, policy and compile, and
// all other commands query a server.
//
// The commands are in the packages internal/*cmd, which follow the groups of "ztctl help --all" and never import each
// other. Each command has a constructor (newApply, newGet, ...) in the file named after the command. All commands
// share one app.App, which holds the process's streams, clock and settings. The tests that run the whole program are
// in this package, so that only one test binary links the server.
//
// Commands run in a single goroutine. The first Ctrl-C cancels the command's context, and a second Ctrl-C kills the
// process.
package main

import (
	"context"
	_ "embed" // for the schema
	"errors"
	"fmt"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/accesscmd"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/clustercmd"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/incidentcmd"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/observecmd"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/policycmd"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/reviewcmd"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/rolloutcmd"
	"github.com/ztmesh/ztmesh/internal/secret"
)

func main() { os.Exit(run()) }

func run() int {
	if err := secret.KeepOutOfDumps(); err != nil {
		fmt.Fprintf(os.Stderr, "ztctl: cannot disable core dumps: %v\n", err)
		return app.ExitError
	}
	cobra.EnableCommandSorting = false // help lists commands in workflow order, not alphabetically
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	context.AfterFunc(ctx, stop)
	a := program{app.New(ctx)}
	code := make(chan int, 1)
	go func() { code <- a.main(ctx, os.Args[1:], os.Environ()) }()
	select {
	case c := <-code:
		return c
	case <-ctx.Done():
	}
	select {
	case c := <-code:
		return c
	case <-time.After(app.InterruptGrace): // the command is probably blocked on a pipe that has no writer
		a.PrintError(app.ErrInterrupted)
		return app.ExitError
	}
}

// program adds the command tree to the application.
type program struct{ *app.App }

// specSchema is embedded here because go:embed cannot reach a parent directory, and the file's path must stay the same
// for editors and scripts that refer to it.
//
//go:embed schema.json
var specSchema []byte

// main runs one command line and returns its exit code.
func (a program) main(ctx context.Context, args, environ []string) int {
	a.Args, a.Running = args, ctx
	root := a.root(environ)
	words, err := cli.Prepare(root, args, suggestions)
	if err != nil {
		a.PrintError(err)
		return app.ExitError
	}
	root.SetArgs(words)
	root.SetIn(a.In)
	root.SetOut(a.Out)
	root.SetErr(a.Err)
	cmd, err := root.ExecuteContextC(ctx)
	if err == nil {
		a.WarnOfNames(ctx, nil)
		return app.ExitOK
	}
	a.WarnOfNames(ctx, err)
	err = app.DefaultHint(err, "run \"%s --help\" for usage", cmd.CommandPath())
	if ctx.Err() != nil && errors.Is(err, context.Canceled) {
		err = app.WithExitCode(app.ExitCode(err), app.ErrInterrupted)
	}
	a.PrintError(err)
	return app.ExitCode(err)
}

// root builds the complete command tree.
func (a program) root(environ []string) *cobra.Command {
	root := &cobra.Command{
		Use:   "ztctl",
		Short: "Define access policy and verify that every proxy enforces it",
		Long: `ztctl manages a ztmesh control plane. It applies specs (the YAML or JSON
documents that describe your workloads and access policy), shows which
configuration each proxy has, and checks whether a request is allowed.

The commands init, validate, lint, "test -f" and "can -f" work offline.`,
		Example: `  ztctl init shop && ztctl validate -f shop
  ztctl can shop/web "GET orders /orders/7" -f shop
  ztctl context import ztd.admin.yaml
  ztctl apply -f shop
  ztctl can shop/web "GET orders /orders/7"
  ztctl block shop/web --reason "INC-42" --for 1h
  ztctl status`,
		SilenceErrors: true,
		SilenceUsage:  true,
		Args:          cli.KnownCommand,
		RunE:          app.ShowHelp,
	}
	a.BindSettings(root, environ, func(cmd *cobra.Command) {
		a.readScope(cmd)
		a.CheckNames = func(ctx context.Context, failure error) []string { return a.nameWarnings(ctx, cmd, failure) }
		a.Streaming = isSet(cmd, "watch") || isSet(cmd, "follow")
	})
	setVersion(root)
	addGroup(root, "Write policy", policycmd.Commands(a.App, specSchema)...)
	addGroup(root, "Roll out", rolloutcmd.Commands(a.App)...)
	addGroup(root, "Review access", reviewcmd.Commands(a.App)...)
	addGroup(root, "Troubleshoot", observecmd.Commands(a.App)...)
	addGroup(root, "Respond to incidents", incidentcmd.Commands(a.App)...)
	addGroup(root, "Operate", clustercmd.Commands(a.App)...)
	addGroup(root, "Reach services through a gateway", accesscmd.GatewayCommands(a.App)...)
	addGroup(root, "Authenticate", accesscmd.AuthCommands(a.App)...)
	const other = "Other"
	addGroup(root, other, a.newVersion())
	root.SetHelpCommandGroupID(other)
	root.SetCompletionCommandGroupID(other)
	root.AddCommand(exitCodesTopic(), environmentTopic(), timesTopic())
	a.addCompletions(root)
	a.setHelp(root)
	return root
}

// isSet reports whether a command has a Boolean flag that is true.
func isSet(cmd *cobra.Command, flag string) bool {
	set, _ := cmd.Flags().GetBool(flag)
	return set
}

// addGroup adds commands to root under a heading in the help text. The title is also the group's ID.
func addGroup(root *cobra.Command, title string, commands ...*cobra.Command) {
	root.AddGroup(&cobra.Group{ID: title, Title: title + ":"})
	for _, c := range commands {
		c.GroupID = title
		root.AddCommand(c)
	}
}
