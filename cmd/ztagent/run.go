package main

import (
	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/cmd/cli"
)

func (p *program) newRun() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "run",
		Short: "Enrol if needed, and serve until a signal arrives",
		Long: `run enrols this instance on its first start, with a one-use token of ztctl token
create. The instance is kept in --data-dir. Later starts need no token, and no server
as long as the certificates are valid. If they have expired, put a new token into
--token-file; a running agent finds it there.

Instead of a token, a machine can prove itself by what it has, such as a certificate, if
attest of the Workload accepts that. --attest says by what, and --cluster which cluster
to trust. Nothing is sent to any other.

Peers dial the address from which this host calls the servers, also after it changes.
To choose an address for the agent and the Envoy, use --address. Behind a NAT, or in a
container with published ports, set the address that peers dial with --advertise.

The agent restarts the Envoy whenever it exits, and stops it when the agent stops. On a
signal, callers are sent to other instances, and running requests and connections have
--drain-timeout to finish. A second signal stops everything immediately.

With --no-envoy, start the Envoy yourself, as the same user:
  envoy -c DATA-DIR/bootstrap.json`,
		Example: `  ztagent run --workload shop/web --server ztd-1:7401,ztd-2:7401 \
      --token-file web.token --address 10.0.0.7
  ztagent run --config /etc/ztagent.yaml --no-envoy`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			cfg, err := p.loadConfig(cmd)
			if err != nil {
				return err
			}
			a, err := agent.New(cfg)
			if err != nil {
				return err
			}
			return cli.Serve(cmd.Context(), a.Ready(), cfg.Logger, a.Run)
		},
	}
	withConfig(cmd, "data-dir", "workload", "server", "token-file", "cluster", "attest", "attest-cert", "attest-key", "attest-audience", "metadata-url", "kubernetes", "probes",
		"address", "advertise", "egress-address", "intercept", "workload-api", "user", "proxyless", "zone", "weight", "public-roots", "spire-socket",
		"envoy", "no-envoy", "envoy-concurrency", "envoy-log-level", "envoy-grace", "drain-timeout", "deregister-on-exit", "log-level")
	return cmd
}

func (p *program) newDeregister() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "deregister",
		Short: "Deregister this instance, and delete its keys",
		Long: `deregister removes this instance from the control plane, and its files from --data-dir.
Stop the agent first. The next run needs a new token.`,
		Example: `  ztagent deregister`,
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			cfg, err := p.loadConfig(cmd)
			if err != nil {
				return err
			}
			return agent.Deregister(cmd.Context(), cfg)
		},
	}
	withConfig(cmd, "data-dir", "server", "log-level")
	return cmd
}
