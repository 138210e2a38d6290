// Command ztctl is the ztmesh command-line tool for administrators and CI pipelines. It manages a control
// plane and can also check specs offline.
//
// This package defines the commands, their text and their exit codes. Package client handles credentials,
// failover and retries. ztctl makes no policy decisions of its own. Offline commands use packages spec,
// policy and compile, and all other commands query a server.
//
// Each command has a constructor (newApply, newGet, ...) in the file named after the command. All commands
// share one app, which holds the process's streams, clock and settings. Commands run in a single goroutine.
// The first Ctrl-C cancels the command's context, and a second Ctrl-C kills the process.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/internal/secret"
)

func main() { os.Exit(run()) }

func run() int {
	if err := secret.KeepOutOfDumps(); err != nil {
		fmt.Fprintf(os.Stderr, "ztctl: cannot disable core dumps: %v\n", err)
		return exitError
	}
	cobra.EnableCommandSorting = false // help lists commands in workflow order, not alphabetically
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	context.AfterFunc(ctx, stop)
	a := newApp(ctx)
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
	case <-time.After(interruptGrace): // the command is probably blocked on a pipe that has no writer
		a.printError(errInterrupted)
		return exitError
	}
}

// main runs one command line and returns its exit code.
func (a *app) main(ctx context.Context, args, environ []string) int {
	a.args, a.running = args, ctx
	root := a.root(environ)
	words, err := cli.Prepare(root, args, suggestions)
	if err != nil {
		a.printError(err)
		return exitError
	}
	root.SetArgs(words)
	root.SetIn(a.in)
	root.SetOut(a.out)
	root.SetErr(a.err)
	cmd, err := root.ExecuteContextC(ctx)
	if err == nil {
		return exitOK
	}
	err = defaultHint(err, "run \"%s --help\" for usage", cmd.CommandPath())
	if ctx.Err() != nil && errors.Is(err, context.Canceled) {
		err = withExitCode(exitCode(err), errInterrupted)
	}
	a.printError(err)
	return exitCode(err)
}

// root builds the complete command tree.
func (a *app) root(environ []string) *cobra.Command {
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
		RunE:          showHelp,
	}
	a.bindSettings(root, environ, a.readScope)
	setVersion(root)
	addGroup(root, "Write policy", a.newInit(), a.newOnboard(), a.newImport(), a.newValidate(), a.newLint(), a.newTest(), a.newSchema())
	addGroup(root, "Roll out", a.newPlan(), a.newApply(), a.newGet(), a.newHistory(), a.newReceipt(), a.newRollback(), a.newShadow(), a.newPromote())
	addGroup(root, "Review access", a.newCan(), a.newWhoCan(), a.newWhatCan(), a.newAudit(), a.newSuggest(), a.newUnused())
	addGroup(root, "Troubleshoot", a.newStatus(), a.newTop(), a.newUI(), a.newWhy(), a.newExplain(), a.newDenied(), a.newDecisions(), a.newPlaintext())
	addGroup(root, "Respond to incidents", a.newBlock(), a.newUnblock(), a.newSession(), a.newDeregister(), a.newLog())
	addGroup(root, "Operate", a.newMembers(), a.newBackup(), a.newCA(), a.newKey(), a.newBundle(), a.newBudget(), a.newBootstrap(), a.newToken(), a.newCredential())
	addGroup(root, "Reach services through a gateway", a.newConnect(), a.newAccess())
	addGroup(root, "Authenticate", a.newLogin(), a.newLogout(), a.newContext(), a.newAdmin())
	const other = "Other"
	addGroup(root, other, a.newVersion())
	root.SetHelpCommandGroupID(other)
	root.SetCompletionCommandGroupID(other)
	root.AddCommand(exitCodesTopic(), environmentTopic())
	return root
}

// addGroup adds commands to root under a heading in the help text. The title is also the group's ID.
func addGroup(root *cobra.Command, title string, commands ...*cobra.Command) {
	root.AddGroup(&cobra.Group{ID: title, Title: title + ":"})
	for _, c := range commands {
		c.GroupID = title
		root.AddCommand(c)
	}
}
