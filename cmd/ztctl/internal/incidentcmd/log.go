package incidentcmd

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/controlplane/refusals"
	"github.com/ztmesh/ztmesh/internal/auditlog"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

func (a runner) newLog() *cobra.Command {
	req := &ztv1.ListAuditRequest{}
	var limit uint32
	var since time.Duration
	var follow bool
	cmd := &cobra.Command{
		Use:   "log",
		Short: "Show the audit log: who made each API call, and its outcome",
		Example: `  ztctl log --who alice --since 24h
  ztctl log --namespace shop -o json
  ztctl log -f
  ztctl log refusals --since 1h
  ztctl log verify`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if since > 0 {
				req.Since = timestamppb.New(a.Now().Add(-since))
			}
			req.PageSize = min(limit, 1000)
			if follow {
				return a.followLog(cmd.Context(), req)
			}
			return a.log(cmd.Context(), req, int(limit))
		},
	}
	f := cmd.Flags()
	f.StringVar(&req.Who, "who", "", "show only calls from callers whose SPIFFE ID contains this `TEXT`")
	f.StringVarP(&req.Namespace, "namespace", "n", "", "show only API calls that affect this `NAMESPACE`")
	f.StringVar(&req.Method, "method", "", "show only API calls whose method name contains this `TEXT`")
	f.DurationVar(&since, "since", 0, "show only API calls made within this duration, such as 1h")
	f.Uint64Var(&req.Revision, "revision", 0, "show only the API call that created this `REVISION`")
	f.Uint64Var(&req.Before, "before", 0, "show only records before this record `NUMBER`")
	f.Uint32Var(&limit, "limit", 20, "maximum number of records to show")
	f.BoolVarP(&follow, "follow", "f", false, "show new records as they are written, until you press Ctrl-C")
	cmd.AddCommand(a.newLogVerify(), a.newLogExport(), a.newLogRefusals(), a.newLogAccept())
	return cmd
}

func (a runner) log(ctx context.Context, req *ztv1.ListAuditRequest, limit int) error {
	all := &ztv1.ListAuditResponse{}
	err := a.WithClient(func(c *client.Client) error {
		for {
			resp, err := app.Call(ctx, a.App, c.ListAudit, req)
			if err != nil {
				return err
			}
			all.Records = append(all.Records, resp.Records...)
			all.NextBefore, req.Before = resp.NextBefore, resp.NextBefore
			if resp.NextBefore == 0 || len(all.Records) >= limit {
				return nil
			}
		}
	})
	if err != nil {
		return err
	}
	all.Records = all.Records[:min(len(all.Records), limit)]
	return a.Print(all, func() error {
		var rows [][]string
		for _, r := range all.Records {
			rows = append(rows, logRow(r))
		}
		return a.PrintTable("RECORD TIME WHO FROM WHAT ABOUT OUTCOME REVISION", rows)
	})
}

func logRow(r *logv1.AuditRecord) []string {
	var about []string
	for _, k := range r.Resources[:min(len(r.Resources), 3)] {
		name := k.Name
		if k.Namespace != "" {
			name = k.Namespace + "/" + name
		}
		about = append(about, k.Kind+" "+name)
	}
	if more := r.ResourcesTotal - uint64(len(about)); more > 0 {
		about = append(about, fmt.Sprintf("and %d more", more))
	}
	text := strings.Join(about, ", ")
	// The cause of a logout and the reason of an access request are only in the detail.
	if r.Detail != "" && (r.Operation == "end_logins" || slices.ContainsFunc(r.Resources, isAccessRequest)) {
		text += ": " + r.Detail
	}
	return []string{
		strconv.FormatUint(r.Sequence, 10), r.When.AsTime().UTC().Format(time.RFC3339), controlName(r.Who), r.From,
		methodName(r.Method), text, r.Outcome, strconv.FormatUint(r.Revision, 10),
	}
}

func isAccessRequest(r *logv1.AuditResource) bool { return r.Kind == state.AuditAccessRequest }

// methodName returns a gRPC method's name without the service prefix.
func methodName(full string) string { return full[strings.LastIndexByte(full, '/')+1:] }

// controlName returns the short name for the SPIFFE ID of an admin or server, such as admin/alice. It returns
// any other ID unchanged.
func controlName(id string) string {
	if _, rest, ok := strings.Cut(id, "spiffe://control."); ok {
		if _, name, ok := strings.Cut(rest, "/"); ok {
			return name
		}
	}
	return id
}

// followLog prints the new audit records that match a filter until ctx is done.
func (a runner) followLog(ctx context.Context, filter *ztv1.ListAuditRequest) error {
	return a.WithClient(func(c *client.Client) error {
		newest, err := app.Call(ctx, a.App, c.ListAudit, &ztv1.ListAuditRequest{PageSize: 1})
		if err != nil {
			return err
		}
		from := uint64(1)
		if len(newest.Records) > 0 {
			from = newest.Records[0].Sequence + 1
		}
		for {
			opened, err := a.followStream(ctx, c, filter, &from)
			if opened && status.Code(err) == codes.Unavailable { // the server has stopped, or the connection's certificate was replaced
				_, err = c.ListAudit(ctx, &ztv1.ListAuditRequest{PageSize: 1}, client.WaitForServers())
			}
			switch {
			case ctx.Err() != nil:
				return nil // Ctrl-C is the normal way to stop --follow
			case err != nil:
				return a.ExplainError(err)
			}
		}
	})
}

// followStream prints the audit records of one stream until the stream fails. It starts at the record with
// the sequence number *next, and advances that number. It reports whether the server responded at all.
func (a runner) followStream(ctx context.Context, c *client.Client, filter *ztv1.ListAuditRequest, next *uint64) (opened bool, err error) {
	stream, err := c.ReadAudit(ctx, &ztv1.ReadAuditRequest{From: *next, Follow: true})
	if err != nil {
		return false, err
	}
	for ; ; opened = true {
		resp, err := stream.Recv()
		if err != nil {
			return opened, err
		}
		for _, b := range resp.Records {
			r, err := state.ReadAudit(b)
			if err != nil {
				return true, fmt.Errorf("an audit record %w", err)
			}
			*next = r.Record.Sequence + 1
			if !auditlog.Matches(r.Record, filter) {
				continue
			}
			if a.Settings.Output == "table" {
				fmt.Fprintln(a.Out, app.Printable(strings.Join(logRow(r.Record), "  ")))
			} else if err := a.Print(r.Record, nil); err != nil {
				return true, err
			}
		}
	}
}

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

// serverRefusal is a rejected call and the ID of the server that rejected it.
type serverRefusal struct {
	Server string `json:"server"`
	refusals.Record
}

func (a runner) newLogRefusals() *cobra.Command {
	var limit uint32
	var since time.Duration
	var who, from string
	cmd := &cobra.Command{
		Use:   "refusals",
		Short: "Show rejected API calls, with the caller, source address and count",
		Example: `  ztctl log refusals --since 1h
  ztctl log refusals --from 192.0.2.7 -o json`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			after := time.Time{}
			if since > 0 {
				after = a.Now().Add(-since)
			}
			return a.logRefusals(cmd.Context(), int(limit), func(r refusals.Record) bool {
				return !r.Last.Before(after) && strings.Contains(r.Who, who) && strings.Contains(r.From, from)
			})
		},
	}
	f := cmd.Flags()
	f.StringVar(&who, "who", "", "show only calls from callers whose SPIFFE ID contains this `TEXT`")
	f.StringVar(&from, "from", "", "show only rejected calls whose source address contains this `TEXT`")
	f.DurationVar(&since, "since", 0, "show only rejected calls made within this duration, such as 1h")
	f.Uint32Var(&limit, "limit", 20, "maximum number of rows to show, newest first")
	return cmd
}

func (a runner) logRefusals(ctx context.Context, limit int, wanted func(refusals.Record) bool) error {
	return a.WithClient(func(c *client.Client) error {
		servers, err := a.allServers(ctx, c)
		if err != nil {
			return err
		}
		var output struct {
			Refusals []serverRefusal `json:"refusals"`
		}
		output.Refusals = []serverRefusal{}
		var errs []error                 // errors from servers that did not respond; results from the other servers are still shown
		addressOf := map[string]string{} // keyed by server ID, because a server may have two addresses
		for _, s := range servers {
			_, _, err := auditlog.ReadRefusals(ctx, s, func(id string, line []byte) error {
				if addressOf[id] == "" {
					addressOf[id] = s.Address
				}
				r, err := refusals.Read(line)
				if err == nil && wanted(r) && addressOf[id] == s.Address {
					output.Refusals = append(output.Refusals, serverRefusal{id, r})
				}
				return err
			})
			if err != nil {
				errs = append(errs, fmt.Errorf("server %s: %w", s.Address, err))
			}
		}
		slices.SortStableFunc(output.Refusals, func(x, y serverRefusal) int { return y.Last.Compare(x.Last) })
		output.Refusals = output.Refusals[:min(len(output.Refusals), limit)]
		err = a.Print(output, func() error {
			return a.PrintTable("LAST COUNT SINCE SERVER WHO FROM WHAT CODE REASON", refusalRows(output.Refusals))
		})
		return errors.Join(append(errs, err)...)
	})
}

func refusalRows(all []serverRefusal) (rows [][]string) {
	for _, r := range all {
		what := methodName(r.What)
		if r.Lost > 0 {
			what += fmt.Sprintf(" (and %d earlier calls that could not be recorded)", r.Lost)
		}
		rows = append(rows, []string{
			r.Last.UTC().Format(time.RFC3339), strconv.FormatUint(r.Count, 10), r.First.UTC().Format(time.RFC3339),
			r.Server[:min(len(r.Server), 8)], controlName(r.Who), r.From, what, r.Code, r.Reason,
		})
	}
	return rows
}

func (a runner) newLogAccept() *cobra.Command {
	req := &ztv1.AcceptJournalRequest{}
	cmd := &cobra.Command{
		Use:   "accept SERVER --reason TEXT",
		Short: "Accept a server's modified issuance journal and resume signing",
		Long: `Each server records the certificates that it signs in an issuance journal. If
the journal does not match the cluster's record of it, the server stops signing
certificates.

accept marks the journal's current contents as valid and writes your reason to
the audit log. The server resumes signing shortly afterward.

Before you run accept, find out who changed the journal, because the server may
have signed certificates that are not recorded anywhere.`,
		Example: `  ztctl log accept 5f0c7e2a9b1d4c6e8f0a2b4c6d8e0f1a --reason "disk replaced, ticket 4711"`,
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.MemberAction(cmd, args[0], "the issuance journal of %s was accepted", func(ctx context.Context, c *client.Client, id string) error {
				req.Server = id
				_, err := app.Mutate(ctx, a.App, c.AcceptJournal, req)
				return err
			})
		},
	}
	cmd.Flags().StringVar(&req.Reason, "reason", "", "reason to record in the audit log (required)")
	_ = cmd.MarkFlagRequired("reason")
	return cmd
}
