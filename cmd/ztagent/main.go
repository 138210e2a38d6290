// Command ztagent runs beside an Envoy on a host or in a pod. It gives the Envoy its
// certificates and keeps it running. Package agent does the work; this package has the commands
// and their configuration.
package main

import (
	"context"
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
		fmt.Fprintf(os.Stderr, "ztagent: core dumps: %v\n", err)
		return 1
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	context.AfterFunc(ctx, stop) // a second signal kills
	debug.SetGCPercent(25)       // an agent is mostly idle, and shares its host with an application
	p := &program{out: os.Stdout, err: os.Stderr, environ: os.Environ(), now: time.Now}
	return p.main(ctx, os.Args[1:])
}

// program is the process: its output, environment and clock.
type program struct {
	out, err io.Writer
	environ  []string
	now      func() time.Time
}

// main runs a command line and returns the exit code: 0, or 1 for any error. Errors go to
// stderr, one line each, as "ztagent: <problem>", and advice as "hint: ...".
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
	cli.Fail(p.err, "ztagent", err)
	return 1
}

func (p *program) root() *cobra.Command {
	root := &cobra.Command{
		Use:   "ztagent",
		Short: "Give an Envoy its certificates, and keep it running",
		Long: `ztagent enrols an instance of a workload with a one-use token. It keeps the private
keys on this host, renews the certificates, serves them to the Envoy over a Unix
socket, and keeps the Envoy running.

Every flag can also be set in the YAML file of --config, as a key of the same name,
and in the environment: --data-dir is ZTAGENT_DATA_DIR. A flag overrides the
environment, which overrides the file. Unknown keys and variables are errors.
The exit code is 0, or 1 for any error.`,
		Example: `  ztagent run --workload shop/web --server ztd-1:7401,ztd-2:7401 \
      --token-file web.token --address 10.0.0.7
  ztagent status`,
		Args:          cobra.NoArgs,
		RunE:          func(cmd *cobra.Command, _ []string) error { return cmd.Help() },
		SilenceErrors: true,
		SilenceUsage:  true,
		Version:       fmt.Sprintf("ztagent %s (%s)", version.Of(""), runtime.Version()),
	}
	root.SetVersionTemplate("{{.Version}}\n") // the same as ztagent version
	root.AddCommand(p.newRun(), p.newDeregister(), p.newStatus(), p.newIntercept(), p.newPod(), p.newVersion())
	return root
}

// logger returns a logger that writes JSON to stderr, where the Envoy logs as well.
func (p *program) logger(level slog.Level) *slog.Logger {
	return slog.New(slog.NewJSONHandler(p.err, &slog.HandlerOptions{Level: level}))
}

func (p *program) newVersion() *cobra.Command {
	return &cobra.Command{
		Use:   "version",
		Short: "Show the version of ztagent",
		Args:  cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			_, err := fmt.Fprintln(p.out, cmd.Root().Version)
			return err
		},
	}
}
