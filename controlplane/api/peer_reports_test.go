package api

import (
	"testing"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestReportOmitsRemovedLeader checks that a server stops reporting its leader when the leader's record is deleted,
// although Raft still follows that leader.
func TestReportOmitsRemovedLeader(t *testing.T) {
	l, leader := newFakeLog(t), serverIDs[1]
	s := newServer(l)
	s.cfg.Cluster = fixtureCluster{}
	wantLeader := func(want string) {
		t.Helper()
		if r, err := s.GetReport(t.Context(), &ztv1.GetReportRequest{}); err != nil || r.Leader != want {
			t.Errorf("got %v and the error %v, want the leader %q", r, err, want)
		}
	}
	for _, id := range serverIDs {
		l.put(t, &logv1.Entry{Op: &logv1.Entry_PutServer{PutServer: &logv1.PutServer{Server: &logv1.Server{Id: id}}}})
	}
	wantLeader(leader)
	l.put(t, &logv1.Entry{Op: &logv1.Entry_DeleteServer{DeleteServer: &logv1.DeleteServer{Id: leader}}})
	wantLeader("")
}
