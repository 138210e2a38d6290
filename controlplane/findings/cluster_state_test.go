package findings_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/findings"
	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const logins = "Mesh mesh/mesh {trustDomain: shop.example, adminLogins: [{users: {provider: corp, subjects: [anna]}, role: admin}]}"

func TestAdminFiles(t *testing.T) {
	first, second := &ztv1.AdminInfo{Name: "admin", Role: "admin"}, &ztv1.AdminInfo{Name: "root", Role: "admin"}
	login := &ztv1.AdminInfo{Name: "anna-1", Role: "admin", Expires: timestamppb.New(now)}
	for _, test := range []struct {
		docs   string
		admins []*ztv1.AdminInfo
		want   string
	}{
		{"", []*ztv1.AdminInfo{first}, "admin-file Admin admin"},
		{logins, []*ztv1.AdminInfo{first, login}, ""},
		{logins, []*ztv1.AdminInfo{second, login}, ""},
		{logins, []*ztv1.AdminInfo{first, second}, "admin-file Admin root"},
	} {
		in := input(t, test.docs)
		in.Cluster = &findings.Cluster{Admins: test.admins}
		if got := names(findings.Audit(in).Findings); got != test.want {
			t.Errorf("%v: got %q, want %q", test.admins, got, test.want)
		}
	}
}

func TestManualApplies(t *testing.T) {
	record := func(admin, method string, ago time.Duration) *logv1.AuditRecord {
		return &logv1.AuditRecord{
			Who: "spiffe://control.shop.example/admin/" + admin, Method: "/zt.v1alpha1.AdminService/" + method, When: timestamppb.New(now.Add(-ago)),
			Operation: "apply", Outcome: "ok", ResourcesTotal: 1, Namespaces: []string{"shop"},
		}
	}
	login := func(admin, as string) *logv1.AuditRecord { // a login that started before Since and has expired
		r := record(admin, "Login", 2*time.Hour)
		r.Operation, r.Detail, r.Resources = "put_admin", "role admin, by a token of "+as, []*logv1.AuditResource{{Kind: "Admin", Name: admin}}
		return r
	}
	refused := record("refused", "Apply", 0)
	refused.Outcome = "stale-base"
	in := input(t, logins)
	in.Cluster = &findings.Cluster{Since: now.Add(-time.Hour), Log: []*logv1.AuditRecord{
		record("job-1", "Apply", 0), record("anna-1", "Rollback", 0), record("jenkins", "Apply", 0), record("oncall", "Block", 0), refused,
		record("earlier", "Apply", 2*time.Hour), login("job-1", "ci/repo:shop/mesh"), login("anna-1", "corp/anna"),
	}}
	for want, pipelines := range map[string][]string{
		"manual-apply Admin anna-1; manual-apply Admin jenkins": nil,
		"manual-apply Admin anna-1; manual-apply Admin job-1":   {"jenkins"},
		"manual-apply Admin anna-1":                             {"jenkins", "ci/*"},
	} {
		in.Cluster.Pipelines = pipelines
		if got := names(findings.Audit(in).Findings); got != want {
			t.Errorf("pipelines %q: got %q, want %q", pipelines, got, want)
		}
	}

	before := findings.Audit(in).Findings[0]
	again := record("anna-1", "Apply", 0)
	again.Revision = 9
	in.Cluster.Log = slices.Insert(in.Cluster.Log, 0, again)
	if after := findings.Audit(in).Findings[0]; after.Fingerprint == before.Fingerprint || after.Owner != "corp/anna" {
		t.Errorf("another apply must be a new finding of corp/anna: %+v", after)
	}
}

func TestOldProposals(t *testing.T) {
	in := input(t, "")
	in.Cluster = &findings.Cluster{MaxShadow: time.Hour, Proposals: []*ztv1.Proposal{
		{Namespace: "old", When: timestamppb.New(now.Add(-2 * time.Hour))}, {Namespace: "new", When: timestamppb.New(now)},
	}}
	if got := findings.Audit(in).Findings; names(got) != "old-shadow Proposal old" || got[0].Fix.Command != "ztctl shadow end old" {
		t.Errorf("got %+v", got)
	}
}

// TestWholeServices checks that a gRPC service with recorded traffic produces a finding, and that one without
// traffic is reported as a gap.
func TestWholeServices(t *testing.T) {
	in := input(t, `
Grant shop/used {from: {workloads: [web]}, to: {services: [stock], methods: [a.B/*]}}
Grant shop/idle {from: {workloads: [web]}, to: {services: [orders], methods: [GET]}}`)
	l := learn.NewLearner(learn.NewJudge(in.Index, in.Docs), learn.Options{})
	l.Add(traffic.Request{
		Caller: "spiffe://shop.example/ns/shop/sa/web", Service: spec.Ref{Namespace: "shop", Name: "stock"}, Port: "grpc", Host: "stock.shop.mesh",
		Method: "POST", Path: "/a.B/Get", Count: 3, First: now, Last: now, Verdict: traffic.Allowed,
	})
	in.Cluster = &findings.Cluster{
		Traffic: l.Suggest(now), Coverage: &learn.Coverage{DecisionCoverage: &ztv1.DecisionCoverage{RecordsSince: timestamppb.New(now), Unreachable: []string{"s2"}}, Since: now},
		Missing: findings.Missing{Admins: []string{"no answer"}},
	}
	r := findings.Audit(in)
	if got := of(r); names(got) != "whole-service Grant shop/used" || got[0].Evidence[0] != "the recorded requests (3) and the tests use only a.B/Get" {
		t.Errorf("got %+v", got)
	}
	want := "[{[admin-file viewer-file] no answer} " +
		"{[whole-service] the recorded requests do not show what callers need from shop/idle; could not retrieve the records from server s2}]"
	if got := fmt.Sprint(r.NotChecked); got != want {
		t.Errorf("not checked: %s\nwant %s", got, want)
	}
}
