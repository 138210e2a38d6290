package store

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// pipes returns an in-memory network for tests that use fake time.
func pipes() *network {
	listeners := map[string]*pipeListener{}
	var n *network
	n = newNetwork(func() (net.Listener, error) {
		n.mu.Lock()
		defer n.mu.Unlock()
		l := &pipeListener{name: fmt.Sprint("pipe", len(listeners)), conns: make(chan net.Conn), closed: make(chan struct{})}
		listeners[l.name] = l
		return l, nil
	}, func(ctx context.Context, to net.Addr) (net.Conn, error) {
		n.mu.Lock()
		l := listeners[to.String()]
		n.mu.Unlock()
		here, there := net.Pipe()
		select {
		case l.conns <- there:
			return here, nil
		case <-l.closed:
			return nil, net.ErrClosed
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	})
	return n
}

type pipeListener struct {
	name   string
	conns  chan net.Conn
	closed chan struct{}
}

func (l *pipeListener) Accept() (net.Conn, error) {
	select {
	case c := <-l.conns:
		return c, nil
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

func (l *pipeListener) Close() error {
	close(l.closed)
	return nil
}

func (l *pipeListener) Addr() net.Addr { return address(l.name) }

// bubble runs a test with three servers in a synctest bubble. Time is fake, so the test can wait for minutes
// at no cost.
func bubble(t *testing.T, run func(t *testing.T, c *testCluster, a *Store)) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestCluster(t, pipes())
		c.timing.Heartbeat, c.timing.Election, c.timing.Lease = time.Second, time.Second, 500*time.Millisecond
		c.timing.Commit = 50 * time.Millisecond
		run(t, c, c.begin("a", "b", "c"))
		c.close()
	})
}

// TestDeposedLeaderDoesNotRead checks that an isolated leader immediately rejects linearizable reads.
// Otherwise, it could return a state that lacks writes which the other servers have since acknowledged. It
// verifies property P2 in docs/development/testing.md.
func TestDeposedLeaderDoesNotRead(t *testing.T) {
	t.Parallel()
	bubble(t, func(t *testing.T, c *testCluster, a *Store) {
		mustPut(t, a, "g", "x")
		if err := a.Barrier(c.ctx()); err != nil {
			t.Fatalf("with all three servers: %v", err)
		}
		c.net.isolate("a", true)
		if err := a.Barrier(c.ctx()); !errors.Is(err, ErrNotLeader) {
			t.Errorf("isolated: got %v, want ErrNotLeader", err)
		}
		delete(c.servers, "a")
		next := c.leader()
		mustPut(t, next, "h", "x")
		if err := a.Barrier(c.ctx()); !errors.Is(err, ErrNotLeader) || a.IsLeader() {
			t.Errorf("after another leader was elected: got %v, want ErrNotLeader", err)
		}
		if _, err := put(c.ctx(), a, "i", "x"); !errors.Is(err, ErrNotLeader) {
			t.Errorf("propose: got %v, want ErrNotLeader", err)
		}
		c.net.isolate("a", false)
		c.servers["a"] = a
		waitIndex(t, a, next.State().Index())
		if since := time.Since(a.LastContact()); since > 2*time.Second {
			t.Errorf("a has last heard from its leader %v ago", since)
		}
	})
}

// TestNewLeaderIsUpToDate checks that a server's state includes every acknowledged write as soon as
// WatchLeader reports that the server is the leader, and after Barrier returns. It verifies property P2 in
// docs/development/testing.md.
func TestNewLeaderIsUpToDate(t *testing.T) {
	t.Parallel()
	bubble(t, func(t *testing.T, c *testCluster, a *Store) {
		leader := a
		for i := range 6 {
			name := fmt.Sprint("g", i)
			mustPut(t, leader, name, "x")
			if err := leader.TransferLeadership(c.ctx()); err != nil {
				t.Fatal(err)
			}
			was := leader.cfg.ID
			for leader = c.leader(); leader.cfg.ID == was; leader = c.leader() {
				time.Sleep(time.Millisecond) // fake time
			}
			if _, ok := documentAt(leader.State(), name); !ok {
				t.Errorf("%s leads, but does not have a write that %s has acknowledged", leader.cfg.ID, was)
			}
			if err := leader.Barrier(c.ctx()); err != nil {
				t.Error(err)
			}
		}
	})
}

// TestIsolatedFollower checks that pre-vote prevents an isolated follower from increasing the term, so that
// the leader keeps its leadership when the follower reconnects.
func TestIsolatedFollower(t *testing.T) {
	t.Parallel()
	bubble(t, func(t *testing.T, c *testCluster, a *Store) {
		term := a.raft.CurrentTerm()
		c.net.isolate("c", true)
		time.Sleep(5 * time.Minute) // fake time
		mustPut(t, a, "g", "x")
		if since := time.Since(c.servers["c"].LastContact()); since < 5*time.Minute {
			t.Errorf("c has last heard from its leader %v ago", since)
		}
		c.net.isolate("c", false)
		waitIndex(t, c.servers["c"], a.State().Index())
		time.Sleep(10 * time.Second)
		if !a.IsLeader() || a.raft.CurrentTerm() != term {
			t.Errorf("a leads: %v, the term is %d, want %d", a.IsLeader(), a.raft.CurrentTerm(), term)
		}
	})
}

// TestWatchLeader checks that WatchLeader reports the beginning and the end of leadership.
func TestWatchLeader(t *testing.T) {
	bubble(t, func(t *testing.T, c *testCluster, a *Store) {
		type report struct {
			leads bool
			term  uint64
		}
		var all []report
		ctx, cancel := context.WithCancel(c.ctx())
		done := make(chan error)
		go func() {
			done <- a.WatchLeader(ctx, func(leads bool, term uint64) error {
				all = append(all, report{leads, term})
				return nil
			})
		}()
		synctest.Wait()
		if err := a.TransferLeadership(c.ctx()); err != nil {
			t.Fatal(err)
		}
		time.Sleep(10 * time.Second) // fake time
		cancel()
		if err := <-done; !errors.Is(err, context.Canceled) {
			t.Error(err)
		}
		if len(all) != 2 || !all[0].leads || all[0].term == 0 || all[1] != (report{}) {
			t.Errorf("reported %v", all)
		}
	})
}

// TestWatchLeaderAfterStepDown checks that WatchLeader does not report a term that has ended, even before the
// store has processed Raft's notification.
func TestWatchLeaderAfterStepDown(t *testing.T) {
	t.Parallel()
	bubble(t, func(t *testing.T, c *testCluster, a *Store) {
		ended, _ := a.lead.get()
		if err := a.TransferLeadership(c.ctx()); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		a.lead.set(ended) // This is what the store has recorded while the notification is still queued.
		err := a.WatchLeader(c.ctx(), func(leads bool, term uint64) error {
			if leads || term != 0 {
				t.Errorf("WatchLeader reported %v and term %d, want false and 0", leads, term)
			}
			return errDone
		})
		if !errors.Is(err, errDone) {
			t.Error(err)
		}
		if a.IsLeader() || a.LeadsSince() != 0 {
			t.Errorf("IsLeader is %v and LeadsSince is %d, want false and 0", a.IsLeader(), a.LeadsSince())
		}
	})
}

// TestMembership checks that members can be added, moved and removed, even the leader.
func TestMembership(t *testing.T) {
	t.Parallel()
	bubble(t, func(t *testing.T, c *testCluster, a *Store) {
		ctx := c.ctx()
		index := a.raft.LastIndex()
		if err := a.AddVoter(ctx, "b", "b"); err != nil || a.raft.LastIndex() != index {
			t.Errorf("adding a member again: %v, and %d new entries", err, a.raft.LastIndex()-index)
		}
		// Move b to another address.
		c.net.mu.Lock()
		c.net.at["b2"] = c.net.at["b"]
		delete(c.net.at, "b")
		c.net.mu.Unlock()
		if err := a.AddVoter(ctx, "b", "b2"); err != nil {
			t.Fatal(err)
		}
		mustPut(t, a, "f", "x")
		c.net.isolate("b", true) // closes the connections to the old address
		c.net.isolate("b", false)
		mustPut(t, a, "g", "x")
		waitIndex(t, c.servers["b"], a.State().Index())

		if err := a.RemoveServer(ctx, "c"); err != nil {
			t.Fatal(err)
		}
		want := []Member{{ID: "a", Address: "a", Voter: true, Leader: true}, {ID: "b", Address: "b2", Voter: true}}
		if got := a.Members(); fmt.Sprint(got) != fmt.Sprint(want) {
			t.Errorf("members %v, want %v", got, want)
		}
		if err := a.RemoveServer(ctx, "nobody"); err != nil {
			t.Errorf("removing an unknown server: %v", err)
		}
		// The leader removes itself, and the last server becomes the leader.
		if err := a.RemoveServer(ctx, "a"); err != nil {
			t.Errorf("remove the leader: %v", err)
		}
		if err := a.Wait(ctx); !errors.Is(err, ErrRemoved) {
			t.Errorf("the removed server ended with %v, want ErrRemoved", err)
		}
		b := c.servers["b"]
		waitLeads(t, b)
		mustPut(t, b, "h", "x")
	})
}

// TestSlowLink checks that a large entry can cross a slow link, even though the transfer takes much longer
// than the RPC timeout. Progress must extend the timeout.
func TestSlowLink(t *testing.T) {
	t.Parallel()
	bubble(t, func(t *testing.T, c *testCluster, a *Store) {
		c.kill("c")
		dial := c.net.dial
		c.net.dial = func(ctx context.Context, to net.Addr) (net.Conn, error) {
			conn, err := dial(ctx, to)
			return &slowConn{conn}, err
		}
		c.net.isolate("b", true) // so that its connections are replaced by slow ones
		c.net.isolate("b", false)
		start := time.Now()
		mustPut(t, a, "big", strings.Repeat("x", 32*chunk))
		if took := time.Since(start); took < 3*rpcTimeout || took > 4*rpcTimeout {
			t.Errorf("took %v, but sending the entry once takes 32 s", took)
		}
	})
}

// slowConn is a connection that needs a second for each chunk.
type slowConn struct{ net.Conn }

func (c *slowConn) Write(p []byte) (int, error) {
	time.Sleep(time.Duration(len(p)) * time.Second / chunk) // fake time
	return c.Conn.Write(p)
}

// TestCloseHandsOver checks that Close transfers leadership, so that the other servers need not wait for an
// election timeout.
func TestCloseHandsOver(t *testing.T) {
	t.Parallel()
	bubble(t, func(t *testing.T, c *testCluster, a *Store) {
		delete(c.servers, "a")
		start := time.Now()
		if err := a.Close(); err != nil {
			t.Fatal(err)
		}
		mustPut(t, c.leader(), "g", "x")
		if took := time.Since(start); took >= c.timing.Heartbeat {
			t.Errorf("it took %v until the next leader accepted a write", took)
		}
	})
}
