package warnings

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func TestExpiringIdleAccess(t *testing.T) {
	t.Parallel()
	now := time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)
	const grant, open = "from: {anyWorkload: true}, to: {services: [web]}", "finding: plaintext, peers: [10.0.0.0/8], owner: o, reason: r, subject: "
	var text strings.Builder
	for _, line := range []string{
		"Grant bank kept " + grant + ", reason: " + spec.IdleReason + "CronJob bank/audit", "Grant bank unused " + grant, "Grant shop waiting " + grant,
		"Exception shop hook " + open + `"web:hook"`, "Exception shop metrics " + open + `"web:metrics"`, "Exception shop unused " + open + `"web:http"`,
	} {
		w := strings.SplitN(line, " ", 4)
		fmt.Fprintf(&text, "---\n{apiVersion: %s, kind: %s, metadata: {namespace: %s, name: %s, labels: {%s: \"true\"}}, spec: {%s, until: 2030-01-03T00:00:00Z}}\n",
			spec.APIVersion, w[0], w[1], w[2], spec.TemporaryLabel, w[3])
	}
	docs, problems := spec.Parse([]spec.File{{Name: "spec.yaml", Content: []byte(text.String())}})
	if err := problems.Err(); err != nil {
		t.Fatal(err)
	}
	v, reads := view.New("shop.example").With(docs, nil), 0
	expected := func(*view.View, []string) *ztv1.ListExpectedCallsResponse {
		reads++
		return &ztv1.ListExpectedCallsResponse{
			CronJobs: []*ztv1.CronJob{
				{Name: "bank/hourly", Workload: "bank/job", Runs: []*ztv1.CronJobRun{{Started: timestamppb.New(now)}}}, {Name: "shop/monthly", Workload: "shop/job"},
			},
			Webhooks: []*ztv1.ExpectedCall{{Workload: "shop/web", Port: "hook", Source: "APIService v1.shop"}},
			Scrapes:  []*ztv1.ExpectedCall{{Workload: "shop/web", Port: "metrics"}},
		}
	}
	idle := expiringIdle(v, now, nil, expected)
	var got []string
	for _, a := range idle {
		got = append(got, a.warning().Code+" "+a.warning().Subject+" "+a.idleCaller)
	}
	want := []string{
		"grant-expires bank/kept CronJob bank/audit", "grant-expires shop/waiting CronJob shop/monthly",
		"exception-expires shop/hook the API server (APIService v1.shop)", "exception-expires shop/metrics Prometheus",
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
	if early := expiringIdle(v, now.AddDate(0, -1, 0), nil, expected); len(early) > 0 || reads != 1 {
		t.Errorf("a month earlier, got %d warnings and %d further reads, want none", len(early), reads-1)
	}
	if twice := expiringIdle(v, now, idle, expected); len(twice) > 0 {
		t.Errorf("got %d warnings about documents that are in use, want none", len(twice))
	}
}
