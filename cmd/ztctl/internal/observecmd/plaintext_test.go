package observecmd

import (
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestPrintPlaintext checks the output of `ztctl plaintext` for ports with and without callers, and when the
// servers' data is incomplete.
func TestPrintPlaintext(t *testing.T) {
	now := time.Date(2026, 3, 4, 12, 0, 0, 0, time.UTC)
	at := func(ago time.Duration) *timestamppb.Timestamp { return timestamppb.New(now.Add(-ago)) }
	exception := func(name string) []*ztv1.PlaintextException {
		return []*ztv1.PlaintextException{{Name: name, Owner: "storefront", Until: at(-24 * time.Hour)}}
	}
	resp := &ztv1.ListPlaintextResponse{
		Ports: []*ztv1.PlaintextPort{
			{Workload: "shop/db", Port: "pg", Exceptions: exception("shop/db")},
			{Workload: "shop/orders", Port: "http", Exceptions: exception("shop/moving"), Callers: []*ztv1.PlaintextCaller{
				{Address: "192.0.2.7", Workloads: []string{"shop/cart", "shop/web"}, Exception: "shop/moving", Count: 12, Last: at(3 * time.Minute)},
				{Address: "198.51.100.1", Count: 1, Last: at(50 * time.Hour)},
			}},
		},
		KnownSince: at(72 * time.Hour),
	}
	show := func() (string, string) {
		var out, errs strings.Builder
		a := runner{&app.App{Out: &out, Err: &errs, Now: func() time.Time { return now }}}
		if err := a.printPlaintext(resp, now.Add(-168*time.Hour)); err != nil {
			t.Fatal(err)
		}
		return out.String(), errs.String()
	}
	const wantOut = `PORT               ADDRESS        WORKLOAD              COUNT   AGO   EXCEPTION     UNTIL
shop/orders:http   192.0.2.7      shop/cart, shop/web   12      3m    shop/moving   2026-03-05T12:00:00Z
shop/orders:http   198.51.100.1   -                     1       2d    -             -
shop/db:pg has received no plaintext calls in the last 3d (exception shop/db, owned by storefront, expires 2026-03-05T12:00:00Z)
`
	const wantErr = `calls before 2026-03-01T12:00:00Z may be missing, because a server started at that time and has no earlier data
hint: to close a port, remove its Exception from your files, then run "ztctl apply -f DIR"
`
	if out, errs := show(); out != wantOut || errs != wantErr {
		t.Errorf("got\n%s%s\nwant\n%s%s", out, errs, wantOut, wantErr)
	}
	resp.Unreachable = []string{"s2"}
	if out, errs := show(); !strings.Contains(out, "shop/db:pg has no known plaintext calls in the last 3d, but the data is incomplete") || strings.Contains(errs, "hint:") {
		t.Errorf("while a server does not answer:\n%s%s", out, errs)
	}
}
