package store

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
)

// TestPipelineEndsAfterRefusal checks that a pipeline returns an error after a response that rejects entries.
// Raft stops reading responses at that point but may still send a request, which must not block forever.
func TestPipelineEndsAfterRefusal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMesh(1)
		open := func(name string) *transport {
			cfg := Config{Address: name, Listener: m.listen(name), Dial: m.dialFrom(name)}
			return newTransport(cfg, newRaftLogger(slog.New(slog.DiscardHandler), time.Now), nil)
		}
		a, b := open("a"), open("b")
		stop := make(chan struct{})
		go func() {
			for {
				select {
				case call := <-b.Consumer():
					call.Respond(&raft.AppendEntriesResponse{}, nil)
				case <-stop:
					return
				}
			}
		}()
		p, err := a.AppendEntriesPipeline("b", "b")
		if err != nil {
			t.Fatal(err)
		}
		send := func() error {
			_, err := p.AppendEntries(&raft.AppendEntriesRequest{Term: 1}, &raft.AppendEntriesResponse{})
			return err
		}
		if err := send(); err != nil {
			t.Fatal(err)
		}
		if answer := <-p.Consumer(); answer.Response().Success {
			t.Fatal("the response is not the one that was sent")
		}
		for n := 0; send() == nil; n++ {
			if n > 10 {
				t.Fatal("the pipeline accepts entries after a refusal")
			}
		}
		if err := p.Close(); err != nil {
			t.Error(err)
		}
		close(stop)
		for _, tr := range []*transport{a, b} {
			if err := tr.Close(); err != nil {
				t.Error(err)
			}
		}
		time.Sleep(time.Minute) // fake time; lets in-flight data arrive so that its reader exits
	})
}

// TestCallsSurviveClosedConnections checks that no Raft call fails because its pooled connection was closed.
func TestCallsSurviveClosedConnections(t *testing.T) {
	t.Parallel()
	var last net.Conn
	open := func() *transport {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		tr := newTransport(Config{Address: l.Addr().String(), Listener: l, Now: time.Now, Dial: func(ctx context.Context, to string) (_ net.Conn, err error) {
			last, err = (&net.Dialer{}).DialContext(ctx, "tcp", to)
			return last, err
		}}, newRaftLogger(slog.New(slog.DiscardHandler), time.Now), nil)
		t.Cleanup(func() { tr.Close() })
		return tr
	}
	a, b := open(), open()
	go func() {
		for {
			select {
			case call := <-b.Consumer():
				call.Respond(struct{}{}, nil)
			case <-t.Context().Done():
				return
			}
		}
	}()
	to := b.LocalAddr()
	for name, call := range map[string]func() error{
		"AppendEntries": func() error {
			return a.AppendEntries("b", to, &raft.AppendEntriesRequest{}, &raft.AppendEntriesResponse{})
		},
		"RequestVote": func() error { return a.RequestVote("b", to, &raft.RequestVoteRequest{}, &raft.RequestVoteResponse{}) },
		"RequestPreVote": func() error {
			return a.RequestPreVote("b", to, &raft.RequestPreVoteRequest{}, &raft.RequestPreVoteResponse{})
		},
		"TimeoutNow": func() error { return a.TimeoutNow("b", to, &raft.TimeoutNowRequest{}, &raft.TimeoutNowResponse{}) },
	} {
		if err := call(); err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		last.Close()
		if err := call(); err != nil {
			t.Errorf("%s after its connection was closed: %v", name, err)
		}
	}
}

// TestLateSnapshot delivers an old snapshot to a follower that is up to date. The follower must keep the newer
// entries, both while its log still contains the snapshot's last entry and after it has compacted that entry.
func TestLateSnapshot(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, loopback())
	leader := c.begin("a", "b")
	follower := c.servers["b"]
	mustPut(t, leader, "old", "x")
	future := leader.raft.Snapshot()
	if err := future.Error(); err != nil {
		t.Fatal(err)
	}
	meta, r, err := future.Open()
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()
	snapshot := must(io.ReadAll(r))
	for i := range 2 * stable.TrailingEntries {
		mustPut(t, leader, fmt.Sprint("new", i), "x")
	}
	last := leader.raft.LastIndex()
	waitApplied(t, follower, last)

	for _, compacted := range []bool{false, true} {
		if compacted {
			if err := follower.raft.Snapshot().Error(); err != nil {
				t.Fatal(err)
			}
		}
		var resp raft.InstallSnapshotResponse
		err := leader.transport.InstallSnapshot("b", "b", &raft.InstallSnapshotRequest{
			RPCHeader:       raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte("a"), Addr: []byte("a")},
			SnapshotVersion: meta.Version, Term: leader.raft.CurrentTerm(), LastLogIndex: meta.Index, LastLogTerm: meta.Term,
			Configuration: raft.EncodeConfiguration(meta.Configuration), ConfigurationIndex: meta.ConfigurationIndex,
			Size: int64(len(snapshot)),
		}, &resp, bytes.NewReader(snapshot))
		if err != nil || !resp.Success {
			t.Fatalf("compacted=%t: the follower did not acknowledge the snapshot: %v", compacted, err)
		}
		if got := must(follower.disk.Log.LastIndex()); got != last || follower.raft.AppliedIndex() != last {
			t.Fatalf("compacted=%t: the follower has entries up to %d and has applied %d, want %d", compacted, got, follower.raft.AppliedIndex(), last)
		}
	}
	mustPut(t, leader, "after", "x")
	waitApplied(t, follower, leader.raft.LastIndex())
}

// TestRestartedFollowerCatchesUpAtOnce checks that Raft's replication backoff does not delay a follower after an
// outage. The outages end at different points of that backoff's ten-second cycle. The clock is fake.
func TestRestartedFollowerCatchesUpAtOnce(t *testing.T) {
	bubble(t, func(t *testing.T, c *testCluster, a *Store) {
		for _, outage := range []time.Duration{21 * time.Second, 25 * time.Second} {
			c.kill("c")
			mustPut(t, a, fmt.Sprint("missed", outage), "x")
			time.Sleep(outage)
			started := time.Now()
			waitApplied(t, c.start("c"), a.raft.LastIndex())
			if took := time.Since(started); took > time.Second {
				t.Errorf("after an outage of %v, the follower caught up in %v, want at most 1s", outage, took)
			}
		}
	})
}

// TestTransferToStoppedFollower checks that replication that waits for a follower does not block a leadership
// transfer, during which the leader rejects writes.
func TestTransferToStoppedFollower(t *testing.T) {
	bubble(t, func(t *testing.T, c *testCluster, a *Store) {
		c.kill("c")
		mustPut(t, a, "missed", "x")
		for range 3 {
			time.Sleep(15 * time.Second) // fake time; longer than Raft's backoff
			if err := a.TransferLeadershipTo(c.ctx(), "c"); err == nil {
				t.Fatal("the leadership was transferred to a stopped server")
			}
		}
		time.Sleep(15 * time.Second)
		mustPut(t, a, "after", "x")
	})
}
