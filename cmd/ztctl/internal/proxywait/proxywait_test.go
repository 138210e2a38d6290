package proxywait

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func blockReceipt(denying uint32, complete bool) *ztv1.WatchReceiptResponse {
	return &ztv1.WatchReceiptResponse{
		Revision: 7, Complete: complete, Counts: &ztv1.ReceiptCounts{Affected: 2, Unconfirmed: 2}, Blocks: &ztv1.BlockReceipt{Callees: 2, Denying: denying},
		Proxies: []*ztv1.ProxyReceipt{{Workload: "shop/orders", Instance: "a", State: "unconfirmed", DeniesBlocked: true}},
	}
}

// TestBlocksNote checks that a waiting command reports the Blocks once, and only if all callees are ahead of the revision.
func TestBlocksNote(t *testing.T) {
	const note = "the blocked calls are already denied by 2 of 2 callee proxies; waiting for the rest of revision 7\n"
	for name, c := range map[string]struct {
		receipts []*ztv1.WatchReceiptResponse
		want     string
	}{
		"ahead":    {[]*ztv1.WatchReceiptResponse{blockReceipt(1, false), blockReceipt(2, false), blockReceipt(2, false)}, note},
		"partly":   {[]*ztv1.WatchReceiptResponse{blockReceipt(1, false)}, ""},
		"complete": {[]*ztv1.WatchReceiptResponse{blockReceipt(2, false), blockReceipt(2, true)}, ""},
	} {
		synctest.Test(t, func(t *testing.T) {
			var out strings.Builder
			p := &receiptProgress{app: &app.App{Err: &out}}
			for _, r := range c.receipts {
				p.show(r)
			}
			time.Sleep(2 * blocksNoteDelay)
			if p.clear(); out.String() != c.want {
				t.Errorf("%s: got %q, want %q", name, out.String(), c.want)
			}
		})
	}
}

func TestPrintOvertakingBlock(t *testing.T) {
	var out strings.Builder
	if err := PrintReceipt(&app.App{Out: &out}, blockReceipt(1, false)); err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{"unconfirmed", "already denies the blocked calls", "by 1 of 2 callee proxies; other effects"} {
		if !strings.Contains(out.String(), want) {
			t.Errorf("the receipt lacks %q:\n%s", want, &out)
		}
	}
}
