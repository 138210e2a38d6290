package main

import (
	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/agent"
)

func (p *program) newDeregister() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "deregister",
		Short: "Deregister this instance and delete its keys",
		Long: `Remove this instance from the control plane and delete its files from --data-dir.
If the instance has a CA, remove it from the trust bundles in --trust-dir.

Stop the agent first. If Envoy has outlived its agent, the command stops Envoy. To run the
agent again afterward, you need a new join token.`,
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
	withConfig(cmd, "data-dir", "trust-dir", "server", "log-level")
	return cmd
}
