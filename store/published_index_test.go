package store

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/ztmesh/ztmesh/store/state"
)

// firstState returns the first state that a new watcher receives, or false if the wait times out.
func firstState(t testing.TB, s *Store, patience time.Duration) (st *state.State, is bool) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	err := s.Watch(ctx, func(now *state.State, _ state.Changes) error {
		st = now
		return errDone
	})
	if st == nil && ctx.Err() == nil {
		t.Fatal(err)
	}
	return st, st != nil
}

// TestAloneAfterRestart kills all three servers and restarts only one. That server cannot tell which entries
// are committed, so it must publish exactly the state that it published before. Once the other servers
// return, it must resume normal operation, including across snapshots and restarts.
func TestAloneAfterRestart(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, loopback())
	a := c.begin("a", "b", "c")
	for i := range 70 { // more than Raft applies in one batch
		mustPut(t, a, fmt.Sprint("g", i), "x")
	}
	b := c.servers["b"]
	waitIndex(t, b, a.State().Index())
	published, _ := firstState(t, b, patience)
	mustPut(t, a, "unseen", "x")
	waitIndex(t, b, a.State().Index())
	for _, name := range []string{"a", "b", "c"} {
		c.kill(name)
	}

	b = c.start("b")
	if got, is := firstState(t, b, patience); !is || got.Index() != published.Index() || !bytes.Equal(snapshotOf(t, got), snapshotOf(t, published)) {
		t.Fatalf("the restarted server publishes index %d, but published %d before",
			got.Index(), published.Index())
	}
	if applied, to, is := b.CaughtUp(); is || to != 0 {
		t.Errorf("CaughtUp is true without a leader: applied %d of %d", applied, to)
	}
	if n := len(b.Members()); n != 3 {
		t.Errorf("the restarted server knows %d members, want 3", n)
	}
	c.start("c")
	campaign(t, c.start("a"))
	l := c.leader()
	mustPut(t, l, "later", "x")
	for name, s := range c.servers {
		waitIndex(t, s, l.State().Index())
		wait(t, s, func(uint64) bool { _, _, is := s.CaughtUp(); return is })
		if !bytes.Equal(snapshotOf(t, s.State()), snapshotOf(t, l.State())) {
			t.Errorf("%s and the leader have different states", name)
		}
		firstState(t, s, patience)
		if err := s.raft.Snapshot().Error(); err != nil {
			t.Errorf("snapshot on %s: %v", name, err)
		}
	}
	before := l.State()
	for _, name := range []string{"a", "b", "c"} {
		c.kill(name)
	}
	if got, is := firstState(t, c.start("c"), patience); !is || !state.Diff(before, got).Empty() {
		t.Error("after a snapshot and a restart, the server publishes another state")
	}
}

// TestPublishedAfterSnapshot checks a restart when the published state is newer than the snapshot, and the
// snapshot's last entry is a membership change.
func TestPublishedAfterSnapshot(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, loopback())
	c.timing.Heartbeat, c.timing.Election, c.timing.Lease = 20*time.Millisecond, 20*time.Millisecond, 20*time.Millisecond
	open := func() *Store {
		cfg := c.config("a")
		cfg.segmentBytes = 1 << 10
		s, err := Open(cfg)
		if err != nil {
			t.Fatal(err)
		}
		c.servers["a"] = s
		waitLeads(t, s)
		return s
	}
	a := open()
	if _, err := a.Propose(c.ctx(), initEntry()); err != nil {
		t.Fatal(err)
	}
	for i := range 20 {
		if err := a.AddNonvoter(c.ctx(), "x", fmt.Sprint("x", i)); err != nil {
			t.Fatal(err)
		}
	}
	if err := a.RemoveServer(c.ctx(), "x"); err != nil {
		t.Fatal(err)
	}
	if err := a.raft.Snapshot().Error(); err != nil {
		t.Fatal(err)
	}
	mustPut(t, a, "g", "x")
	published, _ := firstState(t, a, patience)
	c.kill("a")
	a = open()
	if first, snapshot := must(a.disk.Log.FirstIndex()), a.disk.Snapshots.LastIndex(); first <= 4 || snapshot <= 4 {
		t.Fatalf("the log begins at %d and the snapshot ends at %d, want both to be above 4", first, snapshot)
	}
	if got, is := firstState(t, a, patience); !is || got.Index() < published.Index() {
		t.Error("the restarted server publishes an older state")
	}
}

// TestSnapshotBeforePublished checks that a restarted server keeps its published state when it receives a
// snapshot of an older state.
func TestSnapshotBeforePublished(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, loopback())
	a := c.begin("a")
	mustPut(t, a, "old", "x")
	if err := a.raft.Snapshot().Error(); err != nil {
		t.Fatal(err)
	}
	metas, err := a.disk.Snapshots.List()
	if err != nil {
		t.Fatal(err)
	}
	mustPut(t, a, "new", "x")
	published, _ := firstState(t, a, patience)
	c.kill("a")
	cfg := c.config("a")
	f := newStore(cfg)
	restored, err := f.openDisk()
	if err != nil {
		t.Fatal(err)
	}
	if f.audit, err = openAudit(f.cfg, restored); err != nil {
		t.Fatal(err)
	}
	f.fsm = newFSM(restored, fsmHooks{fail: f.end.set, audit: f.audit})
	if err := f.replayPublished(); err != nil {
		t.Fatal(err)
	}
	_, r, err := f.disk.Snapshots.Open(metas[0].ID)
	if err != nil {
		t.Fatal(err)
	}
	if err := f.fsm.Restore(r); err != nil {
		t.Fatal(err)
	}
	if _, err := f.fsm.Snapshot(); !errors.Is(err, errReplaying) {
		t.Errorf("a snapshot while entries are replayed: got %v, want errReplaying", err)
	}
	if got := f.State(); got.Index() != published.Index() {
		t.Errorf("the state went from index %d to %d", published.Index(), got.Index())
	}
	for i := metas[0].Index + 1; i <= must(f.disk.Log.LastIndex()); i++ { // as Raft does after a restore
		var e raft.Log
		if err := f.disk.Log.GetLog(i, &e); err != nil {
			t.Fatal(err)
		}
		if e.Type == raft.LogCommand {
			f.fsm.Apply(&e)
		}
	}
	if !bytes.Equal(snapshotOf(t, f.State()), snapshotOf(t, published)) {
		t.Error("entries were applied twice")
	}
	if _, err := f.fsm.Snapshot(); err != nil {
		t.Error(err)
	}
	if err := f.release(); err != nil {
		t.Error(err)
	}
	if err := cfg.Listener.Close(); err != nil {
		t.Error(err)
	}
}

// TestUnknownPublished checks a server that cannot determine which state it has published, because its
// "served" file is missing or damaged. The server must publish nothing until it has applied all entries in
// its log, which requires a leader.
func TestUnknownPublished(t *testing.T) {
	t.Parallel()
	for what, damage := range map[string]func(name string) error{
		"missing": os.Remove,
		"torn": func(name string) error {
			b, err := os.ReadFile(name)
			if err != nil {
				return err
			}
			for _, at := range []int{0, 4096} { // each slot has a magic number, a sequence number and more
				if binary.LittleEndian.Uint64(b[at+8:]) > 1 {
					b[at+12] ^= 1
				}
			}
			return os.WriteFile(name, b, 0o600)
		},
		"empty": func(name string) error { return os.Truncate(name, 0) },
	} {
		t.Run(what, func(t *testing.T) {
			c := newTestCluster(t, loopback())
			a := c.begin("a", "b", "c")
			mustPut(t, a, "g", "x")
			b := c.servers["b"]
			waitIndex(t, b, a.State().Index())
			published, _ := firstState(t, b, patience)
			for _, name := range []string{"a", "b", "c"} {
				c.kill(name)
			}
			if err := damage(filepath.Join(c.dir, "b", "served")); err != nil {
				t.Fatal(err)
			}
			b = c.start("b")
			if st, is := firstState(t, b, 200*time.Millisecond); is {
				t.Fatalf("the server publishes index %d without a leader", st.Index())
			}
			if need, is := b.Withheld(); !is || need < published.Index() {
				t.Errorf("the server waits for index %d, but published %d before", need, published.Index())
			}
			campaign(t, c.start("a"))
			if st, is := firstState(t, b, patience); !is || st.Index() < published.Index() {
				t.Error("with a leader, the server publishes nothing or an older state")
			}
			if _, is := b.Withheld(); is {
				t.Error("Withheld is still true after the state was published")
			}
			c.kill("b")
			if st, is := firstState(t, c.start("b"), patience); !is || st.Index() < published.Index() {
				t.Error("after another restart, the server publishes nothing or an older state")
			}
		})
	}
}
