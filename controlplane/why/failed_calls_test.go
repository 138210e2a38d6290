package why_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/why"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

type counts = ztv1.TrafficCounts

// row returns the traffic of an edge, written as "caller service grant". Its points are ten seconds apart, newest first.
func row(edge string, points ...*counts) *ztv1.TrafficRow {
	names := append(strings.Fields(edge), "")
	r := &ztv1.TrafficRow{Caller: names[0], Service: names[1], Grant: names[2], Port: "http"}
	for n, c := range points {
		if c != nil {
			r.Points = append(r.Points, &ztv1.TrafficPoint{Time: timestamppb.New(now.Add(time.Duration(n+1) * -10 * time.Second)), Counts: c})
		}
	}
	return r
}

func TestFailedCalls(t *testing.T) {
	const served, unserved = "shop/web shop/orders shop/g", "shop/web shop/orders"
	requests := func(all, failed uint64) *counts {
		return &counts{Requests: all, Succeeded: all - failed, ServerErrors: failed}
	}
	repeat := func(n int, c *counts) []*counts { return slices.Repeat([]*counts{c}, n) }
	type rows = []*ztv1.TrafficRow
	for name, c := range map[string]struct {
		rows  rows
		found *ztv1.Diagnosis
		want  string // a pattern for the severity, code, message and hint, with * between its parts
	}{
		"no failure":     {rows: rows{row(served, requests(100, 0))}},
		"a rare failure": {rows: rows{row(served, repeat(6, requests(100, 5))...)}},
		"two failures":   {rows: rows{row(served, requests(4, 2))}},
		"the start of an outage": {
			rows: rows{row(served, append(repeat(1, requests(100, 20)), repeat(5, requests(100, 0))...)...)},
			want: "error calls-fail 20 of 100 calls from shop/web to shop/orders:http*last seen at the proxy of shop/orders*no check has found the cause",
		},
		"a known cause": {
			rows: rows{row(served, requests(9, 9))}, found: &ztv1.Diagnosis{Code: "application-errors", Severity: "error", Subject: "shop/orders"},
			want: `error calls-fail 9 of 9*first see the problem "application-errors"`,
		},
		"failures on the way": {
			rows: rows{row(served, requests(5, 0)), row(unserved, requests(5, 5))}, want: "error calls-fail 5 of 10*last seen at the proxy of shop/web",
		},
		"responses that are lost on the way": {
			rows: rows{row(served, requests(10, 0)), row(unserved, &counts{Incomplete: 10})}, want: "error calls-fail 10 calls*last seen at the proxy of shop/web",
		},
		"abandoned calls that both proxies have seen": {
			rows: rows{row(served, &counts{Requests: 10, ServerErrors: 4, Abandoned: 4}), row(unserved, &counts{Incomplete: 4})}, want: "warning calls-fail 4 of 10",
		},
		"connections without an answer": {
			rows: rows{row(served, &counts{Connections: 9, FailedConnections: 9, Abandoned: 9})}, want: "warning calls-fail 9 of 9",
		},
		"denied connections":          {rows: rows{row(unserved, &counts{Connections: 9, DeniedConnections: 9, Incomplete: 12})}, want: "warning calls-denied 9 of 9"},
		"one call in a minute":        {rows: rows{row(unserved, slices.Repeat(append(repeat(5, nil), requests(1, 1)), 4)...)}, want: "error calls-fail 3 of 3"},
		"requests that never arrive":  {rows: rows{row(unserved, &counts{Incomplete: 10})}, want: "error calls-fail 10 calls"},
		"a denial among lost answers": {rows: rows{row(unserved, &counts{Connections: 9, DeniedConnections: 1, Incomplete: 9})}, want: "warning calls-fail 9 calls"},
		"a quiet edge":                {rows: rows{row(unserved, slices.Repeat([]*counts{requests(5, 1), nil, nil}, 4)...)}, want: "error calls-fail 3 of 15"},
		"a recent repair":             {rows: rows{row(served, requests(10, 0), requests(10, 10))}, want: "warning calls-failed 10 of 20*the latest calls work"},
		"an old outage":               {rows: rows{row(served, append(repeat(7, requests(10, 0)), requests(900, 900))...)}},
		"a failure after that":        {rows: rows{row(served, slices.Concat(repeat(1, requests(10, 1)), repeat(6, nil), repeat(1, requests(900, 900)))...)}},
		"an external service":         {rows: rows{row("shop/web shop/stripe shop/g", requests(9, 9))}, want: "error calls-fail*leaving the mesh"},
		"a caller outside":            {rows: rows{row("plaintext shop/orders", requests(9, 9))}, want: "error calls-fail*from plaintext*proxy of shop/orders"},
		"an unknown destination":      {rows: rows{row("shop/web unknown", &counts{Requests: 9, Denied: 9})}, want: "warning calls-denied*to an unknown destination*ztctl denied"},
		"denials of strangers":        {rows: rows{row("unknown shop/orders", &counts{Requests: 9, Denied: 9})}},
		"denials that are listed": {
			rows: rows{row(unserved, &counts{Requests: 9, Denied: 9})}, found: &ztv1.Diagnosis{Code: "calls-denied", Caller: "shop/web", Service: "shop/orders"},
		},
		"a Service whose workloads succeed": {rows: rows{row("shop/web shop/both", requests(5, 5)), row(served, requests(100, 0))}},
	} {
		f := newFleet(t)
		f.put("Workload", "orders2", "serves: [{name: http, port: 8080, protocol: http}]")
		f.put("Service", "both", "workloads: [orders, orders2]")
		var found []*ztv1.Diagnosis
		if c.found != nil {
			found = append(found, c.found)
		}
		got := why.FailedCalls(f.call, c.rows, found)
		if len(got) != min(len(c.want), 1) {
			t.Errorf("%s: got %v, want %q", name, got, c.want)
			continue
		}
		for _, d := range got {
			text := strings.Join([]string{d.Severity, d.Code, d.Message, d.Hint}, " ")
			if slices.ContainsFunc(strings.Split(c.want, "*"), func(part string) bool { return !strings.Contains(text, part) }) || d.Caller != c.rows[0].Caller {
				t.Errorf("%s: got %v, want %q", name, d, c.want)
			}
		}
	}
}
