package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"net"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/net/reach"
	"github.com/ztmesh/ztmesh/internal/version"
)

// devTrustDomain is the trust domain of the cluster that --dev creates. It matches the spec that "ztctl init"
// writes.
const devTrustDomain = "mesh.example"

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
		recoverCommand(stdout, stderr), restoreCommand(stdout, stderr), prepareCommand(stderr), versionCommand(stdout))
	return root
}

func initCommand(stdout, stderr io.Writer) *cobra.Command {
	var trustDomain string
	cmd := &cobra.Command{
		Use:   "init --trust-domain DOMAIN",
		Short: "Create a new cluster with this server as its first member",
		Long: `Create a new cluster. This command writes the cluster's root certificate and this server's
identity to the data directory. It writes the first admin's credential to a file (mode 0600)
next to that directory.

Secrets in the data directory are encrypted with the key-encryption key from --kek. By default,
init generates this key and stores it in a file next to the data directory.

The trust domain applies to all workloads and cannot be changed later.

Afterward, start the server with "ztd run".`,
		Example: "  ztd init --trust-domain shop.example --data-dir /var/lib/ztd",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			c, log, err := setUp(cmd, stderr)
			if err != nil {
				return err
			}
			path, err := initialize(cmd.Context(), c, trustDomain, log)
			if err != nil {
				return err
			}
			fmt.Fprintf(stdout, `cluster for trust domain %s created in %s
admin credential: %s (mode 0600; keep it safe)
key-encryption key: %s (required to decrypt the data directory; back it up separately)
next: %s
      ztctl context import %s
`, trustDomain, c.DataDir, path, c.kek(), runCommandLine(cmd, c), path)
			return nil
		},
	}
	cmd.Flags().StringVar(&trustDomain, "trust-domain", "", "SPIFFE trust `DOMAIN` for all workloads, such as shop.example (required)")
	_ = cmd.MarkFlagRequired("trust-domain")
	withConfig(cmd, "data-dir", "kek", "admin-file", "log-level")
	return cmd
}

// initialize creates a cluster and returns the path of the first admin's credential.
func initialize(ctx context.Context, c config, trustDomain string, log *slog.Logger) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	return controlplane.Init(ctx, controlplane.InitConfig{
		DataDir: c.DataDir, TrustDomain: trustDomain, KEK: c.KEK, AdminFile: c.AdminFile, Logger: log,
	})
}

func joinCommand(stdout, stderr io.Writer) *cobra.Command {
	var servers []string
	var tokenFile string
	var replica, replace bool
	cmd := &cobra.Command{
		Use:   "join --server HOST:PORT --token-file FILE",
		Short: "Add this server to an existing cluster",
		Long: `Add this server to an existing cluster. This command redeems a single-use server token from
"ztctl token create --server" at the node port of any server in the cluster. The token
identifies the cluster's root certificate, so this command never sends the token to a
different cluster. If --kek names a file that does not exist yet, the cluster sends its
key-encryption key to this server.

If the command fails or is interrupted, fix the cause and run it again with the same token and
the same data directory. Run it as the user that will run the server.

Afterward, start the server with "ztd run". It becomes a voter once it has stayed up to date
for the time set by the leader's --stable-after flag.

With --replica, the server never votes. It serves proxies and stale reads, and forwards all
other requests. Replicas add capacity without slowing down writes.

With --replace, the data directory may already belong to a server. The old directory is moved
aside, not deleted. Use this flag to add old servers back after a restore or recovery.`,
		Example: `  ztd join --server 10.0.0.1:7401 --token-file token --data-dir /var/lib/ztd
  ztd join --server 10.0.0.1:7401 --token-file token --data-dir /var/lib/ztd --replica

  # On a host with the ztmesh-server package:
  sudo -u ztd ztd join --config /etc/ztmesh/ztd.yaml --server 10.0.0.1:7401 --token-file - <token`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			c, log, err := setUp(cmd, stderr)
			if err != nil {
				return err
			}
			if err := checkJoinTarget(cmd, c); err != nil {
				return err
			}
			token, err := identity.ReadToken(cmd.Context(), tokenFile, cmd.InOrStdin())
			if errors.Is(err, fs.ErrPermission) {
				return cli.WithHint(err, "to read the file as another user, redirect it: --token-file - <%s", tokenFile)
			}
			if err != nil {
				return err
			}
			ctx, cancel := context.WithTimeout(cmd.Context(), 30*time.Second)
			defer cancel()
			server, err := firstReachable(ctx, servers)
			if err != nil {
				return err
			}
			err = controlplane.Join(ctx, controlplane.JoinConfig{
				DataDir: c.DataDir, KEK: c.KEK, Server: server, Token: token.Reveal(), Replica: replica,
				Replace: replace, Logger: log,
			})
			if err != nil {
				return explainJoin(cmd, c, err)
			}
			fmt.Fprintf(stdout, "enrolled as a server in %s\nnext: %s\n", c.DataDir, runCommandLine(cmd, c))
			return nil
		},
	}
	cmd.Flags().StringSliceVar(&servers, "server", nil, "`HOST:PORT` of any server's node port; repeat the flag or use commas to list "+
		"several, and the first reachable server is used (required)")
	cmd.Flags().BoolVar(&replica, "replica", false, "join as a read replica, which never votes")
	cmd.Flags().BoolVar(&replace, "replace", false, "move an existing data directory aside")
	cmd.Flags().StringVar(&tokenFile, "token-file", "", "`FILE` that contains the server token, or - for stdin (required)")
	_ = cmd.MarkFlagRequired("server")
	_ = cmd.MarkFlagRequired("token-file")
	withConfig(cmd, "data-dir", "kek", "log-level")
	return cmd
}

// explainJoin adds hints to the error of a failed join.
func explainJoin(cmd *cobra.Command, c config, err error) error {
	switch code := status.Code(err); {
	case code == codes.PermissionDenied:
		return cli.WithHint(err, "joining requires an unused, unexpired server token; run \"ztctl token create --server\" to create one")
	case code == codes.FailedPrecondition && strings.Contains(err.Error(), "but the joining server has"):
		err = cli.WithHint(err, "%s holds another cluster's key or an outdated key; move the key away, or choose another source with --kek", c.kek())
	case errors.Is(err, fs.ErrPermission) && ignoresPackage(cmd):
		err = cli.WithHint(err, "%s", packagedJoin)
	}
	return cli.WithHint(err, "the join token is not lost; fix the cause, and run the command again")
}

// firstReachable returns the first server that accepts a TCP connection. "ztd join" uses it to select one
// server in advance, because the single-use join token must not be sent to several servers. If no server is
// reachable, firstReachable returns the first address in the list, so that "ztd join" reports the connection
// error for that address.
func firstReachable(ctx context.Context, servers []string) (string, error) {
	for _, server := range servers {
		if err := reach.Node.Check(server); err != nil {
			return "", fmt.Errorf("server %w", err)
		}
	}
	if len(servers) == 0 {
		return "", errors.New("--server must list at least one server")
	}
	dialer := net.Dialer{Timeout: 3 * time.Second}
	for _, server := range servers {
		if conn, err := dialer.DialContext(ctx, "tcp", server); err == nil {
			return server, conn.Close()
		}
	}
	return servers[0], nil
}

func runCommand(stderr io.Writer) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "run",
		Short: "Run the server until it is interrupted",
		Long: `Run the server from a data directory created by "ztd init", "ztd join" or "ztd restore".

If the servers have new addresses, start each server with --peer set to the new cluster address
of one of them. The servers then find each other and record their new addresses.

When interrupted, the server transfers leadership before it exits. To check whether the server
is ready, query /readyz on the --local-listen address.`,
		Example: "  ztd run --data-dir /var/lib/ztd --advertise 10.0.0.1",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			c, log, err := setUp(cmd, stderr)
			if err != nil {
				return err
			}
			return serve(cmd.Context(), c, log)
		},
	}
	withConfig(cmd)
	return cmd
}

// runDev runs a server on loopback. It creates the cluster first if necessary.
func runDev(cmd *cobra.Command, stdout, stderr io.Writer) error {
	c, log, err := setUp(cmd, stderr)
	if err != nil {
		return err
	}
	for _, address := range []*string{&c.AdminListen, &c.NodeListen, &c.ClusterListen} {
		if strings.HasPrefix(*address, ":") { // no host was specified
			*address = "127.0.0.1" + *address
		}
	}
	if f := cmd.Flag("election-timeout"); !f.Changed && c.ElectionTimeout.String() == f.DefValue {
		c.ElectionTimeout = 100 * time.Millisecond // a single server has no peers to wait for
	}
	if !c.hasData() {
		if _, err := initialize(cmd.Context(), c, devTrustDomain, log); err != nil {
			return err
		}
	}
	s, err := open(cmd.Context(), c, log)
	if err != nil {
		return err
	}
	go func() {
		select {
		case <-s.Ready():
			fmt.Fprintf(stdout, "ready; try: ztctl --config %s status\n", c.adminFile())
		case <-cmd.Context().Done():
		}
	}()
	return s.Run(cmd.Context())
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
