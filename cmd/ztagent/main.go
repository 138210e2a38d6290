// Command ztagent runs alongside an Envoy proxy on a host or in a pod. It provides Envoy's certificates and
// keeps Envoy running. This package defines the commands and their configuration. The implementation is in
// package agent.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/signal"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/agent/cni"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/internal/secret"
	"github.com/ztmesh/ztmesh/internal/version"
)

func main() { os.Exit(run()) }

func run() int {
	if filepath.Base(os.Args[0]) == cni.Name {
		return runPlugin()
	}
	if err := secret.KeepOutOfDumps(); err != nil {
		fmt.Fprintf(os.Stderr, "ztagent: cannot disable core dumps: %v\n", err)
		return 1
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	context.AfterFunc(ctx, stop) // a second signal terminates the process immediately
	debug.SetGCPercent(25)       // favor low memory use: the agent is mostly idle and shares its host with an application
	p := &program{out: os.Stdout, err: os.Stderr, environ: os.Environ(), now: time.Now}
	return p.main(ctx, os.Args[1:])
}

// program holds the process's output streams, environment and clock.
type program struct {
	out, err io.Writer
	environ  []string
	now      func() time.Time
}

// The main method runs a command line and returns the exit code: 0 on success and 1 on any error. It prints
// each error to stderr on its own line as "ztagent: <problem>", and any advice as "hint: ...".
func (p *program) main(ctx context.Context, args []string) int {
	root := p.root()
	root.SetOut(p.out)
	root.SetErr(p.err)
	args, err := cli.Prepare(root, args, nil)
	if err == nil {
		root.SetArgs(args)
		err = root.ExecuteContext(ctx)
	}
	if err == nil {
		return 0
	}
	if code, ok := errors.AsType[agent.ExitError](err); ok {
		return int(code)
	}
	cli.Fail(p.err, "ztagent", err)
	return 1
}

func (p *program) root() *cobra.Command {
	root := &cobra.Command{
		Use:   "ztagent",
		Short: "Manage the certificates and Envoy proxy of a workload instance",
		Long: `ztagent is the ztmesh host agent. It enrolls a workload instance with a single-use join
token, renews the instance's certificates, serves them to Envoy over a Unix socket, and
keeps Envoy running. Private keys never leave this host.

You can also set any flag in the YAML file given by --config, using the flag name as the
key, or in an environment variable (for example, ZTAGENT_DATA_DIR for --data-dir). Flags
override environment variables, which override the file. Unknown keys and unknown
ZTAGENT_ variables are errors.

The exit code is 0 on success and 1 on any error.`,
		Example: `  ztagent run --workload shop/web --server ztd-1:7401,ztd-2:7401 \
      --token-file web.token --address 10.0.0.7
  ztagent status`,
		Args:          cobra.NoArgs,
		RunE:          func(cmd *cobra.Command, _ []string) error { return cmd.Help() },
		SilenceErrors: true,
		SilenceUsage:  true,
		Version:       fmt.Sprintf("ztagent %s (%s)", version.Of(""), runtime.Version()),
	}
	root.SetVersionTemplate("{{.Version}}\n") // print the same output as "ztagent version"
	root.AddCommand(p.newRun(), p.newReload(), p.newDeregister(), p.newStatus(), p.newIntercept(), p.newPod(), p.newSetupUser(), p.newVersion())
	return root
}

// logger returns a logger that writes JSON to stderr, which Envoy also logs to.
func (p *program) logger(level slog.Level) *slog.Logger {
	return slog.New(slog.NewJSONHandler(p.err, &slog.HandlerOptions{Level: level}))
}

func (p *program) newVersion() *cobra.Command {
	return &cobra.Command{
		Use:   "version",
		Short: "Show the ztagent version",
		Args:  cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			_, err := fmt.Fprintln(p.out, cmd.Root().Version)
			return err
		},
	}
}
