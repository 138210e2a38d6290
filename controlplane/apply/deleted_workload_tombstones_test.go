package apply

import (
	"strconv"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// TestRecentLifetimes checks the cached results while small and large revisions are added and become old.
func TestRecentLifetimes(t *testing.T) {
	st, now := state.New(), time.Date(2026, 11, 1, 12, 0, 0, 0, time.UTC)
	commit := func(e *logv1.Entry) {
		e.Format, e.When = state.Format, timestamppb.New(now)
		var result state.Result
		if st, result = state.Apply(st, st.Index()+1, e); result.Err != nil {
			t.Fatal(result.Err)
		}
	}
	commit(&logv1.Entry{Op: &logv1.Entry_Init{Init: &logv1.Init{
		TrustDomain: "shop.example", ClusterId: "c", Roots: [][]byte{[]byte("root")}, Admin: &logv1.Admin{Name: "a", Role: "admin"},
	}}})
	var lifetimes RecentLifetimes
	for n, step := range []struct {
		segments         int
		after, ttl, want time.Duration
	}{
		{largeRevision, 0, 3 * time.Hour, 0},
		{largeRevision, 0, time.Hour, 3 * time.Hour},
		{1, time.Minute, time.Minute, 3 * time.Hour},
		{1, maxSVIDTTL, time.Hour, time.Hour},
	} {
		now = now.Add(step.after)
		document, _ := proto.Marshal(&ztv1.Document{Spec: &ztv1.Document_Segment{Segment: &ztv1.Segment{SvidTtl: durationpb.New(step.ttl)}}})
		change := &logv1.Apply{ValidatedAt: st.Revision()}
		for i := range step.segments {
			key := &logv1.Key{Kind: spec.KindSegment, Namespace: spec.MeshNamespace, Name: "s" + strconv.Itoa(i)}
			change.Puts = append(change.Puts, &logv1.Put{Key: key, Document: document})
		}
		commit(&logv1.Entry{Op: &logv1.Entry_Apply{Apply: change}})
		if cached, fresh := lifetimes.Longest(st, now), LongestRecentLifetime(st, now); cached != step.want || fresh != step.want {
			t.Errorf("step %d: got %v with the cache and %v without it, want %v", n, cached, fresh, step.want)
		}
	}
	if len(lifetimes.large) != 0 {
		t.Errorf("%d old revisions are still cached", len(lifetimes.large))
	}
}
