package main

import (
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane"
)

func TestRecoveryPlanIsPrintedOnce(t *testing.T) {
	for _, prompted := range []bool{false, true} {
		var out strings.Builder
		done := controlplane.Recovered{Done: true}
		if prompted {
			if err := confirm(strings.NewReader("yes\n"), &out, done); err != nil {
				t.Fatal(err)
			}
		}
		if err := printRecovered(&out, "ztd run", done, prompted); err != nil || strings.Count(out.String(), "may be lost:") != 1 {
			t.Errorf("prompted: %v: got the error %v and this output, want the plan once:\n%s", prompted, err, &out)
		}
	}
}
