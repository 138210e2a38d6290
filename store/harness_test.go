package store

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/ztmesh/ztmesh/identity/atrest"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// patience is the timeout for every wait in a test. On an idle machine, no wait takes more than a few
// seconds.
const patience = 60 * time.Second

// stable is the default timing of a test cluster. Its lease is long enough that a leader does not step down
// when a busy machine stalls the test. Use campaign to avoid waiting for the equally long election timeout.
var stable = Timing{
	Heartbeat: 4 * time.Second, Election: 4 * time.Second, Lease: 4 * time.Second, Commit: 5 * time.Millisecond,
	SnapshotInterval: time.Hour, SnapshotEntries: 1 << 30, TrailingEntries: 8,
}

// network connects the servers of a test by name. A server can be isolated.
type network struct {
	listen func() (net.Listener, error)
	dial   func(ctx context.Context, to net.Addr) (net.Conn, error)

	mu    sync.Mutex                   // guards the fields below
	at    map[string]net.Addr          // the address of each server
	cut   map[string]bool              // the isolated servers
	conns map[string]map[net.Conn]bool // open connections, listed under both of their servers
}

func loopback() *network {
	return newNetwork(func() (net.Listener, error) { return net.Listen("tcp", "127.0.0.1:0") },
		func(ctx context.Context, to net.Addr) (net.Conn, error) {
			return (&net.Dialer{}).DialContext(ctx, "tcp", to.String())
		})
}

func newNetwork(listen func() (net.Listener, error), dial func(context.Context, net.Addr) (net.Conn, error)) *network {
	return &network{listen: listen, dial: dial, at: map[string]net.Addr{}, cut: map[string]bool{}, conns: map[string]map[net.Conn]bool{}}
}

// dialFrom returns the dialer of a server.
func (n *network) dialFrom(from string) func(context.Context, string) (net.Conn, error) {
	return func(ctx context.Context, to string) (net.Conn, error) {
		n.mu.Lock()
		at, cut := n.at[to], n.cut[from] || n.cut[to]
		n.mu.Unlock()
		if at == nil || cut {
			return nil, fmt.Errorf("no route from %s to %s", from, to)
		}
		c, err := n.dial(ctx, at)
		if err != nil {
			return nil, err
		}
		n.mu.Lock()
		defer n.mu.Unlock()
		if n.cut[from] || n.cut[to] { // The server was isolated during the dial.
			return nil, errors.Join(fmt.Errorf("no route from %s to %s", from, to), c.Close())
		}
		for _, end := range []string{from, to} {
			if n.conns[end] == nil {
				n.conns[end] = map[net.Conn]bool{}
			}
			n.conns[end][c] = true
		}
		return c, nil
	}
}

// isolate closes a server's connections, and blocks new connections if cut is true or allows them if it is
// false.
func (n *network) isolate(name string, cut bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.cut[name] = cut
	for c := range n.conns[name] {
		_ = c.Close() // may be closed already
	}
	n.conns[name] = nil
}

// testCluster is a cluster whose servers run in the test.
type testCluster struct {
	t       testing.TB
	net     *network
	dir     string
	timing  Timing
	now     func() time.Time
	servers map[string]*Store // the running servers
	ciphers map[string]Cipher // each server has its own
}

func newTestCluster(t testing.TB, n *network) *testCluster {
	c := &testCluster{
		t: t, net: n, dir: t.TempDir(), timing: stable, now: time.Now,
		servers: map[string]*Store{}, ciphers: map[string]Cipher{},
	}
	t.Cleanup(c.close)
	return c
}

// newCipher returns a cipher like the one in production.
func newCipher(t testing.TB) Cipher {
	t.Helper()
	keys, err := atrest.NewDataKeys("", "shop.example", "", atrest.NewKEK())
	if err != nil {
		t.Fatal(err)
	}
	return keys
}

func (c *testCluster) close() {
	for name, s := range c.servers {
		if c.t.Failed() {
			c.t.Logf("server %s: %v", name, s.raft.Stats())
		}
		c.kill(name)
	}
}

func (c *testCluster) config(name string) Config {
	c.t.Helper()
	l, err := c.net.listen()
	if err != nil {
		c.t.Fatal(err)
	}
	c.net.mu.Lock()
	c.net.at[name] = l.Addr()
	c.net.mu.Unlock()
	if c.ciphers[name] == nil {
		c.ciphers[name] = newCipher(c.t)
	}
	return Config{
		ID: name, Dir: filepath.Join(c.dir, name), Cipher: c.ciphers[name], Bootstrap: name == "a", Address: name, Listener: l,
		Dial: c.net.dialFrom(name), Logger: slog.New(slog.DiscardHandler), Now: c.now, Timing: c.timing,
	}
}

// start starts a server.
func (c *testCluster) start(name string) *Store {
	c.t.Helper()
	s, err := Open(c.config(name))
	if err != nil {
		c.t.Fatal(err)
	}
	c.servers[name] = s
	return s
}

// kill stops a server without transferring its leadership.
func (c *testCluster) kill(name string) {
	c.t.Helper()
	s := c.servers[name]
	delete(c.servers, name)
	c.net.isolate(name, true)
	c.net.mu.Lock()
	delete(c.net.at, name) // Another server, possibly of another test, can get the same port.
	c.net.mu.Unlock()
	if err := s.stop(); err != nil {
		c.t.Errorf("stop %s: %v", name, err)
	}
	c.net.isolate(name, false)
}

// begin starts and initializes a cluster, and returns the first server, which is the leader.
func (c *testCluster) begin(names ...string) *Store {
	c.t.Helper()
	ctx := c.ctx()
	if len(names) == 1 { // no other servers have to vote
		c.timing.Heartbeat, c.timing.Election, c.timing.Lease = 20*time.Millisecond, 20*time.Millisecond, 20*time.Millisecond
	}
	first := c.start(names[0])
	campaign(c.t, first)
	waitLeads(c.t, first)
	if _, err := first.Propose(ctx, initEntry()); err != nil {
		c.t.Fatal(err)
	}
	for _, name := range names[1:] {
		c.start(name)
		if err := first.AddVoter(ctx, name, name); err != nil {
			c.t.Fatal(err)
		}
	}
	for _, name := range names[1:] { // Wait until each server has received the full membership.
		waitApplied(c.t, c.servers[name], first.raft.LastIndex())
	}
	return first
}

// campaign starts an election immediately on a server that has not heard from a leader. Raft checks for a
// missing leader whenever its heartbeat timeout is lowered, so campaign raises the timeout and restores it.
func campaign(t testing.TB, s *Store) {
	t.Helper()
	original := s.raft.ReloadableConfig()
	raised := original
	raised.HeartbeatTimeout += time.Millisecond
	raised.ElectionTimeout += time.Millisecond
	for _, cfg := range []raft.ReloadableConfig{raised, original} {
		if err := s.raft.ReloadConfig(cfg); err != nil {
			t.Fatal(err)
		}
	}
}

func (c *testCluster) ctx() context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	c.t.Cleanup(cancel)
	return ctx
}

// leader waits until one of the running servers is the leader, and returns that server.
func (c *testCluster) leader() *Store {
	c.t.Helper()
	ctx, cancel := context.WithCancel(c.ctx())
	defer cancel()
	found := make(chan *Store, len(c.servers))
	var wg sync.WaitGroup
	for _, s := range c.servers {
		wg.Go(func() {
			err := s.WatchLeader(ctx, func(leads bool, _ uint64) error {
				if leads {
					return errDone
				}
				return nil
			})
			if errors.Is(err, errDone) {
				found <- s
			}
		})
	}
	defer wg.Wait()
	defer cancel()
	select {
	case s := <-found:
		return s
	case <-ctx.Done():
		c.t.Fatal("no server became the leader")
		return nil
	}
}

var errDone = errors.New("done")

func waitLeads(t testing.TB, s *Store) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	err := s.WatchLeader(ctx, func(leads bool, _ uint64) error {
		if leads {
			return errDone
		}
		return nil
	})
	if !errors.Is(err, errDone) {
		t.Fatalf("%s did not become the leader: %v", s.cfg.ID, err)
	}
}

// waitIndex waits until the state of a server has reached an index.
func waitIndex(t testing.TB, s *Store, index uint64) {
	t.Helper()
	wait(t, s, func(uint64) bool { return s.State().Index() >= index })
}

// waitApplied waits until a server has applied the entry at an index, of whatever type.
func waitApplied(t testing.TB, s *Store, index uint64) {
	t.Helper()
	wait(t, s, func(applied uint64) bool { return applied >= index })
}

func wait(t testing.TB, s *Store, until func(applied uint64) bool) {
	t.Helper()
	timeout := time.After(patience)
	for {
		applied, advanced := s.fsm.progress()
		if until(applied) {
			return
		}
		select {
		case <-advanced:
		case <-timeout:
			t.Fatalf("timed out: %s has applied only %d", s.cfg.ID, applied)
		}
	}
}

// waitDocuments waits until a server has the given number of additional documents.
func waitDocuments(t testing.TB, s *Store, more int) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	want := s.State().NumDocuments() + more
	err := s.Watch(ctx, func(now *state.State, _ state.Changes) error {
		if now.NumDocuments() >= want {
			return errDone
		}
		return nil
	})
	if !errors.Is(err, errDone) {
		t.Fatalf("%s has %d documents, want %d: %v", s.cfg.ID, s.State().NumDocuments(), want, err)
	}
}

func initEntry() *logv1.Entry {
	return &logv1.Entry{Op: &logv1.Entry_Init{Init: &logv1.Init{
		TrustDomain: "shop.example", ClusterId: "c1", Admin: &logv1.Admin{Name: "root", Role: "admin"},
	}}}
}

// putEntry returns an entry that puts one document and was validated at revision at. The document's name is
// also the idempotency key.
func putEntry(at uint64, name, content string) *logv1.Entry {
	return &logv1.Entry{
		IdempotencyKey: name, OperationHash: []byte(name),
		Op: &logv1.Entry_Apply{Apply: &logv1.Apply{ValidatedAt: at, Puts: []*logv1.Put{
			{Key: &logv1.Key{Kind: "Grant", Namespace: "shop", Name: name}, Document: []byte(content)},
		}}},
	}
}

// put proposes a document. It retries if another write came first.
func put(ctx context.Context, s *Store, name, content string) (state.Result, error) {
	for {
		r, err := s.Propose(ctx, putEntry(s.State().Revision(), name, content))
		if err != nil || !errors.Is(r.Err, state.ErrRevalidate) {
			return r, err
		}
	}
}

func mustPut(t testing.TB, s *Store, name, content string) state.Result {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	r, err := put(ctx, s, name, content)
	if err != nil || r.Err != nil {
		t.Fatalf("put %s: %v, %v", name, err, r.Err)
	}
	return r
}

func documentAt(s *state.State, name string) (state.Document, bool) {
	return s.Document(state.Key{Kind: "Grant", Namespace: "shop", Name: name})
}
