package proxywait

import (
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestPrintOpenStreams uses a receipt that lists no proxy, as is the case if more than 100 have confirmed the revision.
func TestPrintOpenStreams(t *testing.T) {
	var out strings.Builder
	err := PrintReceipt(&app.App{Out: &out}, &ztv1.WatchReceiptResponse{Revision: 7, OpenStreamsOmitted: 2, OpenStreams: []*ztv1.OpenStreams{
		{Workload: "shop/orders", Port: "http", Cause: "not-continuous"},
		{Workload: "shop/web", ExternalService: "shop/pay", Cause: "proxy"},
		{Workload: "shop/web", Port: "http", Cause: "not-continuous"},
		{Workload: "shop/web", Port: "rpc", Cause: "from a newer server"},
	}})
	for _, want := range []string{"on shop/orders:http, shop/web:http; set", "the calls from shop/web to shop/pay;", "on shop/web:rpc\n", `2 other ports; "ztctl receipt 7 --all"`} {
		if err != nil || !strings.Contains(out.String(), want) {
			t.Errorf("got %q and the error %v, want %q", &out, err, want)
		}
	}
}
