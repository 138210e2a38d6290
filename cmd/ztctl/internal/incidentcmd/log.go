package incidentcmd

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/internal/auditlog"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

func (a runner) newLog() *cobra.Command {
	req := &ztv1.ListAuditRequest{}
	var limit uint32
	period := app.Period{ZeroMeansAll: true}
	var follow bool
	cmd := &cobra.Command{
		Use:   "log",
		Short: "Show the audit log: who made each API call, and its outcome",
		Example: `  ztctl log --who alice --since 24h
  ztctl log --since 22:00 --until 06:00
  ztctl log --namespace shop -o json
  ztctl log -f
  ztctl log refusals --since 1h
  ztctl log verify`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			req.Since, _ = period.Timestamps()
			req.PageSize = min(limit, 1000)
			if follow {
				return a.followLog(cmd.Context(), req)
			}
			return a.log(cmd.Context(), req, period, int(limit))
		},
	}
	f := cmd.Flags()
	f.StringVar(&req.Who, "who", "", "show only calls from callers whose SPIFFE ID contains this `TEXT`")
	f.StringVarP(&req.Namespace, "namespace", "n", "", "show only API calls that affect this `NAMESPACE`")
	f.StringVar(&req.Method, "method", "", "show only API calls whose method name contains this `TEXT`")
	period.Flags(cmd, "show only API calls from this `PERIOD`: a duration such as 7d, or a start time")
	f.Uint64Var(&req.Revision, "revision", 0, "show only the API call that created this `REVISION`")
	f.Uint64Var(&req.Before, "before", 0, "show only records before this record `NUMBER`")
	f.Uint32Var(&limit, "limit", 20, "maximum number of records to show")
	f.BoolVarP(&follow, "follow", "f", false, "show new records as they are written, until you press Ctrl-C")
	cmd.MarkFlagsMutuallyExclusive("follow", "until")
	cmd.AddCommand(a.newLogVerify(), a.newLogExport(), a.newLogRefusals(), a.newLogAccept())
	return cmd
}

func (a runner) log(ctx context.Context, req *ztv1.ListAuditRequest, period app.Period, limit int) error {
	all := &ztv1.ListAuditResponse{}
	if !period.Until.IsZero() { // the API has no such filter, so any number of newer records must be skipped
		req.PageSize = 1000
	}
	err := a.WithClient(func(c *client.Client) error {
		for {
			resp, err := app.Call(ctx, a.App, c.ListAudit, req)
			if err != nil {
				return err
			}
			all.Records = append(all.Records, slices.DeleteFunc(resp.Records, func(r *logv1.AuditRecord) bool {
				return !period.Overlaps(r.When.AsTime(), r.When.AsTime())
			})...)
			all.NextBefore, req.Before = resp.NextBefore, resp.NextBefore
			if resp.NextBefore == 0 || len(all.Records) >= limit {
				return nil
			}
		}
	})
	if err != nil {
		return err
	}
	a.Found(len(all.Records))
	if len(all.Records) > limit && limit > 0 {
		all.NextBefore = all.Records[limit-1].Sequence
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
