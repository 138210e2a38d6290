package observecmd

import (
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func TestPrintTop(t *testing.T) {
	until := time.Date(2026, 3, 4, 12, 0, 0, 0, time.UTC)
	resp := &ztv1.GetTrafficResponse{
		From: timestamppb.New(until.Add(-100 * time.Second)), Until: timestamppb.New(until),
		Rows: []*ztv1.TrafficRow{
			{Service: "shop/db", Counts: &ztv1.TrafficCounts{Connections: 5, FailedConnections: 2, RequestBytes: 1e6, ResponseBytes: 2e8}},
			{Service: "shop/admin", Counts: &ztv1.TrafficCounts{Requests: 40, Denied: 40}},
			{Service: "shop/orders", Counts: &ztv1.TrafficCounts{
				Requests: 320_000, Succeeded: 319_999, ServerErrors: 1, P50Seconds: 0.0012, P90Seconds: 0.08, P99Seconds: 2.5,
			}},
		},
		Gaps: []*ztv1.TrafficGap{{Cause: "unreachable", Message: "server s2\x1b did not respond"}},
	}
	for _, c := range []struct {
		sort           string
		limit          int
		stdout, stderr string
	}{
		{"rate", 0, `SERVICE       REQ/S   SUCCESS   P50     P90    P99    DENIED/S   CONN/S   BYTES/S
shop/orders   3.2k    99.99%    1.2ms   80ms   2.5s   -          -        -
shop/admin    0.40    -         -       -      -      0.40       -        -
shop/db       -       60%       -       -      -      -          0.05     2.0M
`, "incomplete: server s2  did not respond\n"},
		{"denied", 1, `SERVICE      REQ/S   SUCCESS   P50   P90   P99   DENIED/S
shop/admin   0.40    -         -     -     -     0.40
`, "2 more rows are not shown\nincomplete: server s2  did not respond\n"},
	} {
		var out, errs strings.Builder
		a := runner{&app.App{Out: &out, Err: &errs, Settings: app.Settings{Output: "table"}}}
		o := topOptions{by: []string{"service"}, sort: c.sort, limit: c.limit}
		if err := a.printTop(newTopReport(resp, o), o); err != nil || out.String() != c.stdout || errs.String() != c.stderr {
			t.Errorf("--sort %s: got error %v and\n%s%s\nwant\n%s%s", c.sort, err, &out, &errs, c.stdout, c.stderr)
		}
	}
}

func TestTopSubsetColumn(t *testing.T) {
	until := time.Date(2026, 3, 4, 12, 0, 0, 0, time.UTC)
	for subset, want := range map[string]string{"": "SERVICE REQ/S", "canary": "SERVICE SUBSET REQ/S"} {
		resp := &ztv1.GetTrafficResponse{
			From: timestamppb.New(until.Add(-time.Minute)), Until: timestamppb.New(until),
			Rows: []*ztv1.TrafficRow{{Service: "shop/orders", Subset: subset, Counts: &ztv1.TrafficCounts{Requests: 60, Succeeded: 60}}},
		}
		var out strings.Builder
		a := runner{&app.App{Out: &out, Settings: app.Settings{Output: "table"}}}
		o := topOptions{by: []string{"service"}, sort: "rate", autoSubset: true}
		err := a.printTop(newTopReport(resp, o), o)
		if got := strings.Join(strings.Fields(out.String()), " "); err != nil || !strings.HasPrefix(got, want) || !strings.Contains(got, subset+" 1.0 100%") {
			t.Errorf("subset %q: got error %v and\n%s", subset, err, &out)
		}
	}
}
