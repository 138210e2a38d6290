package main

import (
	"context"
	"errors"
	"fmt"
	"io"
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
	"github.com/ztmesh/ztmesh/internal/reach"
	"github.com/ztmesh/ztmesh/internal/version"
)

// devTrustDomain is the trust domain of a cluster that --dev makes. It is the one in the spec that
// ztctl init writes.
const devTrustDomain = "mesh.example"

func command(stdin io.Reader, stdout, stderr io.Writer) *cobra.Command {
	var dev bool
	root := &cobra.Command{
		Use:   "ztd",
		Short: "Server of the ztmesh control plane",
		Long: `ztd is a server of the ztmesh control plane. Three or five servers form a cluster, which
replicates one zero-trust spec and streams the configuration for it to a fleet of Envoys.

Every flag of ztd run is also a key in the file that --config names, and an environment
variable: --data-dir is ZTD_DATA_DIR. A flag overrides the variable, which overrides the
file. All commands accept the same file. Unknown keys and variables are errors. The exit
code is 0, or 1 for any error.`,
		Example: `  # To try it out: one server with a new cluster in ./ztd-data:
  ztd --dev

  # The first server of a cluster, and a second one:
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
	root.SetVersionTemplate("{{.Version}}\n") // as ztd version
	root.SetIn(stdin)
	root.SetOut(stdout)
	root.SetErr(stderr)
	root.Flags().BoolVar(&dev, "dev", false, "make a cluster of one server if there is none, and run it on loopback")
	withConfig(root)
	root.AddCommand(initCommand(stdout, stderr), joinCommand(stdout, stderr), runCommand(stderr), reseedCommand(stdout, stderr),
		recoverCommand(stdout, stderr), restoreCommand(stdout, stderr), prepareCommand(stderr), versionCommand(stdout))
	return root
}

func initCommand(stdout, stderr io.Writer) *cobra.Command {
	var trustDomain string
	cmd := &cobra.Command{
		Use:   "init --trust-domain DOMAIN",
		Short: "Make a new cluster with this server as the first member",
		Long: `init creates the cluster's root certificate and this server's identity in the data directory,
and the first admin's credential (mode 0600) beside it. Secrets in the data directory are
encrypted. Their key comes from --kek, by default a file that init creates beside the data
directory. The trust domain is the same for all workloads and cannot be changed later. To
start the server, use ztd run.`,
		Example: "  ztd init --trust-domain shop.example --data-dir /var/lib/ztd",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			c, log, err := setUp(cmd, stderr)
			if err != nil {
				return err
			}
			path, err := initialise(cmd.Context(), c, trustDomain, log)
			if err != nil {
				return err
			}
			fmt.Fprintf(stdout, `cluster for trust domain %s created in %s
admin credential: %s (mode 0600; keep it safe)
key-encryption key: %s (the data directory is useless without it: back it up separately)
next: ztd run --data-dir %s
      ztctl context import %s
`, trustDomain, c.DataDir, path, c.kek(), c.DataDir, path)
			return nil
		},
	}
	cmd.Flags().StringVar(&trustDomain, "trust-domain", "", "SPIFFE trust `DOMAIN` of the workloads, such as shop.example (required)")
	_ = cmd.MarkFlagRequired("trust-domain")
	withConfig(cmd, "data-dir", "kek", "admin-file", "log-level")
	return cmd
}

// initialise creates a cluster and returns the path of the first admin's credential.
func initialise(ctx context.Context, c config, trustDomain string, log *slog.Logger) (string, error) {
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
		Long: `join uses a one-time server token (ztctl token create --server) at the node port of any server
of the cluster. The token pins the cluster's root certificate, so that it is never sent to
another cluster. After join, start the server with ztd run. It gets a vote once it has been up
to date for a while (--stable-after of the leader). If --kek names a file that does not exist
yet, the cluster sends its key-encryption key.

With --replica the server never votes. It serves proxies and stale reads, and forwards all
other calls. Replicas add capacity without slowing down writes.

With --replace the data directory may belong to a server already. join then moves the old one
aside and keeps it. Use this for servers from before a restore or a recovery.`,
		Example: `  ztd join --server 10.0.0.1:7401 --token-file token --data-dir /var/lib/ztd
  ztd join --server 10.0.0.1:7401 --token-file token --data-dir /var/lib/ztd --replica`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			c, log, err := setUp(cmd, stderr)
			if err != nil {
				return err
			}
			token, err := identity.ReadToken(cmd.Context(), tokenFile, cmd.InOrStdin())
			if err != nil {
				return err
			}
			ctx, cancel := context.WithTimeout(cmd.Context(), 30*time.Second)
			defer cancel()
			server, err := firstThatAnswers(ctx, servers)
			if err != nil {
				return err
			}
			err = controlplane.Join(ctx, controlplane.JoinConfig{
				DataDir: c.DataDir, KEK: c.KEK, Server: server, Token: token.Reveal(), Replica: replica,
				Replace: replace, Logger: log,
			})
			if status.Code(err) == codes.PermissionDenied {
				return cli.WithHint(err, "a token works once, for a server, until it expires; ztctl token create --server makes a new one")
			}
			if err != nil {
				return err
			}
			fmt.Fprintf(stdout, "enrolled as a server in %s\nnext: ztd run --data-dir %s\n", c.DataDir, c.DataDir)
			return nil
		},
	}
	cmd.Flags().StringSliceVar(&servers, "server", nil, "node port of any server of the cluster, `HOST:PORT`; repeatable or comma-separated: the first that answers is used (required)")
	cmd.Flags().BoolVar(&replica, "replica", false, "join as a read replica, which never votes")
	cmd.Flags().BoolVar(&replace, "replace", false, "move an existing data directory aside")
	cmd.Flags().StringVar(&tokenFile, "token-file", "", "`FILE` with the server token, or - for stdin (required)")
	_ = cmd.MarkFlagRequired("server")
	_ = cmd.MarkFlagRequired("token-file")
	withConfig(cmd, "data-dir", "kek", "log-level")
	return cmd
}

// firstThatAnswers returns the first server that accepts a connection. If none does, it returns the
// first one, so that join reports its error. It sends nothing: only one server may see the token.
func firstThatAnswers(ctx context.Context, servers []string) (string, error) {
	for _, server := range servers {
		if err := reach.Node.Check(server); err != nil {
			return "", fmt.Errorf("server %w", err)
		}
	}
	if len(servers) == 0 {
		return "", errors.New("--server names no server")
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
		Long: `run runs the server of a data directory that ztd init, join or restore made. When it is
interrupted, it first hands over leadership. The server is ready when /readyz on
--local-listen says so.`,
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

// runDev runs a server on loopback, and creates its cluster first if necessary.
func runDev(cmd *cobra.Command, stdout, stderr io.Writer) error {
	c, log, err := setUp(cmd, stderr)
	if err != nil {
		return err
	}
	for _, address := range []*string{&c.AdminListen, &c.NodeListen, &c.ClusterListen} {
		if strings.HasPrefix(*address, ":") { // the default, or a setting without a host
			*address = "127.0.0.1" + *address
		}
	}
	if f := cmd.Flag("election-timeout"); !f.Changed && c.ElectionTimeout.String() == f.DefValue {
		c.ElectionTimeout = 100 * time.Millisecond // a single server has nobody to wait for
	}
	if !c.hasData() {
		if _, err := initialise(cmd.Context(), c, devTrustDomain, log); err != nil {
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
		Short: "Show the version of ztd",
		Args:  cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			_, err := fmt.Fprintln(stdout, cmd.Root().Version)
			return err
		},
	}
}
