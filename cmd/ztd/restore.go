package main

import (
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/controlplane"
)

func restoreCommand(stdout, stderr io.Writer) *cobra.Command {
	var from string
	var dryRun bool
	cmd := &cobra.Command{
		Use:   "restore --from FILE",
		Short: "Create a new cluster from a backup, with this server as its first member",
		Long: `Verify a backup made by "ztctl backup" and create a data directory from it. You need the old
cluster's key-encryption key. Use --dry-run to verify the backup without writing anything.

Changes made after the backup are lost. Proxies and admins can keep using their certificates.
Old join tokens are invalid. Old servers are rejected and must join again with empty data
directories.

If the backup's root certificate has expired, the command replaces it with a built-in root, even
if an upstream CA held the old root's key. It writes a new admin credential to --admin-file.
Every instance must then enroll again, and the other admins need new credentials.`,
		Example: `  ztd restore --from shop.ztbackup --dry-run --kek file:/media/usb/ztd.kek
  ztd restore --from shop.ztbackup --data-dir /var/lib/ztd && ztd run --data-dir /var/lib/ztd`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			c, log, err := setUp(cmd, stderr)
			if err != nil {
				return err
			}
			b, err := controlplane.Restore(cmd.Context(), controlplane.RestoreConfig{
				DataDir: c.DataDir, From: from, KEK: c.KEK, UpstreamCA: c.UpstreamCA, AdminFile: c.AdminFile, DryRun: dryRun, Logger: log,
			})
			if err != nil {
				return err
			}
			fmt.Fprintf(stdout, `backup of trust domain %s, cluster %s, epoch %d
created %s by server %s, ztd %s
revision %d: %d documents, %d proxies, %d admins
not restored: %d servers, %d join tokens
audit log: continues after record %d (%x); that record and all earlier ones remain in the old
cluster and in any files written by "ztctl log export"
key-encryption key: %s
`, b.TrustDomain, b.ClusterID, b.Epoch, b.Made.Format(time.RFC3339), b.Server, b.Version,
				b.Revision, b.Documents, b.Instances, b.Admins, b.Servers, b.Tokens, b.AuditSequence, b.AuditHash, b.KEK())
			fmt.Fprint(stdout, rootPlanText(b.Replaced))
			if dryRun {
				_, err = fmt.Fprintln(stdout, "the backup is complete and can be restored; nothing was written")
				return err
			}
			_, err = fmt.Fprintf(stdout, "restored in %s\n%snext: %s\n%s", c.DataDir, rootReplacedText(b.Replaced), runCommandLine(cmd, c), rootNextSteps(b.Replaced))
			return err
		},
	}
	cmd.Flags().StringVar(&from, "from", "", "backup `FILE` to restore (required)")
	cmd.Flags().BoolVar(&dryRun, "dry-run", false, "verify the backup and summarize its contents without writing anything")
	_ = cmd.MarkFlagRequired("from")
	withConfig(cmd, "data-dir", "kek", "upstream-ca", "admin-file", "log-level")
	return cmd
}
