package recovery

import (
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/controlplane/datadir"
)

// TestReleasedFiles reads a survivor's report and the record of an interrupted reseed, which release 624cc9fd wrote.
func TestReleasedFiles(t *testing.T) {
	const dir, server, epoch = datadir.Dir("testdata/624cc9fd"), "665dd69dcb061d3f003b70de0435499f", "2c2ba4a2db925b650b8665d5de114c9a"
	next := datadir.ServerFile{ID: "c102b448157125208bec4f38735d14c4", TrustDomain: "shop.example", Epoch: epoch}

	report, err := readReport(&datadir.Member{ServerFile: next}, dir.Path("report.json"))
	if diff := cmp.Diff(Survivor{
		Server: server, TrustDomain: "shop.example", Epoch: epoch, Voter: true, LastTerm: 5, LastIndex: 54, Revision: 42,
		When: time.Date(2026, 12, 29, 3, 3, 14, 400315845, time.UTC), From: dir.Path("report.json"),
	}, report); diff != "" || err != nil {
		t.Errorf("the report has the error %v and these differences (-want +got):\n%s", err, diff)
	}

	reseed := successor{dir: dir, prepared: datadir.Dir(dir.Reseed())}
	if agreed, err := reseed.load(); agreed || err != nil {
		t.Errorf("load returned %v and %v, want a reseed that can still be abandoned", agreed, err)
	}
	if diff := cmp.Diff(successorFile{Lost: server, Kept: "second/raft.lost-20261229T030316Z-665dd69d", New: next}, reseed.file); diff != "" {
		t.Errorf("the reseed (-want +got):\n%s", diff)
	}
}
