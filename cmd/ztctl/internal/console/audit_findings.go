package console

import (
	"context"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/clusterread"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/console/consolev1"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/shell"
	"github.com/ztmesh/ztmesh/controlplane/findings"
)

// auditAge is how long the result of an audit is reused if the spec does not change.
const auditAge = 10 * time.Second

// ListFindings implements ConsoleService.ListFindings.
func (v *views) ListFindings(ctx context.Context, _ *consolev1.ListFindingsRequest) (*consolev1.ListFindingsResponse, error) {
	h, err := v.head(ctx)
	if err != nil {
		return nil, err
	}
	return cached(ctx, v, "audit "+versionOf(h.page), auditAge, func(ctx context.Context) (*consolev1.ListFindingsResponse, error) {
		in := findings.Input{Now: time.Now()}
		options := clusterread.AuditOptions{Period: clusterread.DefaultAuditPeriod, MaxShadow: clusterread.DefaultMaxShadow}
		if err := v.reader.AuditInput(ctx, options, &in); err != nil {
			return nil, err
		}
		resp := v.findingsOf(findings.Audit(in))
		resp.Audited, resp.Staleness = timestamppb.New(in.Now), h.page.Staleness
		return resp, nil
	})
}

func (v *views) findingsOf(report *findings.Report) *consolev1.ListFindingsResponse {
	resp := &consolev1.ListFindingsResponse{RuleCount: uint32(len(findings.Rules())), Command: v.command("audit")}
	byRule := map[string][]*consolev1.Finding{}
	for _, f := range report.Findings {
		fix := &consolev1.Fix{Action: f.Fix.Action}
		if f.Fix.Command != "" {
			fix.Command = strings.TrimSpace(f.Fix.Command + " " + shell.Join(v.cfg.Flags...))
		}
		byRule[f.Rule] = append(byRule[f.Rule], &consolev1.Finding{
			Fingerprint: f.Fingerprint, Subject: f.Subject, Namespace: f.Namespace, Owner: f.Owner, Message: f.Message, Evidence: f.Evidence, Fix: fix,
		})
	}
	for _, severity := range []findings.Severity{findings.High, findings.Medium, findings.Low} {
		for _, r := range findings.Rules() {
			if r.Severity == severity && byRule[r.ID] != nil {
				resp.Rules = append(resp.Rules, &consolev1.Rule{
					Id: r.ID, Severity: string(r.Severity), Area: string(r.Area), Title: r.Title, Risk: r.Risk, References: r.References, Findings: byRule[r.ID],
				})
			}
		}
	}
	for _, g := range report.NotChecked {
		resp.NotChecked = append(resp.NotChecked, &consolev1.NotChecked{Rules: g.Rules, Reason: g.Reason})
	}
	return resp
}
