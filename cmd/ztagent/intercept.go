package main

import (
	"fmt"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/agent"
)

func (p *program) newIntercept() *cobra.Command {
	var dryRun, remove bool
	cmd := &cobra.Command{
		Use:   "intercept",
		Short: "Load, print or remove the nftables rules that redirect traffic to Envoy",
		Long: `Load the nftables rules that "ztagent run --intercept" last saved.

Run this command at boot so that applications can safely start before the agent. Until
Envoy is running, their connections are refused instead of bypassing the proxy.

The rules stay in the kernel when the agent stops. Use --remove to delete them. This
terminates the connections that the rules redirected through Envoy, and stops an Envoy
that has outlived its agent.`,
		Example: `  ztagent intercept --dry-run
  ztagent intercept --remove`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			cfg, err := p.loadConfig(cmd)
			if err != nil {
				return err
			}
			switch {
			case remove:
				if err := agent.StopIntercepting(cfg.DataDir, cfg.Logger); err != nil {
					return err
				}
				return agent.StopEnvoy(cfg)
			case !dryRun:
				return agent.LoadInterception(cfg.DataDir, cfg.Logger)
			}
			rules, err := agent.InterceptionRules(cfg.DataDir)
			if err == nil {
				_, err = fmt.Fprint(p.out, rules)
			}
			return err
		},
	}
	cmd.Flags().BoolVar(&dryRun, "dry-run", false, "print the rules in nft syntax without loading them")
	cmd.Flags().BoolVar(&remove, "remove", false, "delete the rules instead of loading them")
	cmd.MarkFlagsMutuallyExclusive("dry-run", "remove")
	withConfig(cmd, "data-dir", "log-level")
	return cmd
}
