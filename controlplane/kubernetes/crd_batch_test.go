package kubernetes

import (
	"fmt"
	"testing"
	"time"

	"k8s.io/apimachinery/pkg/types"
)

// TestBatchEnds checks that a batch stays open while objects keep arriving, but no longer than maxBatch.
func TestBatchEnds(t *testing.T) {
	began := time.Unix(1e9, 0)
	now := began
	a := newApplier(&cluster{cfg: Config{Now: func() time.Time { return now }}}, nil)
	var docs []*document
	add := func() time.Duration {
		d := &document{}
		d.UID = types.UID(fmt.Sprint(len(docs)))
		docs = append(docs, d)
		return a.batchEnds(docs)
	}
	for add() > 0 && len(docs) < 100 {
		now = now.Add(quiet / 2)
	}
	if took := now.Sub(began); took != maxBatch {
		t.Errorf("a batch without a pause took %v, want %v", took, maxBatch)
	}
	if got := add(); got != quiet {
		t.Errorf("the next batch waits for %v, want %v", got, quiet)
	}
	now, docs[0].Status.Revision = now.Add(quiet), 7
	if got := a.batchEnds(docs); got > 0 {
		t.Errorf("a change of the status prolongs the batch by %v", got)
	}
}
