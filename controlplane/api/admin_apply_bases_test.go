package api

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// newApprovalFixture returns a fixture with a pending access request in the namespace wiki, and a function that makes
// the named changes to that namespace.
func newApprovalFixture(t *testing.T) (*fixture, func(changes ...string)) {
	const decide, revoke = edgev1.AccessService_DecideAccess_FullMethodName, ztv1.AdminService_RevokeAccess_FullMethodName
	f := newFixture(t)
	f.prepareGateway(t, decide)
	return f, func(changes ...string) {
		t.Helper()
		for _, change := range changes {
			before := f.log.State().NamespaceRevision("wiki")
			var err error
			switch change {
			case "approve":
				err = f.invoke(t, decide, gatewayRequests()[decide])
			case "revoke":
				err = f.invoke(t, revoke, gatewayRequests()[revoke])
			case "expire":
				f.cfg.Now = func() time.Time { return epoch.Add(2 * time.Hour) }
				_, err = f.applier.Apply(t.Context(), janitor{f.Server}, f.applier.RemoveExpiredAccess("wiki"))
			case "edit":
				grant := documentYAML("Grant", "wiki", "all", "{from: {anyWorkload: true}, to: {services: [wiki]}}")
				applyNow(t, f.Server, &ztv1.ApplyRequest{Merge: true, Files: files(grant)})
			}
			if err != nil || f.log.State().NamespaceRevision("wiki") == before {
				t.Fatalf("%s created no revision: %v", change, err)
			}
		}
	}
}

// TestApprovalsKeepBasesCurrent checks that an apply conflicts with another author's edit, but not with the start or the
// end of approved access.
func TestApprovalsKeepBasesCurrent(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		beforeRead, afterRead []string
		stale, approved       bool
	}{
		{afterRead: []string{"approve"}, approved: true},
		{afterRead: []string{"approve", "expire"}},
		{beforeRead: []string{"approve"}, afterRead: []string{"expire"}},
		{beforeRead: []string{"approve"}, afterRead: []string{"revoke"}},
		{afterRead: []string{"edit", "approve"}, stale: true, approved: true},
		{afterRead: []string{"approve", "edit", "expire"}, stale: true},
	} {
		for arrival := range len(tt.afterRead) + 1 {
			t.Run(fmt.Sprint(tt.beforeRead, tt.afterRead[:arrival], tt.afterRead[arrival:]), func(t *testing.T) {
				f, change := newApprovalFixture(t)
				change(tt.beforeRead...)
				bases := map[string]uint64{"wiki": f.log.State().NamespaceRevision("wiki")}
				change(tt.afterRead[:arrival]...)
				ctx := as(t.Context(), "root")
				by := author{f.Server, ctx}
				r := orPanic(f.applier.FilesContext(ctx, by, &ztv1.ApplyRequest{Merge: true, Bases: bases, Files: files(workloadYAML("wiki", "new"))}))
				change(tt.afterRead[arrival:]...)

				_, err := f.applier.Apply(ctx, by, r)
				_, stored := f.log.State().Document(state.Key{Kind: spec.KindWorkload, Namespace: "wiki", Name: "new"})
				if errors.Is(err, state.ErrStaleBase) != tt.stale || stored == tt.stale {
					t.Errorf("stored: %t, error: %v; want a stale base: %t", stored, err, tt.stale)
				}
				if got := f.log.State().AccessRequest(fixtureAccessRequest).GetState(); (got == accessApproved) != tt.approved {
					t.Errorf("the access request is %v", got)
				}
			})
		}
	}
}

// TestApprovalDuringRollback approves a request between the preview and the commit of a rollback, which restores either
// the request's namespace or another one.
func TestApprovalDuringRollback(t *testing.T) {
	t.Parallel()
	for _, namespace := range []string{"wiki", "bank"} {
		f, change := newApprovalFixture(t)
		ctx, target := as(t.Context(), "root"), f.log.State().Revision()
		applyNow(t, f.Server, &ztv1.ApplyRequest{Merge: true, Files: files(workloadYAML(namespace, "new"))})
		preview := orPanic(f.Rollback(ctx, &ztv1.RollbackRequest{Revision: target, DryRun: true}))
		change("approve")
		resp, err := f.Rollback(ctx, &ztv1.RollbackRequest{Revision: target, Bases: preview.Bases})
		if got := f.log.State().AccessRequest(fixtureAccessRequest).GetState(); err != nil || len(resp.Changes) != 1 || got != accessApproved {
			t.Errorf("%s: the access request is %v; changes: %v, error: %v", namespace, got, resp.GetChanges(), err)
		}
	}
}

// TestPrunedEditIsAConflict checks that an edit still makes a base stale after it has left the history.
func TestPrunedEditIsAConflict(t *testing.T) {
	t.Parallel()
	f, change := newApprovalFixture(t)
	bases := map[string]uint64{"wiki": f.log.State().NamespaceRevision("wiki")}
	change("edit")
	for i := range state.MaxRevisions {
		applyNow(t, f.Server, &ztv1.ApplyRequest{Files: files(documentYAML("Workload", "bank", "api", fmt.Sprintf("{serves: [{name: db, port: %d, protocol: tcp}]}", 2000+i)))})
	}
	change("approve")
	_, err := f.Apply(as(t.Context(), "root"), &ztv1.ApplyRequest{Bases: bases, Files: files(workloadYAML("wiki", "new"))})
	if !errors.Is(err, state.ErrStaleBase) {
		t.Errorf("got %v, want a stale base", err)
	}
}

// TestUnseenApprovalEndsWithItsGrant checks that an approval after the base revision does not outlive its Grant.
func TestUnseenApprovalEndsWithItsGrant(t *testing.T) {
	t.Parallel()
	f, change := newApprovalFixture(t)
	bases := map[string]uint64{"wiki": f.log.State().NamespaceRevision("wiki")}
	change("approve")
	applyNow(t, f.Server, &ztv1.ApplyRequest{Bases: bases, Files: files(workloadYAML("wiki", "wiki"))})
	for d := range f.log.State().Documents(spec.KindGrant, "wiki") {
		t.Errorf("%v remains", d.Key)
	}
}

// TestPreviewWarnsOfLaterApprovals checks that a dry run announces the end of approvals that it cannot list yet.
func TestPreviewWarnsOfLaterApprovals(t *testing.T) {
	t.Parallel()
	f, _ := newApprovalFixture(t)
	_, name, _ := strings.Cut(f.log.State().AccessRequest(fixtureAccessRequest).GetGrant(), "/")
	for grant, want := range map[string]bool{name: true, "other": false} {
		changed := documentYAML("Grant", "wiki", grant, "{from: {anyWorkload: true}, to: {services: [wiki], ports: [db]}}")
		preview := orPanic(f.Apply(as(t.Context(), "root"), &ztv1.ApplyRequest{Merge: true, DryRun: true, Files: files(changed)}))
		if got := slices.ContainsFunc(preview.Warnings, func(w *ztv1.Problem) bool { return w.Code == spec.WarnApprovalsEnd }); got != want {
			t.Errorf("writing Grant %s: got the warnings %v, want %s: %t", grant, preview.Warnings, spec.WarnApprovalsEnd, want)
		}
	}
}
