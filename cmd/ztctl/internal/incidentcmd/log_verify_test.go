package incidentcmd

import (
	"io"
	"testing"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
)

// TestReleasedExport verifies an audit log that release 624cc9fd exported. The head's hash covers all fields of all records.
func TestReleasedExport(t *testing.T) {
	chain, err := (runner{&app.App{Out: io.Discard}}).readExports([]string{"../../testdata/624cc9fd/audit.jsonl"})
	if err != nil {
		t.Fatal(err)
	}
	if want := "40:52f1412c8317cd03a99ad59cc3d43560c37127cda063afd16b92246792d5ce89"; chain.First() != 1 || chain.Head() != want {
		t.Errorf("the export has the records from %d to %s, want 1 to %s", chain.First(), chain.Head(), want)
	}
}
