package store

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/ztmesh/ztmesh/internal/zttest/faultydisk"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	"github.com/ztmesh/ztmesh/store/disk"
)

// simulation runs servers, clients, watchers and faults in one synctest bubble, and records everything that
// they observe.
type simulation struct {
	random *rand.Rand // used only for faults
	mesh   *mesh
	timing Timing
	*record

	readers sync.WaitGroup

	mu      sync.Mutex // guards the fields below
	servers map[string]*server
	names   int // how many servers were created
}

// server represents one server across all of its restarts.
type server struct {
	name    string
	disk    *faultydisk.Disk // replaced by a power failure
	cipher  Cipher
	store   *Store // nil while the server is down
	removed bool   // the server has left the cluster, and is not restarted
	busy    bool   // a fault that stops or starts the server is in progress
}

// newSimulation starts a cluster of n servers.
func newSimulation(t *testing.T, r *record, n int) *simulation {
	seed := r.seed
	w := &simulation{
		random: rand.New(rand.NewPCG(seed, 1)), mesh: newMesh(seed), record: r,
		servers: map[string]*server{},
		timing: Timing{
			// Use the longest lease that Raft allows, to give stale reads the best chance to occur.
			Heartbeat: time.Second, Election: time.Second, Lease: time.Second, Commit: 20 * time.Millisecond,
			SnapshotInterval: 2 * time.Second, SnapshotEntries: 60, TrailingEntries: 40,
		},
	}
	first := w.newServer()
	w.start(first)
	w.await("the first server leads", func() bool { return first.store.IsLeader() })
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	if _, err := first.store.Propose(ctx, initEntry()); err != nil {
		t.Fatal(err)
	}
	for range n - 1 {
		s := w.newServer()
		w.start(s)
		if err := first.store.AddVoter(ctx, s.name, s.name); err != nil {
			t.Fatal(err)
		}
	}
	return w
}

// newServer returns a new server without starting it.
func (w *simulation) newServer() *server {
	w.mu.Lock()
	defer w.mu.Unlock()
	name := string(rune('a' + w.names))
	w.names++
	s := &server{name: name, disk: faultydisk.New(rand.New(rand.NewPCG(w.seed+uint64(w.names), 3))), cipher: newCipher(w.t)}
	w.servers[name] = s
	return s
}

// start opens a server that is down.
func (w *simulation) start(s *server) {
	store, err := Open(Config{
		ID: s.name, Dir: "/data", Bootstrap: s.name == "a", Address: s.name, Listener: w.mesh.listen(s.name),
		Dial: w.mesh.dialFrom(s.name), Logger: slog.New(slog.DiscardHandler), Now: time.Now, Timing: w.timing,
		Files: s.disk, Cipher: s.cipher, segmentBytes: 64 << 10,
	})
	if err != nil {
		w.violation("%s does not start: %v", s.name, err)
		return
	}
	w.observe(s.name, store)
	w.readers.Go(func() { w.readWhenLeading(store) })
	w.mu.Lock()
	defer w.mu.Unlock()
	s.store = store
}

// observe records the terms in which a server is the leader.
func (w *simulation) observe(name string, store *Store) {
	note := func() {
		if term := store.raft.CurrentTerm(); store.raft.State() == raft.Leader {
			w.leads(name, term)
		}
	}
	store.raft.RegisterObserver(raft.NewObserver(nil, false, func(o *raft.Observation) bool {
		if o.Data == raft.Leader { // called in the goroutine that becomes the leader
			w.leads(name, o.Raft.CurrentTerm())
		}
		return false
	}))
	note()
}

// readWhenLeading reads from a server immediately each time it becomes the leader.
func (w *simulation) readWhenLeading(store *Store) {
	err := store.WatchLeader(context.Background(), func(leads bool, _ uint64) error {
		if leads {
			ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
			defer cancel()
			w.readLatest(ctx, -1, store)
		}
		return nil
	})
	if !errors.Is(err, ErrClosed) {
		w.violation("%s: %v", store.cfg.ID, err)
	}
}

// acquire reserves a running server for a fault that stops it, until release is called. It returns nil if the
// server is down or reserved.
func (w *simulation) acquire(name string) (*server, *Store) {
	w.mu.Lock()
	defer w.mu.Unlock()
	s := w.servers[name]
	if s == nil || s.store == nil || s.busy {
		return nil, nil
	}
	s.busy = true
	store := s.store
	s.store = nil // so that clients stop using it
	return s, store
}

func (w *simulation) release(s *server) {
	w.mu.Lock()
	defer w.mu.Unlock()
	s.busy = false
}

// stop stops an acquired server, either gracefully or by simulating a power failure.
func (w *simulation) stop(s *server, store *Store, killed bool) {
	w.archive(store)
	if !killed {
		if err := store.Close(); err != nil {
			w.violation("%s does not close: %v", s.name, err)
		}
		w.mesh.down(s.name)
		return
	}
	w.mesh.down(s.name)
	s.disk = s.disk.Cut()
	_ = store.stop() // the disk is gone, so this returns errors
}

// restart stops a server and starts it again after a while.
func (w *simulation) restart(name string, killed bool, after time.Duration) {
	s, store := w.acquire(name)
	if s == nil {
		return
	}
	defer w.release(s)
	w.stop(s, store, killed)
	time.Sleep(after)
	w.start(s)
}

// running returns the running servers, sorted by name.
func (w *simulation) running() []*Store {
	w.mu.Lock()
	defer w.mu.Unlock()
	var all []*Store
	for _, s := range w.servers {
		if s.store != nil {
			all = append(all, s.store)
		}
	}
	slices.SortFunc(all, func(a, b *Store) int { return strings.Compare(a.cfg.ID, b.cfg.ID) })
	return all
}

// leader returns a server that is currently a leader, or nil.
func (w *simulation) leader() *Store {
	for _, s := range w.running() {
		if s.IsLeader() {
			return s
		}
	}
	return nil
}

// await waits for a condition in fake time.
func (w *simulation) await(what string, until func() bool) bool {
	err := poll.For(3*time.Minute, what, poll.Equal(true, until))
	if err != nil {
		w.violation("%v", err)
		for _, s := range w.running() {
			w.violation("%s", describe(s))
		}
	}
	return err == nil
}

func (s *Store) ended() bool {
	select {
	case <-s.end.ch:
		return true
	default:
		return false
	}
}

func describe(s *Store) string {
	progress, _ := s.fsm.progress()
	var end error
	if s.ended() {
		end = s.end.why
	}
	return fmt.Sprintf("%s: %v in term %d, leader: %v, last entry %d, committed %d, applied %d, state %d, members %v, ended with %v",
		s.cfg.ID, s.raft.State(), s.raft.CurrentTerm(), s.IsLeader(), s.raft.LastIndex(), s.raft.CommitIndex(), progress, s.State().Index(), s.Members(), end)
}

// settle is called after the last fault. It starts all servers that are down, and waits until all members
// have the same state.
func (w *simulation) settle() {
	w.mu.Lock()
	var down []*server
	for _, s := range w.servers {
		if s.store == nil && !s.removed {
			down = append(down, s)
		}
	}
	w.mu.Unlock()
	for _, s := range down {
		w.start(s)
	}
	members := func() (all []*Store) {
		leader := w.leader()
		if leader == nil {
			return nil
		}
		in := leader.Members()
		for _, s := range w.running() {
			if slices.ContainsFunc(in, func(m Member) bool { return m.ID == s.cfg.ID }) {
				all = append(all, s)
			}
		}
		if len(all) < len(in) {
			return nil
		}
		return all
	}
	w.await("all members have the same state", func() bool {
		leader := w.leader()
		if leader == nil {
			return false
		}
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		if leader.Barrier(ctx) != nil {
			return false
		}
		all := members()
		for _, s := range all {
			if s.State().Index() != leader.State().Index() {
				return false
			}
		}
		return len(all) > 0
	})
	for _, s := range members() {
		w.final(s.cfg.ID, s.State())
	}
}

// close stops every server.
func (w *simulation) close() {
	for _, store := range w.running() {
		s, store := w.acquire(store.cfg.ID)
		w.archive(store)
		w.mesh.down(s.name)
		if err := store.stop(); err != nil {
			w.violation("%s does not stop: %v", s.name, err)
		}
	}
	w.readers.Wait()
}

// watchOver archives committed entries and restarts servers that have stopped, until ctx is done. Removal
// from the cluster is the only valid reason for a server to stop. A server that learns of its removal and its
// readdition at the same time stops even though it is a member.
func (w *simulation) watchOver(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-time.After(50 * time.Millisecond):
		}
		for _, s := range w.running() {
			w.archive(s)
			if !s.ended() {
				continue
			}
			if s, store := w.acquire(s.cfg.ID); s != nil {
				if !errors.Is(store.end.why, ErrRemoved) {
					w.violation("%s has ended: %v", s.name, store.end.why)
				}
				w.stop(s, store, true)
				w.start(s)
				w.release(s)
			}
		}
	}
}

// archive reads the entries that a server has committed since the last call. Two servers must have
// the same entry at an index.
func (w *simulation) archive(s *Store) {
	progress, _ := s.fsm.progress()
	for i := w.readTo(s) + 1; i <= progress; i++ {
		l := &raft.Log{}
		switch err := s.disk.Log.GetLog(i, l); {
		case errors.Is(err, raft.ErrLogNotFound), l.Type == disk.EntryOfSnapshot: // replaced by a snapshot
		case s.ended():
			return
		case err != nil:
			w.violation("%s cannot read entry %d: %v", s.cfg.ID, i, err)
			return
		default:
			w.committed(s, i, l)
		}
	}
}
