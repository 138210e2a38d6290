package main

import (
	"errors"
	"log/slog"
	"os"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/agent/cni"
)

func (p *program) newInstallCNI() *cobra.Command {
	var binDir, confDir string
	var remove, check bool
	cmd := &cobra.Command{
		Use:   "install-cni",
		Short: "Install the CNI plugin on this node and keep it configured",
		Long: `Install the ztmesh CNI plugin and add it to the pod network configuration. The plugin loads
the interception rules for pods that have a sidecar, and ignores all other pods.

The command keeps running and adds the plugin again whenever the network configuration is
replaced. The plugin stays installed when the command exits, so that no pod starts without
its rules during an upgrade.

If the network is configured by a .conf file, which cannot hold a second plugin, the command
writes a .conflist file with both plugins.`,
		Example: "  ztagent pod install-cni --bin-dir /opt/cni/bin --conf-dir /etc/cni/net.d",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			program := cni.InstallProgram
			if check {
				program = cni.CheckProgram
			}
			if !remove {
				if err := program(binDir); err != nil {
					return err
				}
			}
			if check {
				return cni.CheckChain(confDir, !remove)
			}
			cni.KeepChained(cmd.Context(), confDir, !remove, p.logger(slog.LevelInfo))
			return nil
		},
	}
	cmd.Flags().StringVar(&binDir, "bin-dir", "", "`DIRECTORY` that contains the node's CNI plugins (required)")
	cmd.Flags().StringVar(&confDir, "conf-dir", "", "`DIRECTORY` that contains the node's CNI configuration (required)")
	cmd.Flags().BoolVar(&remove, "remove", false, "remove the CNI plugin from the network configuration, and keep running to remove the plugin if it is added back")
	cmd.Flags().BoolVar(&check, "check", false, "change nothing, and exit with an error unless the plugin is installed (with --remove: unless it is removed)")
	_ = cmd.MarkFlagRequired("bin-dir")
	_ = cmd.MarkFlagRequired("conf-dir")
	return cmd
}

// runPlugin runs this program as the CNI plugin and returns the exit code.
func runPlugin() int {
	inPod := func(operation func(namespace string) error) func() error {
		return func() error {
			if namespace := os.Getenv("CNI_NETNS"); namespace != "" {
				return operation(namespace)
			}
			return errors.New("CNI_NETNS is not set")
		}
	}
	plugin := cni.Plugin{Load: inPod(agent.PodRules.Load), Check: inPod(agent.PodRules.CheckLoaded)}
	if plugin.Run(os.Getenv("CNI_COMMAND"), os.Stdin, os.Stdout) {
		return 0
	}
	return 1
}
