package main

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/cmd/cli"
)

func (p *program) newPod() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "pod",
		Short:   "Run the helper commands for Kubernetes pods and nodes",
		Long:    "The injection webhook and the Helm chart configure pods to run these commands.",
		Example: "  ztagent pod rules --dry-run",
		Args:    cobra.NoArgs,
		RunE:    func(cmd *cobra.Command, _ []string) error { return cmd.Help() },
	}
	cmd.AddCommand(p.newPodRules(), p.newPodLeave(), newPodIdle(), p.newInstallCNI())
	return cmd
}

func (p *program) newPodRules() *cobra.Command {
	var dryRun bool
	cmd := &cobra.Command{
		Use:   "rules",
		Short: "Load the rules that redirect this pod's connections through Envoy",
		Long: `Load the nftables rules that redirect this pod's connections through Envoy. The rules are
the same for every pod. This command requires CAP_NET_ADMIN.`,
		Example: "  ztagent pod rules --dry-run",
		Args:    cobra.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			if dryRun {
				_, err := fmt.Fprint(p.out, agent.PodRules)
				return err
			}
			if !slices.ContainsFunc(p.environ, func(v string) bool { return strings.HasPrefix(v, "KUBERNETES_SERVICE_HOST=") }) {
				return cli.WithHint(errors.New("not running in a pod; loading the pod rules would block all ports on this host"), "use --dry-run to print the rules without loading them")
			}
			return agent.PodRules.Load("")
		},
	}
	cmd.Flags().BoolVar(&dryRun, "dry-run", false, "print the rules in nft syntax without loading them")
	return cmd
}

func (p *program) newPodLeave() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "leave",
		Short: "Shift traffic to other pods before this pod stops",
		Long: `Make this pod's proxy fail health checks so that callers switch to other pods. The proxy
keeps serving until the pod terminates.`,
		Example: "  ztagent pod leave",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			cfg, err := p.loadConfig(cmd)
			if err != nil {
				return err
			}
			return agent.LeavePod(cmd.Context(), cfg.DataDir)
		},
	}
	withConfig(cmd, "data-dir")
	return cmd
}
