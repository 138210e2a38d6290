package clusterread

import (
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/findings"
	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The default periods of an audit.
const (
	DefaultAuditPeriod = 30 * 24 * time.Hour
	DefaultMaxShadow   = 14 * 24 * time.Hour
)

// AuditOptions selects the data for an audit.
type AuditOptions struct {
	Period    time.Duration // how much of the audit log and of the recorded traffic to read
	MaxShadow time.Duration // see findings.Cluster
	Pipelines []string      // see findings.Cluster
	// Progress, if set, is called before each part of the data is read. Its result is called afterward.
	Progress func(activity string) (done func())
}

// clusterAudit collects the cluster data that an audit needs.
type clusterAudit struct {
	Reader
	in     *findings.Input
	out    *findings.Cluster
	stored []*ztv1.StoredDocument
}

// AuditInput adds the cluster's documents to the audit input, and returns an error if it cannot read them. It
// also adds supporting data, such as recorded traffic, join tokens and the audit log. A failure to read
// supporting data is not an error: the audit rules that need the missing data are reported as not checked.
func (r Reader) AuditInput(ctx context.Context, o AuditOptions, in *findings.Input) error {
	all, err := r.Documents(ctx, &ztv1.ListDocumentsRequest{})
	if err != nil {
		return err
	}
	info, err := r.API.GetServerInfo(ctx, &ztv1.GetServerInfoRequest{})
	if err != nil {
		return err
	}
	in.Cluster = &findings.Cluster{Since: in.Now.Add(-o.Period), Pipelines: o.Pipelines, MaxShadow: o.MaxShadow}
	x := &clusterAudit{Reader: r, in: in, out: in.Cluster, stored: all.Documents}
	for _, d := range x.stored {
		if doc := (&spec.Document{Document: d.Document}); !doc.ByOperator() {
			in.Docs = append(in.Docs, doc)
		}
	}
	in.Index = policy.New(info.TrustDomain, in.Docs).WithDefaultRouting(info.DefaultRouting)
	missing := &x.out.Missing
	for _, part := range []struct {
		what    string
		read    func(context.Context) error
		missing *[]string
	}{
		{"recorded traffic", x.readUse, &missing.Traffic},
		{"the hosts' open ports", x.readHosts, &missing.Hosts},
		{"join tokens", x.readTokens, &missing.Tokens},
		{"admins", x.readAdmins, &missing.Admins},
		{"the CA's status", x.readCA, &missing.CA},
		{"credentials", x.readCredentials, &missing.Credentials},
		{"the gateways' certificates", x.readCertificates, &missing.Certificates},
		{"the logins at gateways", x.readSessions, &missing.Sessions},
		{"the audit log", x.readLog, &missing.Log},
		{"proposals", x.readProposals, &missing.History},
		{"the revision history", x.readShadowAges, &missing.History},
	} {
		done := func() {}
		if o.Progress != nil {
			done = o.Progress("reading " + part.what)
		}
		err := part.read(ctx)
		done()
		if ctx.Err() != nil {
			return ctx.Err()
		}
		if err != nil {
			*part.missing = append(*part.missing, fmt.Sprintf("cannot read %s: %s", part.what, status.Convert(err).Message()))
		}
	}
	return nil
}

// readUse determines from recorded traffic how the grants are used. It does nothing if no rule needs traffic
// data.
func (x *clusterAudit) readUse(ctx context.Context) error {
	if !findings.NeedsTraffic(*x.in) {
		return nil
	}
	learner := learn.NewLearner(learn.NewJudge(x.in.Index, x.in.Docs), learn.Options{})
	resolver := traffic.Resolver{Specs: []*policy.Index{x.in.Index}}
	req := &ztv1.ListDecisionsRequest{Since: timestamppb.New(x.out.Since), Verdict: ztv1.Verdict_VERDICT_ALLOWED}
	coverage, err := x.Decisions(ctx, req, func(d *ztv1.DecisionRecord) error {
		if r, err := resolver.Resolve(traffic.FromRecord(d)); err == nil { // skip records whose caller or service no longer exists
			learner.Add(r)
		}
		return nil
	})
	if err == nil {
		x.out.Traffic, x.out.Coverage = learner.Suggest(x.in.Now), &learn.Coverage{DecisionCoverage: coverage, Since: x.out.Since}
	}
	return err
}

func (x *clusterAudit) readHosts(ctx context.Context) (err error) {
	x.out.Hosts, err = x.API.ListExposedPorts(ctx, &ztv1.ListExposedPortsRequest{})
	if err != nil {
		return err
	}
	plaintext, err := x.API.ListPlaintext(ctx, &ztv1.ListPlaintextRequest{Since: timestamppb.New(x.in.Now)})
	x.out.Direct = plaintext.GetDirect()
	return err
}

func (x *clusterAudit) readTokens(ctx context.Context) error {
	resp, err := x.API.ListTokens(ctx, &ztv1.ListTokensRequest{})
	x.out.Tokens = resp.GetTokens()
	return err
}

func (x *clusterAudit) readAdmins(ctx context.Context) error {
	resp, err := x.API.ListAdmins(ctx, &ztv1.ListAdminsRequest{})
	x.out.Admins = resp.GetAdmins()
	return err
}

func (x *clusterAudit) readCA(ctx context.Context) error {
	resp, err := x.API.GetCA(ctx, &ztv1.GetCARequest{})
	x.out.CAWarnings = resp.GetWarnings()
	return err
}

// readCredentials asks only if the spec has a Credential, because older servers lack the method.
func (x *clusterAudit) readCredentials(ctx context.Context) error {
	if !slices.ContainsFunc(x.in.Docs, func(d *spec.Document) bool { return d.Kind == spec.KindCredential }) {
		return nil
	}
	resp, err := x.API.ListCredentials(ctx, &ztv1.ListCredentialsRequest{})
	x.out.Credentials = resp.GetCredentials()
	return err
}

func (x *clusterAudit) readCertificates(ctx context.Context) error {
	if !slices.ContainsFunc(x.in.Docs, func(d *spec.Document) bool { return len(d.GetEdgeGateway().GetListeners()) > 0 }) {
		return nil
	}
	resp, err := x.API.GetStatus(ctx, &ztv1.GetStatusRequest{})
	x.out.Certificates = resp.GetCertificates()
	return err
}

// readSessions asks only if a gateway has a login, because older servers lack the method.
func (x *clusterAudit) readSessions(ctx context.Context) error {
	if !slices.ContainsFunc(x.in.Docs, func(d *spec.Document) bool { return d.GetEdgeGateway().GetLogin() != nil }) {
		return nil
	}
	const most = 10_000
	resp, err := x.API.ListSessions(ctx, &ztv1.ListSessionsRequest{Limit: most})
	x.out.Sessions = resp.GetSessions()
	for _, server := range resp.GetUnreachable() {
		x.out.Missing.Sessions = append(x.out.Missing.Sessions, "server "+server+" did not report its logins, which nobody checks while it is down")
	}
	if resp.GetTruncated() {
		x.out.Missing.Sessions = append(x.out.Missing.Sessions, fmt.Sprintf("only the newest %d logins were checked", most))
	}
	return err
}

func (x *clusterAudit) readProposals(ctx context.Context) error {
	resp, err := x.API.GetShadow(ctx, &ztv1.GetShadowRequest{})
	x.out.Proposals = resp.GetProposals()
	return err
}

// readLog reads admin actions from the cluster's audit log. If the server may have deleted or lost audit
// records from the --since period, readLog adds a note to x.out.Missing.Log, so that the report shows that
// its input was incomplete.
func (x *clusterAudit) readLog(ctx context.Context) (err error) {
	since := timestamppb.New(x.out.Since.Add(-findings.LoginTime))
	if x.out.Log, err = x.auditRecords(ctx, &ztv1.ListAuditRequest{Who: findings.AdminPath, Since: since, PageSize: 1000}); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, x.Timeout)
	defer cancel()
	stream, err := x.API.ReadAudit(ctx, &ztv1.ReadAuditRequest{})
	if err != nil {
		return err
	}
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	lastLost := first.Status.GetLetGo()
	for _, r := range first.Status.GetMissing() {
		lastLost = max(lastLost, r.Last)
	}
	if lastLost == 0 {
		return nil
	}
	oldest, err := x.API.ListAudit(ctx, &ztv1.ListAuditRequest{Before: lastLost + 2, PageSize: 1})
	if err == nil && (len(oldest.Records) == 0 || oldest.Records[0].When.AsTime().After(x.out.Since)) {
		x.out.Missing.Log = append(x.out.Missing.Log, fmt.Sprintf("the audit log is missing records up to number %d; some of those records may be from the --since period", lastLost))
	}
	return err
}

// auditRecords returns the audit records that match req, following pagination.
func (x *clusterAudit) auditRecords(ctx context.Context, req *ztv1.ListAuditRequest) (records []*logv1.AuditRecord, err error) {
	for {
		page, err := x.API.ListAudit(ctx, req)
		records = append(records, page.GetRecords()...)
		if req.Before = page.GetNextBefore(); req.Before == 0 {
			return records, err
		}
	}
}

// readShadowAges determines when each shadow grant was last changed.
func (x *clusterAudit) readShadowAges(ctx context.Context) error {
	x.out.Changed = map[spec.Ref]time.Time{}
	times := map[uint64]time.Time{} // by revision
	for _, d := range x.stored {
		if d.Document.GetGrant().GetMode() != "shadow" {
			continue
		}
		when, known := times[d.Revision]
		if !known {
			var err error
			if when, err = x.timeOf(ctx, d.Revision); err != nil {
				return err
			}
			times[d.Revision] = when
		}
		if ref := (&spec.Document{Document: d.Document}).Ref(); when.IsZero() {
			x.out.Missing.History = append(x.out.Missing.History, fmt.Sprintf("the time of revision %d is no longer stored, so the last change to grant %s cannot be dated", d.Revision, ref))
		} else {
			x.out.Changed[ref] = when
		}
	}
	return nil
}

// timeOf returns the time when a revision was committed, or the zero time if the revision is in neither the
// history nor the audit log.
func (x *clusterAudit) timeOf(ctx context.Context, revision uint64) (time.Time, error) {
	history, err := x.API.ListRevisions(ctx, &ztv1.ListRevisionsRequest{Before: revision + 1, PageSize: 1, Detail: ztv1.Detail_DETAIL_NAMES})
	if err != nil {
		return time.Time{}, err
	}
	if len(history.Revisions) > 0 {
		return history.Revisions[0].When.AsTime(), nil
	}
	records, err := x.auditRecords(ctx, &ztv1.ListAuditRequest{Revision: revision})
	if len(records) == 0 {
		return time.Time{}, err
	}
	return records[0].When.AsTime(), nil
}
