package incidentcmd

import (
	"io"
	"testing"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
)

// TestReleasedExport verifies an audit log that each release exported. The head's hash covers all fields of all records.
func TestReleasedExport(t *testing.T) {
	for release, want := range map[string]string{
		"624cc9fd": "40:52f1412c8317cd03a99ad59cc3d43560c37127cda063afd16b92246792d5ce89",
		"c678d4a8": "48:4d633de928c06ec578f255f51d450217d4dc695a3a80cc9f4f531c1fa946dfb7",
	} {
		chain, err := (runner{&app.App{Out: io.Discard}}).readExports([]string{"../../testdata/" + release + "/audit.jsonl"})
		if err != nil {
			t.Fatal(err)
		}
		if chain.First() != 1 || chain.Head() != want {
			t.Errorf("the export of %s has the records from %d to %s, want 1 to %s", release, chain.First(), chain.Head(), want)
		}
	}
}
