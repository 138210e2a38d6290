package incidentcmd

import (
	"context"
	"errors"
	"fmt"
	"os"

	"github.com/spf13/cobra"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/internal/auditlog"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// verifyOptions are the flags of `ztctl log verify`.
type verifyOptions struct {
	files    []string // exports to verify instead of the servers
	before   []string // exports of earlier audit records, which each server's log must continue
	head     string
	issuance bool
}

func (a runner) newLogVerify() *cobra.Command {
	var o verifyOptions
	cmd := &cobra.Command{
		Use:   "verify",
		Short: "Verify the audit log on every server or in exported files",
		Long: `verify reads the audit log and the journal of rejected calls from every server.
It checks that each record links to the previous record and that all servers
have the same records. It also compares the last record with the cluster's
replicated state.

After a restore from a backup, the servers have only the records written since
the restore. Use --before with exports from the old cluster to check that the
servers' logs continue from those exports.`,
		Example: `  ztctl log verify
  ztctl log verify --before january.log
  ztctl log verify --issuance
  ztctl log verify -f january.log -f february.log --head 812:9f2c...`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if len(o.files) > 0 {
				return a.verifyExports(o.files, o.head)
			}
			return a.verifyServers(cmd.Context(), o)
		},
	}
	f := cmd.Flags()
	f.StringArrayVarP(&o.files, "file", "f", nil, "instead of the servers' logs, verify this `FILE`, written by \"ztctl log export\"; repeatable, oldest first")
	f.StringArrayVar(&o.before, "before", nil, "check that the servers' logs continue from this `FILE`, written by \"ztctl log export\"; repeatable, oldest first")
	f.StringVar(&o.head, "head", "", "check that the log still contains this record, given as the `RECORD:SHA256` head value that you saved earlier")
	f.BoolVar(&o.issuance, "issuance", false, "also verify the issuance journals; requires the admin role")
	return cmd
}

func (a runner) verifyServers(ctx context.Context, o verifyOptions) error {
	var export *auditlog.Chain
	if len(o.before) > 0 {
		var err error
		if export, err = a.readExports(o.before); err != nil {
			return err
		}
	}
	return a.WithClient(func(c *client.Client) error {
		servers, err := a.allServers(ctx, c)
		if err != nil {
			return err
		}
		var errs []error
		var longest *auditlog.Chain
		for _, s := range servers {
			chain, err := a.verifyServer(ctx, s, export, longest, o.issuance)
			errs = append(errs, err)
			if chain != nil && (longest == nil || chain.Last() > longest.Last()) {
				longest = chain
			}
		}
		if longest != nil {
			errs = append(errs, auditlog.CheckHeadIn(longest, export, o.head))
		}
		return errors.Join(errs...)
	})
}

// verifyServer verifies all logs of one server and prints the outcome for each log. It returns the server's
// audit log, or nil if the audit log is damaged. The returned error joins the failures of all logs.
func (a runner) verifyServer(ctx context.Context, c client.Server, export, other *auditlog.Chain, issuance bool) (*auditlog.Chain, error) {
	var errs []error
	fail := func(err error) { errs = append(errs, fmt.Errorf("server %s: %w", c.Address, err)) }
	chain, err := a.verifyAuditLog(ctx, c, c.Address, export)
	if err == nil {
		err = auditlog.CheckSame(other, chain)
	}
	if err != nil {
		fail(err)
	}
	if first, last, err := auditlog.ReadRefusals(ctx, c, nil); err != nil {
		fail(fmt.Errorf("refused calls: %w", err))
	} else if last < first {
		fmt.Fprintf(a.Out, "server %s: refused calls: no lines to verify\n", c.Address)
	} else {
		fmt.Fprintf(a.Out, "server %s: refused calls: lines %d to %d are intact\n", c.Address, first, last)
	}
	if issuance {
		if lines, err := auditlog.VerifyIssuance(ctx, c); err != nil {
			fail(fmt.Errorf("issuance journal: %w", err))
		} else {
			fmt.Fprintf(a.Out, "server %s: issuance journal: %d lines are intact\n", c.Address, lines)
		}
	}
	return chain, errors.Join(errs...)
}

// verifyAuditLog verifies one server's audit log and prints the range of records that it contains.
func (a runner) verifyAuditLog(ctx context.Context, c ztv1.AdminServiceClient, address string, export *auditlog.Chain) (*auditlog.Chain, error) {
	chain, deleted, err := auditlog.Read(ctx, c, nil)
	if err != nil {
		return nil, err
	}
	lost := uint64(0)
	if export != nil {
		if lost, err = chain.CheckContinues(export); err != nil {
			return nil, err
		}
	}
	fmt.Fprintf(a.Out, "server %s: records %d to %d are intact; head %s\n", address, deleted+1, chain.Last(), chain.Head())
	restore := chain.First()
	switch {
	case lost > 0:
		fmt.Fprintf(a.Out, "server %s: record %d marks a restore from a backup and links to the exported log; "+
			"exported records %d to %d were written after the backup and are lost\n", address, restore, restore, restore+lost-1)
	case export != nil:
		fmt.Fprintf(a.Out, "server %s: the audit log continues where the exported log ends\n", address)
	case chain.StartsWithRestore() && restore > 1:
		fmt.Fprintf(a.Out, "server %s: record %d marks a restore from a backup; records up to %d are in the old cluster; "+
			"to verify those records, pass the old cluster's exported log with --before\n", address, restore, restore-1)
	}
	return chain, nil
}

// allServers returns every server of the cluster, and prints a note for each advertised address that
// it skips because the address is unreachable.
func (a runner) allServers(ctx context.Context, c *client.Client) ([]client.Server, error) {
	servers, skipped, err := c.Servers(ctx)
	for _, cause := range skipped {
		a.Note("skipped server %v", cause)
	}
	return servers, a.ExplainError(err)
}

// verifyExports verifies that the exported files form one continuous audit log.
func (a runner) verifyExports(files []string, head string) error {
	chain, err := a.readExports(files)
	if err != nil {
		return err
	}
	if err := chain.CheckHead(head); err != nil {
		return err
	}
	fmt.Fprintf(a.Out, "records %d to %d are intact; head %s\n", chain.First(), chain.Last(), chain.Head())
	if head == "" {
		fmt.Fprintln(a.Out, "this does not prove that the log is complete or comes from your cluster; to verify "+
			"both, pass --head with a record number and hash that you saved separately")
	}
	return nil
}

// readExports reads exported audit log files in order and verifies that they form one hash chain. Consecutive
// files may conflict after a restore, because a restored cluster continues its audit log from the time of the
// backup. In that case, readExports keeps the records of the later file. It reports the earlier file's
// records from after the backup as lost.
func (a runner) readExports(files []string) (*auditlog.Chain, error) {
	chain := &auditlog.Chain{}
	for _, name := range files {
		if err := a.readExport(chain, name); err != nil {
			return nil, err
		}
	}
	if chain.Empty() {
		return nil, errors.New("the files contain no audit records")
	}
	return chain, nil
}

func (a runner) readExport(chain *auditlog.Chain, name string) error {
	f, err := os.Open(name)
	if err != nil {
		return err
	}
	defer f.Close()
	return chain.AddExport(name, f, func(firstLost, lastLost uint64) {
		fmt.Fprintf(a.Out, "%s: record %d marks a restore from a backup; the old records %d to %d were written after the backup and are lost\n",
			name, firstLost, firstLost, lastLost)
	})
}
