package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/agent/cni"
	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/internal/wait"
)

func (p *program) newPod() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "pod",
		Short:   "Commands that Kubernetes runs",
		Long:    "The webhook and the Helm chart put these commands into pods.",
		Example: "  ztagent pod rules --dry-run",
		Args:    cobra.NoArgs,
		RunE:    func(cmd *cobra.Command, _ []string) error { return cmd.Help() },
	}
	cmd.AddCommand(p.newPodRules(), p.newPodLeave(), p.newInstallCNI())
	return cmd
}

func (p *program) newPodRules() *cobra.Command {
	var dryRun bool
	cmd := &cobra.Command{
		Use:     "rules",
		Short:   "Load the rules that lead the connections of this pod through its Envoy",
		Long:    "rules loads the nftables rules that all pods have. It needs CAP_NET_ADMIN.",
		Example: "  ztagent pod rules --dry-run",
		Args:    cobra.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			if dryRun {
				_, err := fmt.Fprint(p.out, agent.PodRules)
				return err
			}
			if !slices.ContainsFunc(p.environ, func(v string) bool { return strings.HasPrefix(v, "KUBERNETES_SERVICE_HOST=") }) {
				return cli.WithHint(errors.New("this is not a pod, and the rules would close all ports of this host"), "--dry-run prints them")
			}
			return agent.PodRules.Load("")
		},
	}
	cmd.Flags().BoolVar(&dryRun, "dry-run", false, "print the rules as nft writes them, and load nothing")
	return cmd
}

func (p *program) newPodLeave() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "leave",
		Short:   "Send callers to other pods",
		Long:    "leave makes the Envoy fail the health checks of its callers. It goes on serving until the pod ends.",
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

func (p *program) newInstallCNI() *cobra.Command {
	var binDir, confDir string
	var remove bool
	cmd := &cobra.Command{
		Use:   "install-cni",
		Short: "Keep the CNI plugin installed on this node",
		Long: `install-cni adds a plugin that loads the rules to the network of pods, and adds it again
whenever the network's configuration is replaced. The plugin stays when install-cni stops, so
that no pod starts without rules during an upgrade. It does nothing to pods without a sidecar.`,
		Example: "  ztagent pod install-cni --bin-dir /opt/cni/bin --conf-dir /etc/cni/net.d",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if !remove {
				if err := cni.InstallProgram(binDir); err != nil {
					return err
				}
			}
			return keepChained(cmd.Context(), confDir, !remove, p.logger(slog.LevelInfo))
		},
	}
	cmd.Flags().StringVar(&binDir, "bin-dir", "", "`FOLDER` with the node's CNI plugins (required)")
	cmd.Flags().StringVar(&confDir, "conf-dir", "", "`FOLDER` with the node's CNI configuration (required)")
	cmd.Flags().BoolVar(&remove, "remove", false, "keep the plugin out of the configuration instead")
	_ = cmd.MarkFlagRequired("bin-dir")
	_ = cmd.MarkFlagRequired("conf-dir")
	return cmd
}

// keepChained keeps the plugin in the network of pods, or out of it, until ctx ends.
func keepChained(ctx context.Context, dir string, wanted bool, log *slog.Logger) error {
	for {
		if file, err := cni.Chain(dir, wanted); err != nil {
			log.Warn("the network of pods is not changed yet", "error", err)
		} else if file != "" {
			log.Info("changed the network of pods", "file", file, "plugin", wanted)
		}
		if wait.For(ctx, time.After(time.Second)) != nil {
			return nil
		}
	}
}

// runPlugin runs as the CNI plugin, and returns the exit code.
func runPlugin() int {
	if cni.Run(os.Getenv("CNI_COMMAND"), os.Stdin, os.Stdout, func() error {
		if namespace := os.Getenv("CNI_NETNS"); namespace != "" {
			return agent.PodRules.Load(namespace)
		}
		return errors.New("CNI_NETNS is missing")
	}) {
		return 0
	}
	return 1
}
