package api

import (
	"testing"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestDirectRecordsOfOtherServers checks that the caller filter applies to the name that a record gets when it is read.
func TestDirectRecordsOfOtherServers(t *testing.T) {
	t.Parallel()
	f := newDirectFixture(t, "team/a")
	v, err := f.cfg.Views.At(f.log.State())
	if err != nil {
		t.Fatal(err)
	}
	everything := func(...string) bool { return true }
	for caller, want := range map[string]int{"team/a": 1, "team/elsewhere": 0} {
		req, got := &ztv1.ListDecisionsRequest{Caller: caller}, 0
		direct := newDirectCallers(f.log.State(), v.Index, selectRecords(req, v.Index, everything, false, func(records []*ztv1.DecisionRecord) error {
			got += len(records)
			return nil
		}))
		record := &ztv1.DecisionRecord{Direct: true, Plaintext: true, Tcp: true, Source: "10.0.0.2", Service: "db/pg", Port: "pg"}
		if selectRecords(req, v.Index, everything, true, direct.add)([]*ztv1.DecisionRecord{record}) != nil || direct.finish() != nil || got != want {
			t.Errorf("%s: got %d records, want %d", caller, got, want)
		}
	}
}
