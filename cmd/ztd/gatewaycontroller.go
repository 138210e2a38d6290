package main

import (
	"fmt"
	"io"
	"os"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/cmd/ztd/internal/gatewaycontroller"
)

func gatewayControllerCommand(stderr io.Writer) *cobra.Command {
	var cfg gatewaycontroller.Config
	var template string
	cmd := &cobra.Command{
		Use:   "gateway-controller --namespace NAMESPACE --template FILE",
		Short: "Deploy the pods of Kubernetes Gateways (used by the Helm chart)",
		Long: `Maintain a Deployment and a Service for each Gateway that the servers have accepted, and let
the servers read the TLS Secrets that Gateways reference. Failures appear as Events on the Gateway.

The controller runs in its own pod, so that the servers need no permission to create Deployments.`,
		Example: "  ztd gateway-controller --namespace ztmesh --template /etc/ztmesh/gateway/template.yaml",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			_, log, err := setUp(cmd, stderr)
			if err != nil {
				return err
			}
			text, err := os.ReadFile(template)
			if err != nil {
				return fmt.Errorf("--template: %w", err)
			}
			cfg.Template, cfg.Logger = string(text), log
			return gatewaycontroller.Run(cmd.Context(), cfg)
		},
	}
	cmd.Flags().StringVar(&cfg.Namespace, "namespace", "", "Kubernetes `NAMESPACE` of the servers' service account (required)")
	cmd.Flags().StringVar(&template, "template", "", "YAML `FILE` with the objects of a gateway, as the chart renders it (required)")
	cmd.Flags().StringSliceVar(&cfg.MetadataPrefixes, "metadata-prefix", nil, "additional `PREFIX` of the labels and annotations that a Gateway may set on its pods")
	cmd.Flags().StringSliceVar(&cfg.Watched, "watch-namespace", nil, "`NAMESPACE` that can have Gateways and their certificates; repeatable (default: every namespace)")
	cmd.Flags().StringVar(&cfg.ProbeListen, "probe-listen", "", "listen `ADDRESS` for /healthz and /readyz (default: disabled)")
	_ = cmd.MarkFlagRequired("namespace")
	_ = cmd.MarkFlagRequired("template")
	withConfig(cmd, "log-level")
	return cmd
}
