package logins

import (
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// stateWithPeer returns a state with the servers "self" and "peer". The peer reads the given format.
func stateWithPeer(t *testing.T, format uint32) *state.State {
	t.Helper()
	st := state.New()
	for _, e := range []*logv1.Entry{
		{Op: &logv1.Entry_Init{Init: &logv1.Init{TrustDomain: "corp.example", ClusterId: "c", Admin: &logv1.Admin{Name: "root", Role: "admin"}}}},
		{Op: &logv1.Entry_PutServer{PutServer: &logv1.PutServer{Server: &logv1.Server{Id: "self", Format: state.Format}}}},
		{Op: &logv1.Entry_PutServer{PutServer: &logv1.PutServer{Server: &logv1.Server{Id: "peer", Format: format}}}},
	} {
		e.Format, e.When = state.FormatOf(e), timestamppb.Now()
		var r state.Result
		if st, r = state.Apply(st, st.Index()+1, e); r.Err != nil {
			t.Fatal(r.Err)
		}
	}
	return st
}

// TestHandoverWaitsForPull checks that a new leader keeps waiting for as long as refresh tokens arrive.
func TestHandoverWaitsForPull(t *testing.T) {
	t.Parallel()
	st, longAgo := stateWithPeer(t, state.Format), time.Now().Add(-time.Hour)
	m := &Manager{cfg: Config{Self: "self", Peers: onePeer{}, Term: func() uint64 { return 1 }}}
	m.mayRecheck(st)
	m.rechecker.since = longAgo
	m.sources.update("peer", func(s *source) { s.partial = time.Now().Add(time.Hour) })
	if m.mayRecheck(st)(entry{}) {
		t.Error("the leader rechecks while a pull makes progress")
	}
	m.sources.update("peer", func(s *source) { s.partial = longAgo })
	if !m.mayRecheck(st)(entry{}) {
		t.Error("the leader still waits for a pull that has stalled")
	}
}

// TestRechecksAfterDowngrade checks that a follower rechecks only the refresh tokens that no other server has.
func TestRechecksAfterDowngrade(t *testing.T) {
	t.Parallel()
	st, term := stateWithPeer(t, state.ReplicatedSessions.Format()-1), uint64(0)
	m := &Manager{cfg: Config{Self: "self", Peers: onePeer{}, Term: func() uint64 { return term }}}
	session := func(second int64) *edgev1.Session {
		return &edgev1.Session{Sequence: uint64(second), RefreshToken: "token", Redeemed: timestamppb.New(time.Unix(second, 0))}
	}
	for name, c := range map[string]struct {
		own, from *edgev1.Session
		want      bool
	}{
		"another server's login":         {nil, session(1), false},
		"a login that was copied":        {session(1), session(1), false},
		"a login since the downgrade":    {session(2), nil, true},
		"a login with an outdated copy":  {session(2), session(1), true},
		"a login that a copy supersedes": {session(1), session(2), false},
	} {
		e := entry{Session: c.own}
		if c.from != nil {
			e.absorb(c.from, time.Minute)
		}
		if got := m.mayRecheck(st)(e); got != c.want {
			t.Errorf("a follower rechecks %s: %t, want %t", name, got, c.want)
		}
	}
	term = 1
	m.mayRecheck(st)
	m.rechecker.since = time.Now().Add(-time.Hour)
	if !m.mayRecheck(st)(entry{Session: &edgev1.Session{Replicated: true}}) {
		t.Error("the leader does not recheck a copy")
	}
}

// TestRejectionOfEarlierRotation checks that a late result does not erase a refresh token that has arrived in the meantime.
func TestRejectionOfEarlierRotation(t *testing.T) {
	t.Parallel()
	cfg := Config{Dir: t.TempDir(), Now: time.Now}
	m := &Manager{cfg: cfg, sessions: newSessionStore(cfg, "")}
	asked := entry{Session: &edgev1.Session{RefreshToken: "first", Redeemed: timestamppb.Now()}, id: "id"}
	rotated := &edgev1.Session{RefreshToken: "second", Redeemed: asked.Redeemed, Rotations: 1}
	m.sessions.put(entry{Session: rotated, id: asked.id}, true)
	current := m.record(state.New(), nil, asked, verdict{end: "rejected", rejected: true}, time.Minute)
	if got, _ := m.sessions.get(asked.id); current || !proto.Equal(got.Session, rotated) {
		t.Errorf("the rejection counts: %t, and leaves %v, want %v", current, got.Session, rotated)
	}
}
