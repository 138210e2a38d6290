// Command ztd is the control plane server. It stores the replicated state, serves the admin API, and streams
// configuration to Envoy proxies.
package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"os/signal"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/secret"
	"github.com/ztmesh/ztmesh/internal/version"
)

func main() {
	syscall.Umask(0o077) // only the owner can access new files
	if err := secret.KeepOutOfDumps(); err != nil {
		fmt.Fprintf(os.Stderr, "ztd: cannot disable core dumps: %v\n", err)
		os.Exit(1)
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop) // a second signal terminates the process immediately
	root := command(cli.Input(ctx, os.Stdin), os.Stdout, os.Stderr)
	args, err := cli.Prepare(root, os.Args[1:], nil)
	if err == nil {
		root.SetArgs(args)
		err = root.ExecuteContext(ctx)
	}
	if err != nil {
		cli.Fail(os.Stderr, "ztd", err)
		os.Exit(1)
	}
}

func command(stdin io.Reader, stdout, stderr io.Writer) *cobra.Command {
	var dev bool
	root := &cobra.Command{
		Use:   "ztd",
		Short: "Run a ztmesh control plane server",
		Long: `ztd is the ztmesh control plane server. Three or five servers form a cluster that replicates
one zero-trust spec and streams the resulting configuration to Envoy proxies.

You can also set any flag of "ztd run" in the YAML file given by --config, using the flag name
as the key, or in an environment variable (for example, ZTD_DATA_DIR for --data-dir). Flags
override environment variables, which override the file. All commands accept the same file.
Unknown keys and unknown ZTD_ variables are errors.

The exit code is 0 on success and 1 on any error.`,
		Example: `  # Try ztmesh with a single-server cluster in ./ztd-data:
  ztd --dev

  # Create a cluster on the first server, then join it from a second server:
  ztd init --trust-domain shop.example --data-dir /var/lib/ztd && ztd run --data-dir /var/lib/ztd
  ztd join --server 10.0.0.1:7401 --token-file token --data-dir /var/lib/ztd && ztd run --data-dir /var/lib/ztd`,
		Args:          cobra.NoArgs,
		SilenceErrors: true,
		SilenceUsage:  true,
		Version:       version.Of(controlplane.Version),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if !dev {
				return cmd.Help()
			}
			return runDev(cmd, stdout, stderr)
		},
	}
	root.SetVersionTemplate("{{.Version}}\n") // print the same output as "ztd version"
	root.SetIn(stdin)
	root.SetOut(stdout)
	root.SetErr(stderr)
	root.Flags().BoolVar(&dev, "dev", false, "run a single-server development cluster on loopback, creating it if necessary")
	withConfig(root)
	root.AddCommand(initCommand(stdout, stderr), joinCommand(stdout, stderr), runCommand(stderr), reseedCommand(stdout, stderr),
		recoverCommand(stdout, stderr), restoreCommand(stdout, stderr), prepareCommand(stderr), gatewayControllerCommand(stderr), versionCommand(stdout))
	return root
}

func versionCommand(stdout io.Writer) *cobra.Command {
	return &cobra.Command{
		Use:   "version",
		Short: "Show the ztd version",
		Args:  cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			_, err := fmt.Fprintln(stdout, cmd.Root().Version)
			return err
		},
	}
}
