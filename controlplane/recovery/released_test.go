package recovery

import (
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/controlplane/datadir"
)

// TestReleasedFiles reads a survivor's report and the record of an interrupted reseed, which each release wrote.
func TestReleasedFiles(t *testing.T) {
	for release, c := range map[string]struct {
		survivor   Survivor
		next, kept string
	}{
		"624cc9fd": {Survivor{
			Server: "665dd69dcb061d3f003b70de0435499f", Epoch: "2c2ba4a2db925b650b8665d5de114c9a", LastIndex: 54, Revision: 42,
			When: time.Date(2026, 12, 29, 3, 3, 14, 400315845, time.UTC),
		}, "c102b448157125208bec4f38735d14c4", "second/raft.lost-20261229T030316Z-665dd69d"},
		"c678d4a8": {Survivor{
			Server: "b8926ab402ac8ec9d72e00b1b6224a8b", Epoch: "5e202f7113107b58366c7045adf00960", LastIndex: 62, Revision: 49,
			When: time.Date(2027, 1, 4, 11, 35, 52, 970500009, time.UTC),
		}, "b09058e17d7ac2f7b39d23507f73642d", "second/raft.lost-20270104T113554Z-b8926ab4"},
	} {
		t.Run(release, func(t *testing.T) { testReleasedFiles(t, datadir.Dir("testdata/"+release), c.survivor, c.next, c.kept) })
	}
}

func testReleasedFiles(t *testing.T, dir datadir.Dir, want Survivor, nextID, kept string) {
	want.TrustDomain, want.Voter, want.LastTerm, want.From = "shop.example", true, 5, dir.Path("report.json")
	next := datadir.ServerFile{ID: nextID, TrustDomain: "shop.example", Epoch: want.Epoch}

	report, err := readReport(&datadir.Member{ServerFile: next}, dir.Path("report.json"))
	if diff := cmp.Diff(want, report); diff != "" || err != nil {
		t.Errorf("the report has the error %v and these differences (-want +got):\n%s", err, diff)
	}

	reseed := successor{dir: dir, prepared: datadir.Dir(dir.Reseed())}
	if agreed, err := reseed.load(); agreed || err != nil {
		t.Errorf("load returned %v and %v, want a reseed that can still be abandoned", agreed, err)
	}
	if diff := cmp.Diff(successorFile{Lost: want.Server, Kept: kept, New: next}, reseed.file); diff != "" {
		t.Errorf("the reseed (-want +got):\n%s", diff)
	}
}
