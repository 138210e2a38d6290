package store

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/proto"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

func snapshotOf(t testing.TB, s *state.State) []byte {
	t.Helper()
	var b bytes.Buffer
	if _, err := s.WriteTo(&b); err != nil {
		t.Fatal(err)
	}
	return b.Bytes()
}

// TestRestart checks that a single server has the same state after a restart.
func TestRestart(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, loopback())
	s := c.begin("a")
	for i := range 20 {
		r := mustPut(t, s, fmt.Sprint("g", i), "x")
		if d, ok := documentAt(s.State(), fmt.Sprint("g", i)); !ok || d.Revision != r.Revision {
			t.Fatalf("State does not have the document that Propose has acknowledged: %+v", d)
		}
		if i == 9 {
			if err := s.raft.Snapshot().Error(); err != nil {
				t.Fatal(err)
			}
		}
	}
	before := snapshotOf(t, s.State())
	c.kill("a")
	s = c.start("a")
	waitLeads(t, s)
	if !bytes.Equal(snapshotOf(t, s.State()), before) {
		t.Error("the state has changed after a restart")
	}
	if r := mustPut(t, s, "g0", "x"); !r.Replayed {
		t.Error("the restarted server does not know the idempotency key")
	}
}

// TestOpenRefuses checks that Open rejects an invalid configuration and damaged files, and then closes the
// listener.
func TestOpenRefuses(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, loopback())
	s := c.begin("a")
	mustPut(t, s, "g", "a document to be damaged")
	if err := s.raft.Snapshot().Error(); err != nil {
		t.Fatal(err)
	}
	mustPut(t, s, "h", "x")
	try := func(name string, want error, change func(*Config)) {
		t.Helper()
		cfg := c.config("a")
		change(&cfg)
		other, err := Open(cfg)
		if err == nil {
			_ = other.Close()
		}
		if err == nil || want != nil && !errors.Is(err, want) {
			t.Errorf("%s: %v", name, err)
		}
		if cfg.Listener != nil {
			if _, err := cfg.Listener.Accept(); err == nil {
				t.Errorf("%s: the listener is still open", name)
			}
		}
	}
	try("a directory in use", ErrLocked, func(*Config) {})
	try("an empty configuration", nil, func(cfg *Config) { *cfg = Config{} })
	try("metrics that are registered already", nil, func(cfg *Config) {
		cfg.Dir = t.TempDir()
		cfg.Metrics = prometheus.NewRegistry()
		cfg.Metrics.MustRegister(prometheus.NewCounter(prometheus.CounterOpts{Name: "zt_store_snapshots_total"}))
	})
	try("not a directory", nil, func(cfg *Config) {
		cfg.Dir = filepath.Join(t.TempDir(), "file")
		if err := os.WriteFile(cfg.Dir, nil, 0o600); err != nil {
			t.Fatal(err)
		}
	})
	c.kill("a")
	try("the directory of another server", ErrOtherServer, func(cfg *Config) { cfg.ID = "b" })

	// flip flips a bit in the first file that matches.
	flip := func(pattern string, at func(whole []byte) int) (undo func()) {
		t.Helper()
		names, err := filepath.Glob(filepath.Join(c.dir, "a", pattern))
		if err != nil || len(names) == 0 {
			t.Fatalf("%s: %v, %v", pattern, names, err)
		}
		whole, err := os.ReadFile(names[0])
		if err != nil {
			t.Fatal(err)
		}
		bad := bytes.Clone(whole)
		bad[at(bad)] ^= 1
		write := func(b []byte) {
			if err := os.WriteFile(names[0], b, 0o600); err != nil {
				t.Fatal(err)
			}
		}
		write(bad)
		return func() { write(whole) }
	}
	undo := flip("log/*.log", func(whole []byte) int { // the rest of the file is preallocated
		return len(bytes.TrimRight(whole, "\x00")) / 2
	})
	try("a flipped bit in the log", ErrUnreadable, func(*Config) {})
	undo()
	waitLeads(t, c.start("a")) // the repaired directory can be opened
}

// TestProposeRefuses checks the cases in which a server rejects a request. It runs in fake time, so that
// server a remains the leader on a busy machine.
func TestProposeRefuses(t *testing.T) { bubble(t, proposeRefuses) }

func proposeRefuses(t *testing.T, c *testCluster, s *Store) {
	ctx := c.ctx()
	for name, err := range map[string]error{
		"propose":    second(c.servers["b"].Propose(ctx, putEntry(0, "g", "x"))),
		"barrier":    c.servers["b"].Barrier(ctx),
		"add voter":  c.servers["b"].AddVoter(ctx, "d", "d"),
		"remove":     c.servers["b"].RemoveServer(ctx, "c"),
		"transfer":   c.servers["b"].TransferLeadership(ctx),
		"c: barrier": c.servers["c"].Barrier(ctx),
		"c: propose": second(c.servers["c"].Propose(ctx, putEntry(0, "g", "x"))),
	} {
		if !errors.Is(err, ErrNotLeader) {
			t.Errorf("%s on a follower: got %v, want ErrNotLeader", name, err)
		}
	}
	if id, addr := c.servers["b"].Leader(); id != "a" || addr != "a" {
		t.Errorf("b reports the leader %s at %s, want a", id, addr)
	}
	if _, err := s.Propose(ctx, putEntry(0, "g", strings.Repeat("x", MaxEntry))); !errors.Is(err, ErrTooLarge) {
		t.Errorf("an entry that is too large: got %v", err)
	}
	judged := putEntry(0, "g", "x")
	judged.Judged = &logv1.JudgedAdmin{Name: "nobody"}
	if r, err := s.Propose(ctx, judged); err != nil || !errors.Is(r.Err, state.ErrRevalidate) {
		t.Errorf("proposed by an admin who does not exist: got %v, %v", r.Err, err)
	}
	done, cancel := context.WithCancel(ctx)
	cancel()
	if _, err := s.Propose(done, putEntry(0, "g", "x")); !errors.Is(err, context.Canceled) || errors.Is(err, ErrUnknown) {
		t.Errorf("cancelled before the call: got %v", err)
	}
	if _, err := s.Submit(overdue{ctx}, putEntry(0, "g", "x")); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("after the deadline: %v", err)
	}
	if s.State().Revision() != 0 {
		t.Error("a refused entry was applied")
	}
}

// overdue is a context whose deadline has passed but whose timer has not fired yet.
type overdue struct{ context.Context }

func (overdue) Deadline() (time.Time, bool) { return time.Now(), true }

func second[T any](_ T, err error) error { return err }

// TestLargestEntry checks that an entry of nearly MaxEntry survives a restart.
func TestLargestEntry(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, loopback())
	s := c.begin("a")
	content := strings.Repeat("x", MaxEntry-200)
	r := mustPut(t, s, "big", content)
	mustPut(t, s, "after", "x")
	c.kill("a")
	s = c.start("a")
	waitLeads(t, s)
	if d, _ := documentAt(s.State(), "big"); d.Revision != r.Revision || string(d.Bytes) != content {
		t.Errorf("after a restart the document has %d bytes and revision %d", len(d.Bytes), d.Revision)
	}
}

// TestEntryTimes checks that Propose timestamps entries, and that the state's time never decreases.
func TestEntryTimes(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, loopback())
	var mu sync.Mutex
	now := time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)
	set := func(at time.Time) {
		mu.Lock()
		defer mu.Unlock()
		now = at
	}
	c.now = func() time.Time {
		mu.Lock()
		defer mu.Unlock()
		return now
	}
	s := c.begin("a")
	start := now
	e := putEntry(0, "g", "x")
	if _, err := s.Propose(c.ctx(), e); err != nil {
		t.Fatal(err)
	}
	if e.GetWhen() != nil || e.GetFormat() != 0 {
		t.Error("Propose has changed the caller's entry")
	}
	if !s.State().When().Equal(start) {
		t.Errorf("the time of the state is %v", s.State().When())
	}
	set(start.Add(-time.Hour))
	if mustPut(t, s, "h", "x"); !s.State().When().Equal(start) {
		t.Errorf("the time of the state went back with the clock, to %v", s.State().When())
	}
	set(start.Add(time.Hour))
	if mustPut(t, s, "i", "x"); !s.State().When().Equal(start.Add(time.Hour)) {
		t.Errorf("the time of the state is %v", s.State().When())
	}
}

// TestUnknownEntryStops checks that a server stops when it cannot read an entry. It must never skip the
// entry, not even after a restart, and no snapshot may cover it.
func TestUnknownEntryStops(t *testing.T) {
	t.Parallel()
	for name, bad := range map[string][]byte{"not an entry": {0xff}, "newer format": must(proto.Marshal(&logv1.Entry{Format: state.Format + 1}))} {
		t.Run(name, func(t *testing.T) {
			c := newTestCluster(t, loopback())
			s := c.begin("a")
			mustPut(t, s, "g", "x")
			before := s.State()
			f := s.raft.Apply(bad, patience)
			if err := s.run(c.ctx(), f.Error); err == nil {
				if err, ok := f.Response().(error); !ok {
					t.Errorf("the entry was applied: %v", err)
				}
			}
			if err := s.Wait(c.ctx()); err == nil {
				t.Fatal("the store still runs")
			}
			if _, err := s.Propose(c.ctx(), putEntry(before.Revision(), "h", "x")); !errors.Is(err, ErrClosed) {
				t.Errorf("propose: got %v, want ErrClosed", err)
			}
			if s.State() != before {
				t.Error("the state has changed")
			}
			if _, err := s.fsm.Snapshot(); err == nil {
				t.Error("a snapshot that covers the entry was written")
			}
			c.kill("a")
			s = c.start("a")
			if err := s.Wait(c.ctx()); err == nil || s.IsLeader() {
				t.Errorf("the restarted server still runs: %v", err)
			}
			if d, ok := documentAt(s.State(), "g"); !ok || s.State().Index() != before.Index() {
				t.Errorf("after a restart the document is %+v, at index %d", d, s.State().Index())
			}
		})
	}
}

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// TestCloseEndsEverything checks that Close interrupts all calls in progress.
func TestCloseEndsEverything(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, loopback())
	s := c.begin("a", "b")
	c.kill("b") // without a quorum, the next proposal waits
	ctx := c.ctx()
	var wg sync.WaitGroup
	errs := make([]error, 3)
	var started sync.WaitGroup
	started.Add(2)
	wg.Go(func() {
		errs[0] = s.Watch(ctx, func(*state.State, state.Changes) error { started.Done(); return nil })
	})
	var once sync.Once
	wg.Go(func() {
		errs[1] = s.WatchLeader(ctx, func(bool, uint64) error { once.Do(started.Done); return nil })
	})
	wg.Go(func() { _, errs[2] = s.Propose(ctx, putEntry(0, "g", "x")) })
	started.Wait()
	if err := s.Close(); err != nil {
		t.Error(err)
	}
	delete(c.servers, "a")
	wg.Wait()
	if !errors.Is(errs[0], ErrClosed) || !errors.Is(errs[1], ErrClosed) {
		t.Errorf("the watches returned %v and %v, want ErrClosed", errs[0], errs[1])
	}
	// The leader may have stepped down before or after it received the proposal.
	if e := errs[2]; !errors.Is(e, ErrUnknown) && !errors.Is(e, ErrNotLeader) && !errors.Is(e, ErrClosed) {
		t.Errorf("propose: %v", e)
	}
	if err := s.Wait(ctx); err != nil {
		t.Errorf("Wait returned %v", err)
	}
	if err := s.Close(); err != nil {
		t.Errorf("closed again: %v", err)
	}
}

func TestMetrics(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, loopback())
	registry := prometheus.NewRegistry()
	cfg := c.config("a")
	cfg.Metrics = registry
	s, err := Open(cfg)
	if err != nil {
		t.Fatal(err)
	}
	c.servers["a"] = s
	campaign(t, s)
	waitLeads(t, s)
	if _, err := s.Propose(c.ctx(), initEntry()); err != nil {
		t.Fatal(err)
	}
	if err := s.raft.Snapshot().Error(); err != nil {
		t.Fatal(err)
	}
	families, err := registry.Gather()
	if err != nil {
		t.Fatal(err)
	}
	got := map[string]float64{}
	for _, f := range families {
		m := f.GetMetric()[0]
		got[f.GetName()] = m.GetGauge().GetValue() + m.GetCounter().GetValue() + float64(m.GetHistogram().GetSampleCount())
	}
	want := map[string]float64{"zt_store_applied_index": float64(s.State().Index()), "zt_store_is_leader": 1, "zt_store_snapshots_total": 1, "zt_store_commit_seconds": 1}
	for name, v := range want {
		if got[name] != v {
			t.Errorf("%s is %v, want %v", name, got[name], v)
		}
	}
	c.kill("a")
	if families, _ := registry.Gather(); len(families) != 0 {
		t.Errorf("%d metrics are still registered after Close", len(families))
	}
}

var _ raft.StreamLayer = (*streams)(nil)

// TestOpenRefusesTiming checks that an invalid timing is not reported as ErrUnreadable, because callers then
// replace the log. Open must not touch the directory either.
func TestOpenRefusesTiming(t *testing.T) {
	t.Parallel()
	for name, timing := range map[string]Timing{
		"snapshot interval": {SnapshotInterval: 30},
		"election timeout":  {Heartbeat: time.Second, Election: time.Millisecond},
		"lease":             {Lease: time.Hour},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			_, err := Open(Config{Dir: dir, Timing: timing})
			if timing.Validate() == nil || err == nil || errors.Is(err, ErrUnreadable) {
				t.Errorf("Open: %v; Validate: %v", err, timing.Validate())
			}
			if left, err := os.ReadDir(dir); err != nil || len(left) > 0 {
				t.Errorf("the directory is not empty: %v, %v", left, err)
			}
		})
	}
}
