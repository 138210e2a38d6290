package rolloutcmd

import (
	"bytes"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func TestPeopleGetColourAndProgramsDoNot(t *testing.T) {
	changes := []*ztv1.Change{{Action: "change", Kind: "Grant", Namespace: "shop", Name: "g", Before: "a: 1\n", After: "a: 2\n"}}
	for _, color := range []bool{true, false} {
		var out bytes.Buffer
		(runner{&app.App{Out: &out, Color: color}}).printChanges(changes)
		plain := strings.NewReplacer(app.Red, "", app.Green, "", app.Bold, "", "\x1b[0m", "").Replace(out.String())
		if want := "~ Grant shop/g\n    @@ -1,1 +1,1 @@\n    -a: 1\n    +a: 2\n0 added, 1 changed, 0 removed\n"; plain != want {
			t.Errorf("got:\n%s\nwant:\n%s", plain, want)
		}
		if got := plain != out.String(); got != color {
			t.Errorf("coloured = %v, want %v", got, color)
		}
	}
}
