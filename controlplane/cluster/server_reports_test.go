package cluster

import (
	"testing"
	"time"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestPeerReportsLeader checks that a report counts only if it is recent and the peer has a newer state.
func TestPeerReportsLeader(t *testing.T) {
	now := time.Now()
	for name, tt := range map[string]struct {
		leader  string
		applied uint64
		format  uint32
		age     time.Duration
		want    bool
	}{
		"a newer state":    {"new", 11, 7, 0, true},
		"the same state":   {"new", 10, 7, 0, false},
		"an older state":   {"new", 9, 7, 0, false},
		"another leader":   {"other", 11, 7, 0, false},
		"no leader":        {"", 11, 7, 0, false},
		"an old report":    {"new", 11, 7, time.Minute, false},
		"an older release": {"new", 11, 6, 0, false},
	} {
		c := New(Config{Now: func() time.Time { return now }})
		c.peers["silent"] = &peer{}
		c.peers["member"] = &peer{report: &report{
			GetReportResponse: &ztv1.GetReportResponse{Leader: tt.leader, AppliedIndex: tt.applied, Format: tt.format}, received: now.Add(-tt.age),
		}}
		if got := c.PeerReportsLeader("new", 10); got != tt.want {
			t.Errorf("%s: got %t, want %t", name, got, tt.want)
		}
	}
}
