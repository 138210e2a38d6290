package main

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/controlplane/kubernetes"
	"github.com/ztmesh/ztmesh/internal/manual"
)

func prepareCommand(stderr io.Writer) *cobra.Command {
	var trustDomain string
	var servers []string
	cmd := &cobra.Command{
		Use:   "prepare-pod --trust-domain DOMAIN --server HOST:PORT",
		Short: "Prepare a server pod's data directory (used by the Helm chart)",
		Long: `Create the data directory for a server in a StatefulSet. This command does nothing if the
directory already belongs to a server.

If no cluster has ever been created, the pod with ordinal 0 creates one. Otherwise, the pod
requests a join token from the leader through the ztd-join Secret in its namespace. A pod that
has lost its volume joins as a new member, which replaces the pod's old member.`,
		Example: "  ztd prepare-pod --trust-domain shop.example --server ztd.ztmesh.svc:7401 --advertise ztd-0.ztd-members.ztmesh.svc",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			c, log, err := setUp(cmd, stderr)
			if err != nil || c.hasData() {
				return err
			}
			return preparePod(cmd.Context(), c, trustDomain, servers, log)
		},
	}
	cmd.Flags().StringVar(&trustDomain, "trust-domain", "", "SPIFFE trust `DOMAIN` to use if a new cluster is created (required)")
	cmd.Flags().StringSliceVar(&servers, "server", nil, "`HOST:PORT` of each server's node port; the first reachable server is used (required)")
	_ = cmd.MarkFlagRequired("trust-domain")
	_ = cmd.MarkFlagRequired("server")
	withConfig(cmd, "data-dir", "kek", "admin-file", "advertise", "log-level")
	return cmd
}

// hasData reports whether the data directory may already belong to a server.
func (c config) hasData() bool {
	_, err := os.Stat(filepath.Join(c.DataDir, "server.json"))
	return !errors.Is(err, os.ErrNotExist)
}

func preparePod(ctx context.Context, c config, trustDomain string, servers []string, log *slog.Logger) error {
	if c.Advertise == "" {
		return errors.New("--advertise is required; set it to this pod's DNS name")
	}
	joining, err := kubernetes.OpenJoining()
	if err != nil {
		return err
	}
	founded, err := joining.Founded(ctx)
	if err != nil {
		return err
	}
	if pod, _, _ := strings.Cut(c.Advertise, "."); !founded && strings.HasSuffix(pod, "-0") {
		_, err := initialize(ctx, c, trustDomain, log)
		return err
	}
	log.Info("waiting for a join token from the leader", "hint", "the cluster cannot elect a leader if a majority of the server pods have lost their volumes; see "+manual.URL("docs/operations/helm.md"))
	token, err := joining.Token(ctx, c.Advertise)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	server, err := firstReachable(ctx, servers)
	if err != nil {
		return err
	}
	return controlplane.Join(ctx, controlplane.JoinConfig{DataDir: c.DataDir, KEK: c.KEK, Server: server, Token: token, Logger: log})
}
