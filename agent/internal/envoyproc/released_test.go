package envoyproc

import (
	"os"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
)

// TestReleasedRecord reads the arguments of an Envoy that an agent of release c678d4a8 started. An upgraded agent adopts
// such a process.
func TestReleasedRecord(t *testing.T) {
	arguments, err := os.ReadFile("../../testdata/c678d4a8/envoy-arguments")
	if err != nil {
		t.Fatal(err)
	}
	got, ok := parseRecord(string(arguments))
	if diff := cmp.Diff(Record{
		DataDir: "/srv/orders", Inode: "2d-c1", Instance: "439326a40eedabf41cfd853ddcc3b14b", Started: 1799062526647,
		Lifeline: [2]uint16{40598, 42893}, Intercepts: true, DerivedHeap: 12636768256,
		Sockets:  Sockets{AdminSocket: datadir.AdminSocket, ResetSocket: datadir.TerminateSocket},
		Identity: Identity{Executable: "65e8fd8-e4cfd84c", Arguments: "37d2e40c89233a60", Bootstrap: "6c2c2b3d4e7b186a"},
	}, got); diff != "" || !ok {
		t.Errorf("parseRecord returned %t and these differences (-want +got):\n%s", ok, diff)
	}
}

// TestReleasedRoles checks the names by which release c678d4a8 marks the roles of the two Envoy processes of an upgrade.
func TestReleasedRoles(t *testing.T) {
	got := []string{datadir.NewAdminSocket, datadir.NewResetSocket, datadir.NewChecksSocket, datadir.NewBootstrapName, datadir.OldAdminSocket, datadir.OldResetSocket}
	want := []string{"new-admin.sock", "new-reset.sock", "new-check.sock", "new-bootstrap.json", "old-admin.sock", "old-reset.sock"}
	if !slices.Equal(got, want) {
		t.Errorf("got the names %q, want %q", got, want)
	}
}
