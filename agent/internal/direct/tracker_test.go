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
	rejected []intercept.Flow

	verdict   *ztv1.ConnectionVerdict
	serverErr error
	asked     *ztv1.OpenConnections
}

func newFakeHost(t *testing.T) *fakeHost {
	flow := intercept.Flow{Local: netip.MustParseAddrPort("10.0.0.3:5432"), Peer: netip.MustParseAddrPort("10.0.0.2:40000")}
	return &fakeHost{dir: t.TempDir(), now: time.Unix(1e9, 0), open: []connection{{Flow: flow, port: 5432}}}
}

func (*fakeHost) State() intercept.State { return intercept.State{Version: 1} }

func (*fakeHost) Changed() <-chan struct{} { return nil }

func (h *fakeHost) Reject(flows []intercept.Flow) error {
	h.rejected = flows
	return nil
}

func (h *fakeHost) connections(intercept.State, map[netip.AddrPort]passedCalls) ([]connection, error) {
	return slices.Clone(h.open), nil
}

func (h *fakeHost) close(_, _ netip.AddrPort) error {
	if h.closeErr == nil {
		h.open = nil
	}
	return h.closeErr
}

// start returns a new Tracker, as after a restart of the agent.
func (h *fakeHost) start() *Tracker {
	log, now := slog.New(slog.DiscardHandler), func() time.Time { return h.now }
	t := NewTracker(Options{
		Table: h, Loaded: func() bool { return true }, Disk: datadir.NewDisk(datadir.Dir(h.dir), log, now), Logger: log, Now: now,
		Hosts: func() (map[netip.Addr][]string, []string) { return nil, nil },
		Evaluate: func(_ context.Context, req *ztv1.EvaluateConnectionsRequest) (*ztv1.EvaluateConnectionsResponse, error) {
			resp := &ztv1.EvaluateConnectionsResponse{}
			for _, h.asked = range req.Connections {
				resp.Verdicts = append(resp.Verdicts, h.verdict)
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
	if h.open = nil; tracker.check(t.Context()) != nil || len(h.rejected) != 0 {
		t.Errorf("the rules still reject the closed connection %v", h.rejected)
	}
}
