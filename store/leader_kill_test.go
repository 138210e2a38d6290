package store

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/ztmesh/ztmesh/store/state"
)

// write is a client's write and its outcome.
type write struct {
	name     string
	revision uint64
	retried  bool
}

// client writes documents sequentially, each with its own idempotency key, until stop is closed. It retries a
// write if the outcome is unknown.
func client(ctx context.Context, id int, servers func() []*Store, stop <-chan struct{}) ([]write, error) {
	var journal []write
	for i := 0; ; i++ {
		select {
		case <-stop:
			return journal, nil
		default:
		}
		w := write{name: fmt.Sprintf("c%d-%d", id, i)}
		for w.revision == 0 {
			for _, s := range servers() {
				r, err := put(ctx, s, w.name, w.name)
				if ctx.Err() != nil {
					return journal, context.Cause(ctx)
				}
				if errors.Is(err, ErrUnknown) {
					w.retried = true
				}
				if err == nil {
					if r.Err != nil {
						return journal, fmt.Errorf("%s: %w", w.name, r.Err)
					}
					w.revision = r.Revision
					break
				}
			}
			if w.revision == 0 {
				time.Sleep(5 * time.Millisecond) // Leave the CPU to the servers during an election.
			}
		}
		journal = append(journal, w)
	}
}

// TestLeaderIsKilled checks that no acknowledged write is lost or applied twice when leaders are killed, and
// that retrying a write with an unknown outcome reveals the outcome.
func TestLeaderIsKilled(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, loopback())
	// Short timeouts speed up the four elections. The clients tolerate additional leader changes.
	c.timing.Heartbeat, c.timing.Election, c.timing.Lease = time.Second, time.Second, time.Second
	c.begin("a", "b", "c")
	var mu sync.Mutex // guards c.servers while clients run
	running := func() []*Store {
		mu.Lock()
		defer mu.Unlock()
		var all []*Store
		for _, s := range c.servers {
			all = append(all, s)
		}
		return all
	}
	ctx, cancel := context.WithTimeout(context.Background(), 5*patience) // The clients run through many waits.
	defer cancel()
	stop := make(chan struct{})
	var clients sync.WaitGroup
	journals, errs := make([][]write, 6), make([]error, 6)
	for i := range journals {
		clients.Go(func() { journals[i], errs[i] = client(ctx, i, running, stop) })
	}
	for range 4 {
		leader := c.leader()
		waitDocuments(t, leader, 20) // while clients write
		mu.Lock()
		name := leader.cfg.ID
		delete(c.servers, name)
		mu.Unlock()
		c.net.isolate(name, true)
		if err := leader.stop(); err != nil {
			t.Error(err)
		}
		c.net.isolate(name, false)
		next := c.leader()
		waitDocuments(t, next, 20) // two of three servers are enough
		s, err := Open(c.config(name))
		if err != nil {
			t.Fatal(err)
		}
		mu.Lock()
		c.servers[name] = s
		mu.Unlock()
	}
	close(stop)
	clients.Wait()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}

	leader := c.leader()
	for err := leader.Barrier(ctx); err != nil; err = leader.Barrier(ctx) {
		if !errors.Is(err, ErrNotLeader) || ctx.Err() != nil {
			t.Fatal(err)
		}
		leader = c.leader() // A busy machine can cause another election.
	}
	s := leader.State()
	acked, unknown := 0, 0
	seen := map[uint64]string{}
	for _, w := range slices.Concat(journals...) {
		acked++
		if w.retried {
			unknown++
		}
		d, ok := documentAt(s, w.name)
		switch {
		case !ok:
			t.Errorf("%s was acknowledged, but is lost", w.name)
		case d.Revision != w.revision:
			t.Errorf("%s was acknowledged at revision %d, but has %d: it was applied twice",
				w.name, w.revision, d.Revision)
		case seen[w.revision] != "":
			t.Errorf("%s and %s both got revision %d", w.name, seen[w.revision], w.revision)
		}
		seen[w.revision] = w.name
	}
	if s.NumDocuments() != acked {
		t.Errorf("there are %d documents, but %d were acknowledged", s.NumDocuments(), acked)
	}
	t.Logf("%d acknowledged, %d of them after an unknown outcome", acked, unknown)
	for _, other := range c.servers {
		waitIndex(t, other, s.Index())
		if !bytes.Equal(snapshotOf(t, other.State()), snapshotOf(t, s)) {
			t.Errorf("%s and %s have different states", other.cfg.ID, leader.cfg.ID)
		}
	}
}

// TestRetryAfterUnknownOutcome proposes an entry on an isolated leader, so that no other log contains the
// entry. Propose must return ErrUnknown, and a retry on the next leader must reveal the outcome.
//
// The test runs in fake time, so that the proposal always arrives before the leader's lease expires.
func TestRetryAfterUnknownOutcome(t *testing.T) {
	t.Parallel()
	bubble(t, retryAfterUnknownOutcome)
}

func retryAfterUnknownOutcome(t *testing.T, c *testCluster, a *Store) {
	c.net.isolate("a", true)
	_, err := put(c.ctx(), a, "g", "x")
	if !errors.Is(err, ErrUnknown) {
		t.Fatalf("an isolated leader: got %v, want ErrUnknown", err)
	}
	delete(c.servers, "a")
	next := c.leader()
	first := mustPut(t, next, "g", "x")
	c.net.isolate("a", false)
	c.servers["a"] = a
	again := mustPut(t, c.leader(), "g", "x")
	if !again.Replayed || again.Revision != first.Revision {
		t.Errorf("the first call got %+v, the retry %+v", first, again)
	}
	// Server a must drop its own, uncommitted entry.
	waitIndex(t, a, next.State().Index())
	if d, _ := documentAt(a.State(), "g"); d.Revision != first.Revision {
		t.Errorf("a has revision %d, but the others have %d", d.Revision, first.Revision)
	}
}

// TestFollowerGetsSnapshot checks that a follower receives a snapshot if the leader's log no longer contains
// the entries that the follower needs. The follower must report the changes to its watchers and then resume
// replication.
func TestFollowerGetsSnapshot(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, loopback())
	a := c.begin("a", "b", "c")
	mustPut(t, a, "old", "x")
	waitIndex(t, c.servers["c"], a.State().Index())
	c.net.isolate("c", true)

	newest := make(chan *state.State, 1)
	ctx, cancel := context.WithCancel(c.ctx())
	watch := make(chan error, 1)
	follower := c.servers["c"]
	go func() {
		seen := state.New()
		watch <- follower.Watch(ctx, func(s *state.State, reported state.Changes) error {
			if differs := state.Diff(seen, s); len(reported.Union(differs).Keys) != len(reported.Keys) {
				return fmt.Errorf("%+v differs, but %+v is reported", differs, reported)
			}
			seen = s
			select {
			case <-newest:
			default:
			}
			newest <- s
			return nil
		})
	}()
	for i := range 40 {
		mustPut(t, a, fmt.Sprint("g", i), "x")
	}
	waitIndex(t, c.servers["b"], a.State().Index())
	for _, name := range []string{"a", "b"} {
		if err := c.servers[name].raft.Snapshot().Error(); err != nil {
			t.Fatal(err)
		}
	}
	a = c.leader()
	behind := c.servers["c"].State().Index() + 1
	if err := a.disk.Log.GetLog(behind, &raft.Log{}); !errors.Is(err, raft.ErrLogNotFound) {
		t.Fatalf("c does not need a snapshot, because the log still has entry %d: got %v, want ErrLogNotFound",
			behind, err)
	}
	c.net.isolate("c", false)
	waitIndex(t, c.servers["c"], a.State().Index())
	mustPut(t, a, "new", "x")
	waitIndex(t, c.servers["c"], a.State().Index())
	for s := range newest {
		if s.Revision() == a.State().Revision() {
			break
		}
	}
	cancel()
	if err := <-watch; !errors.Is(err, context.Canceled) {
		t.Errorf("watch on c: %v", err)
	}
	if !bytes.Equal(snapshotOf(t, c.servers["c"].State()), snapshotOf(t, a.State())) {
		t.Error("a and c have different states")
	}
	// The snapshot must also be on the disk of c.
	c.kill("c")
	s := c.start("c")
	if _, ok := documentAt(s.State(), "g39"); !ok {
		t.Error("c has lost the snapshot after a restart")
	}
	waitIndex(t, s, c.leader().State().Index())
}

// TestSnapshotOverUncommitted checks that an isolated leader with uncommitted entries can rejoin as a
// follower without a restart, even if it receives a snapshot that ends before those entries.
func TestSnapshotOverUncommitted(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, loopback())
	// The new leader writes just enough entries for a snapshot to truncate its log. Keep this number small, because
	// the isolated leader must write twice as many entries before its lease expires, even on a slow disk.
	committed := c.timing.TrailingEntries + 2
	a := c.begin("a", "b", "c")
	mustPut(t, a, "old", "x")
	for _, name := range []string{"b", "c"} {
		waitIndex(t, c.servers[name], a.State().Index())
	}
	c.net.isolate("a", true)
	lost := uint64(0)
	for ; lost < 200; lost++ {
		_, err := a.Submit(c.ctx(), putEntry(a.State().Revision(), fmt.Sprint("lost", lost), "x"))
		if errors.Is(err, ErrNotLeader) && lost > 2*committed { // on a busy machine, a may step down early
			break
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	wait(t, a, func(uint64) bool { last, _ := a.disk.Log.LastIndex(); return last >= lost })
	delete(c.servers, "a")
	other := c.leader()
	for i := range committed {
		mustPut(t, other, fmt.Sprint("g", i), "x")
	}
	for _, name := range []string{"b", "c"} {
		waitIndex(t, c.servers[name], other.State().Index())
		if err := c.servers[name].raft.Snapshot().Error(); err != nil {
			t.Fatal(err)
		}
	}
	other = c.leader()
	if err := other.disk.Log.GetLog(a.State().Index()+1, &raft.Log{}); !errors.Is(err, raft.ErrLogNotFound) {
		t.Fatalf("a does not need a snapshot, because the log still has its next entry: got %v, want ErrLogNotFound",
			err)
	}
	if last, _ := a.disk.Log.LastIndex(); last <= other.raft.LastIndex() {
		t.Fatalf("the log of a ends at %d, want more than in the leader's log, which ends at %d",
			last, other.raft.LastIndex())
	}
	c.servers["a"] = a
	c.net.isolate("a", false)
	waitIndex(t, a, other.State().Index())
	mustPut(t, other, "new", "x")
	waitIndex(t, a, other.State().Index())
	if !bytes.Equal(snapshotOf(t, a.State()), snapshotOf(t, other.State())) {
		t.Error("the servers have different states")
	}
	c.kill("a")
	waitIndex(t, c.start("a"), other.State().Index())
}

// TestAutomaticSnapshots checks that Raft writes snapshots automatically and then truncates the log.
func TestAutomaticSnapshots(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, loopback())
	c.timing.SnapshotInterval, c.timing.SnapshotEntries = 5*time.Millisecond, 16
	s := c.begin("a")
	for i := 0; ; i++ {
		mustPut(t, s, fmt.Sprint("g", i), "x")
		if first, err := s.disk.Log.FirstIndex(); err != nil {
			t.Fatal(err)
		} else if first > 1 {
			break
		}
	}
	before := s.State()
	c.kill("a")
	s = c.start("a")
	waitLeads(t, s)
	if !state.Diff(before, s.State()).Empty() {
		t.Error("the state has changed after a restart")
	}
}
