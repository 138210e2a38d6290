package incidentcmd

import (
	"bufio"
	"errors"
	"fmt"
	"os"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/internal/auditlog"
)

func (a runner) newLogExport() *cobra.Command {
	return &cobra.Command{
		Use:     "export FILE",
		Short:   "Verify the audit log and export it to a file, one record per line",
		Example: `  ztctl log export audit.log`,
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.WithClient(func(c *client.Client) error {
				f, err := os.OpenFile(args[0], os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o600)
				if err != nil {
					return err
				}
				out := bufio.NewWriter(f)
				chain, err := auditlog.Export(cmd.Context(), c, out)
				if err = errors.Join(err, out.Flush(), f.Sync(), f.Close()); err != nil {
					return errors.Join(a.ExplainError(err), os.Remove(args[0])) // a partial export could be mistaken for the complete log
				}
				fmt.Fprintf(a.Out, "exported up to record %d; to verify the file later, save the head (last record number and hash): %s\n", chain.Last(), chain.Head())
				return nil
			})
		},
	}
}
