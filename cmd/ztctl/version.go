package main

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/internal/version"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func (a program) newVersion() *cobra.Command {
	var clientOnly bool
	cmd := &cobra.Command{
		Use:   "version",
		Short: "Show the client and server versions and your identity",
		Example: `  ztctl version
  ztctl version --client`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return a.version(cmd.Context(), clientOnly) },
	}
	cmd.Flags().BoolVar(&clientOnly, "client", false, "show only the ztctl version, without contacting a server")
	return cmd
}

// setVersion configures --version to print the same output as `ztctl version --client`.
func setVersion(root *cobra.Command) {
	root.Version = version.Of("")
	root.SetVersionTemplate("client: {{.Version}}\n")
}

func (a program) version(ctx context.Context, clientOnly bool) error {
	var out struct {
		Client string          `json:"client"`
		Server json.RawMessage `json:"server,omitempty"`
	}
	out.Client = version.Of("")
	if clientOnly {
		return a.Print(out, func() error {
			_, err := fmt.Fprintf(a.Out, "client: %s\n", out.Client)
			return err
		})
	}
	if a.Settings.Output == "table" {
		fmt.Fprintf(a.Out, "client: %s\n", out.Client)
	}
	info, err := a.serverInfo(ctx)
	if err != nil {
		return err
	}
	if out.Server, err = app.ToJSON(info); err != nil {
		return err
	}
	return a.Print(out, func() error {
		you := info.GetYou()
		for _, l := range [][2]string{
			{"server", info.Version + " (" + info.Server + ")"},
			{"leader", info.Leader},
			{"trust domain", info.TrustDomain},
			{"revision", app.NumberOrEmpty(info.Revision)},
			{"you", strings.TrimSpace(you.GetName() + ", " + you.GetRole() + " " + strings.Join(you.GetNamespaces(), ","))},
		} {
			fmt.Fprintf(a.Out, "%s: %s\n", l[0], app.Printable(l[1]))
		}
		return nil
	})
}

func (a program) serverInfo(ctx context.Context) (info *ztv1.GetServerInfoResponse, err error) {
	err = a.WithClient(func(c *client.Client) error {
		info, err = app.Call(ctx, a.App, c.GetServerInfo, &ztv1.GetServerInfoRequest{})
		return err
	})
	return info, err
}
