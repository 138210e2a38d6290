package direct

import (
	"context"
	"errors"
	"log/slog"
	"net/netip"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/agent/intercept"
	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// fakeHost is a host with one inbound connection, its rules, and a server that returns a fixed verdict.
type fakeHost struct {
	dir      string
	now      time.Time
	open     []connection
	closeErr error
	scanErr  error
	repaired bool
	rejected []intercept.Flow

	verdict    *ztv1.ConnectionVerdict
	serverErr  error
	asked      *ztv1.OpenConnections
	deniedHost string // the server terminates the connections to this name
}

func newFakeHost(t *testing.T) *fakeHost {
	flow := intercept.Flow{Local: netip.MustParseAddrPort("10.0.0.3:5432"), Peer: netip.MustParseAddrPort("10.0.0.2:40000")}
	return &fakeHost{dir: t.TempDir(), now: time.Unix(1e9, 0), open: []connection{{Flow: flow, port: 5432}}}
}

func (h *fakeHost) State() intercept.State {
	return intercept.State{Version: 1, Repaired: h.repaired, Rules: intercept.Rules{Served: map[uint16]uint16{5432: 15432}}}
}

func (*fakeHost) Changed() <-chan struct{} { return nil }

func (*fakeHost) KeepDirect([]intercept.Flow) error { return nil }

func (h *fakeHost) Reject(flows []intercept.Flow) error {
	h.rejected = flows
	return nil
}

func (h *fakeHost) connections(intercept.State, map[ends]passedEntry) ([]connection, error) {
	if h.scanErr != nil {
		return nil, h.scanErr
	}
	return slices.Clone(h.open), nil
}

func (h *fakeHost) close(local, peer netip.AddrPort) error {
	if h.closeErr != nil {
		return h.closeErr
	}
	if h.open = slices.DeleteFunc(h.open, func(c connection) bool { return c.Local == local && c.Peer == peer }); len(h.open) == 0 {
		h.open = nil
	}
	return nil
}

// start returns a new Tracker, as after a restart of the agent.
func (h *fakeHost) start() *Tracker {
	log, now := slog.New(slog.DiscardHandler), func() time.Time { return h.now }
	t := NewTracker(Options{
		Table: h, Loaded: func() bool { return true }, Disk: datadir.NewDisk(datadir.Dir(h.dir), log, now), Logger: log, Now: now,
		Hosts:  func() (map[netip.Addr][]string, []string) { return nil, nil },
		NameOf: func(netip.Addr) string { return "" }, Authorized: func(_, _ netip.AddrPort) bool { return false },
		Evaluate: func(_ context.Context, req *ztv1.EvaluateConnectionsRequest) (*ztv1.EvaluateConnectionsResponse, error) {
			resp := &ztv1.EvaluateConnectionsResponse{}
			for _, h.asked = range req.Connections {
				verdict := h.verdict
				if slices.Contains(h.asked.Hosts, h.deniedHost) {
					verdict = &ztv1.ConnectionVerdict{Action: ztv1.ConnectionAction_CONNECTION_ACTION_TERMINATE}
				}
				resp.Verdicts = append(resp.Verdicts, verdict)
			}
			return resp, h.serverErr
		},
	})
	t.host = h
	return t
}

func TestNoVerdict(t *testing.T) {
	for name, serverErr := range map[string]error{"no server": status.Error(codes.Unavailable, "down"), "a server without a leader": nil} {
		h := newFakeHost(t)
		h.verdict, h.serverErr = &ztv1.ConnectionVerdict{}, serverErr
		if err := h.start().Sync(t.Context()); err == nil || h.open == nil {
			t.Errorf("%s: got the error %v and the connections %v, want an error and an open connection", name, err, h.open)
		}
	}
}

func TestExpirationAfterRestart(t *testing.T) {
	h := newFakeHost(t)
	h.verdict = &ztv1.ConnectionVerdict{Action: ztv1.ConnectionAction_CONNECTION_ACTION_KEEP, Until: timestamppb.New(h.now.Add(time.Hour))}
	if err := h.start().Sync(t.Context()); err != nil {
		t.Fatal(err)
	}
	h.serverErr = status.Error(codes.Unavailable, "down")
	for _, wantOpen := range []bool{true, false} {
		h.now = h.now.Add(45 * time.Minute)
		if err := h.start().Sync(t.Context()); err == nil || (h.open != nil) != wantOpen {
			t.Errorf("got the error %v and the connections %v, want an error and open = %t", err, h.open, wantOpen)
		}
	}
}

// TestOlderServers checks that the agent confirms changes without verdicts, and asks upgraded servers for tolerance.
func TestOlderServers(t *testing.T) {
	h := newFakeHost(t)
	h.serverErr = status.Error(codes.Unimplemented, "unknown method")
	if err := h.start().Sync(t.Context()); err != nil || h.asked.Tolerance != nil {
		t.Fatalf("got the error %v after the request %v", err, h.asked)
	}
	h.verdict, h.serverErr = &ztv1.ConnectionVerdict{Action: ztv1.ConnectionAction_CONNECTION_ACTION_KEEP}, nil
	for _, want := range []bool{true, false} { // the spec has allowed the connection after the first request
		if err := h.start().Sync(t.Context()); err != nil || (h.asked.Tolerance != nil) != want {
			t.Errorf("got the error %v after the request %v, want tolerance = %t", err, h.asked, want)
		}
	}
}

func TestKernelCannotCloseSockets(t *testing.T) {
	h := newFakeHost(t)
	h.verdict, h.closeErr = &ztv1.ConnectionVerdict{Action: ztv1.ConnectionAction_CONNECTION_ACTION_TERMINATE}, errors.ErrUnsupported
	tracker := h.start()
	if err := tracker.Sync(t.Context()); err != nil || len(h.rejected) != 1 {
		t.Fatalf("got the error %v, and the rules reject %v", err, h.rejected)
	}
	if h.asked = nil; tracker.check(t.Context()) != nil || h.asked != nil || len(h.rejected) != 1 {
		t.Errorf("the connection was reported again as %v, and the rules reject %v", h.asked, h.rejected)
	}
	h.rejected, h.serverErr = nil, status.Error(codes.Unavailable, "down")
	if tracker = h.start(); tracker.check(t.Context()) != nil || len(h.rejected) != 1 {
		t.Errorf("after a restart without a server, the rules reject %v", h.rejected)
	}
	if h.open = nil; tracker.check(t.Context()) != nil || len(h.rejected) != 0 {
		t.Errorf("the rules still reject the closed connection %v", h.rejected)
	}
}

func TestScanErrors(t *testing.T) {
	h := newFakeHost(t)
	h.verdict = &ztv1.ConnectionVerdict{Action: ztv1.ConnectionAction_CONNECTION_ACTION_KEEP, Until: timestamppb.New(h.now.Add(time.Hour))}
	tracker, transient := h.start(), errors.New("too many open files")
	for i, step := range []struct {
		scanErr error
		wantErr bool
	}{{errors.ErrUnsupported, false}, {transient, true}, {nil, false}, {errors.ErrUnsupported, true}, {transient, true}} {
		h.scanErr = step.scanErr
		if err := errors.Join(tracker.check(t.Context()), tracker.Sync(t.Context())); (err != nil) != step.wantErr || h.open == nil {
			t.Fatalf("step %d: got the error %v and the connections %v", i, err, h.open)
		}
	}
	h.now, h.serverErr = h.now.Add(2*time.Hour), status.Error(codes.Unavailable, "down")
	if err := tracker.Sync(t.Context()); err == nil || h.open != nil {
		t.Errorf("after the permission has expired, got the error %v and the connections %v", err, h.open)
	}
}

func TestOlderServerAfterVerdict(t *testing.T) {
	h := newFakeHost(t)
	h.verdict = &ztv1.ConnectionVerdict{Action: ztv1.ConnectionAction_CONNECTION_ACTION_KEEP}
	if err := h.start().Sync(t.Context()); err != nil {
		t.Fatal(err)
	}
	h.serverErr = status.Error(codes.Unimplemented, "unknown method")
	if err := h.start().Sync(t.Context()); err == nil || h.open == nil {
		t.Errorf("got the error %v and the connections %v, want an error and an open connection", err, h.open)
	}
}

// TestTolerance checks that a tolerated connection survives a scan that misses it, but shelters no newer connection.
func TestTolerance(t *testing.T) {
	h := newFakeHost(t)
	h.verdict = &ztv1.ConnectionVerdict{Action: ztv1.ConnectionAction_CONNECTION_ACTION_KEEP, Tolerance: &ztv1.Tolerance{Evaluated: true}}
	tracker, old, leaked := h.start(), h.open[0], h.open[0]
	leaked.Peer = netip.AddrPortFrom(old.Peer.Addr(), 40001)
	for _, h.open = range [][]connection{{old}, nil, {old, leaked}} {
		if err := tracker.check(t.Context()); err != nil {
			t.Fatal(err)
		}
		h.repaired = true
	}
	if h.asked.Tolerance == nil || !slices.Equal(h.open, []connection{old}) {
		t.Errorf("got the connections %v after the request %v, want only the tolerated one", h.open, h.asked)
	}
	h.open = nil
	for range 2 {
		if h.now = h.now.Add(2 * toleranceLinger); tracker.check(t.Context()) != nil {
			t.Fatal("the check failed")
		}
	}
	if len(tracker.groups) > 0 {
		t.Error("the tolerance outlasts its connections")
	}
}

func TestPassedConnectionsToOneAddress(t *testing.T) {
	h := newFakeHost(t)
	h.open, h.deniedHost = nil, "b.example"
	h.verdict = &ztv1.ConnectionVerdict{Action: ztv1.ConnectionAction_CONNECTION_ACTION_KEEP}
	tracker := h.start()
	for i, host := range []string{"a.example", "b.example"} {
		flow := intercept.Flow{Local: netip.AddrPortFrom(netip.MustParseAddr("10.0.0.3"), uint16(40000+i)), Peer: netip.MustParseAddrPort("192.0.2.1:443")}
		h.open = append(h.open, connection{Flow: flow, outbound: true, port: 443, envoy: netip.MustParseAddrPort("127.0.0.1:15001"), passedAs: "tls", host: host})
		tracker.RestorePassed(PassedConnection{flow.Local, flow.Peer, "tls", host})
	}
	for range 3 {
		if err := tracker.Sync(t.Context()); err != nil || len(h.open) != 1 || h.open[0].host != "a.example" {
			t.Fatalf("got the error %v and the connections %v, want only the one to a.example", err, h.open)
		}
	}
	if got := tracker.Passed(); len(got) != 1 || got[0].Host != "a.example" {
		t.Errorf("the tracker lists %v, want only the open connection", got)
	}
}

// TestBriefConnections checks that the agent reports a new connection as brief, and checks it again soon.
func TestBriefConnections(t *testing.T) {
	h := newFakeHost(t)
	h.verdict = &ztv1.ConnectionVerdict{Action: ztv1.ConnectionAction_CONNECTION_ACTION_KEEP}
	tracker, start := h.start(), h.now
	for _, want := range []bool{true, false} {
		if err := tracker.check(t.Context()); err != nil || h.asked.Brief != want || h.now.Sub(start) > briefTime {
			t.Errorf("after %v: got the error %v and the request %v, want brief = %t", h.now.Sub(start), err, h.asked, want)
		}
		h.now = tracker.due
	}
}
