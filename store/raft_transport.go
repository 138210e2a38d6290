package store

import (
	"context"
	"errors"
	"io"
	"net"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/ztmesh/ztmesh/internal/failpoint"
)

const (
	// maxPool is the maximum number of idle connections to each peer.
	maxPool = 3
	// rpcTimeout is how long an RPC may go without progress. For a snapshot, Raft scales the timeout with the
	// snapshot's size.
	rpcTimeout = 10 * time.Second
	// The chunk constant is the number of bytes that a connection must write in order to extend its idle
	// timeout.
	chunk = 256 << 10
	// followerPoll is the interval at which replication checks whether to keep waiting for a follower.
	followerPoll = 50 * time.Millisecond
)

// streams implements raft.StreamLayer with Config.Listener and Config.Dial.
type streams struct {
	net.Listener
	address address
	dial    func(ctx context.Context, address string) (net.Conn, error)
	broken  atomic.Uint64 // counts the failures of dialed connections that had worked before
}

// Addr returns the address that this server advertises to its peers.
func (s *streams) Addr() net.Addr { return s.address }

// Dial implements raft.StreamLayer.
func (s *streams) Dial(to raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	c, err := s.dial(ctx, string(to))
	if err != nil {
		return nil, err
	}
	return &progressConn{Conn: c, broken: &s.broken}, nil
}

// progressConn is a connection that treats deadlines as idle timeouts. It extends the deadline whenever data
// is transferred. With fixed deadlines, a large entry on a slow link could time out on every attempt, and
// Raft would retry forever.
type progressConn struct {
	net.Conn
	readTimeout, writeTimeout atomic.Int64   // idle timeouts in nanoseconds; 0 means no timeout
	worked                    atomic.Bool    // whether the peer has sent data
	broken                    *atomic.Uint64 // see streams.broken
}

// count counts an error other than a timeout if the connection had worked before, and returns the error.
func (c *progressConn) count(err error) error {
	if err != nil && c.worked.Load() && !errors.Is(err, os.ErrDeadlineExceeded) {
		c.broken.Add(1)
	}
	return err
}

// SetDeadline implements net.Conn. Raft calls it before each RPC.
func (c *progressConn) SetDeadline(t time.Time) error {
	return errors.Join(c.SetReadDeadline(t), c.SetWriteDeadline(t))
}

// SetReadDeadline implements net.Conn.
func (c *progressConn) SetReadDeadline(t time.Time) error {
	c.readTimeout.Store(timeoutOf(t))
	return c.Conn.SetReadDeadline(t)
}

// SetWriteDeadline implements net.Conn.
func (c *progressConn) SetWriteDeadline(t time.Time) error {
	c.writeTimeout.Store(timeoutOf(t))
	return c.Conn.SetWriteDeadline(t)
}

func timeoutOf(t time.Time) int64 {
	if t.IsZero() {
		return 0
	}
	return int64(time.Until(t))
}

func (c *progressConn) Read(p []byte) (int, error) {
	if d := c.readTimeout.Load(); d > 0 {
		if err := c.Conn.SetReadDeadline(time.Now().Add(time.Duration(d))); err != nil {
			return 0, c.count(err)
		}
	}
	n, err := c.Conn.Read(p)
	if n > 0 {
		c.worked.Store(true)
	}
	return n, c.count(err)
}

func (c *progressConn) Write(p []byte) (int, error) {
	n := 0
	for n < len(p) || n == 0 {
		if d := c.writeTimeout.Load(); d > 0 {
			if err := c.Conn.SetWriteDeadline(time.Now().Add(time.Duration(d))); err != nil {
				return n, c.count(err)
			}
		}
		m, err := c.Conn.Write(p[n:min(n+chunk, len(p))])
		n += m
		if err != nil || len(p) == 0 {
			return n, c.count(err)
		}
	}
	return n, nil
}

type address string

func (a address) Network() string { return "tcp" }

func (a address) String() string { return string(a) }

// transport wraps Raft's network transport and changes six things:
//
//   - It stops handling heartbeats once it is closed. Raft handles a heartbeat in the connection's goroutine,
//     even after shutdown, and would otherwise write the heartbeat's term to a closed log.
//   - It records which followers have confirmed this server's leadership, and which request each follower
//     responded to. The store uses these records instead of Raft's VerifyLeader, because VerifyLeader also
//     counts responses to heartbeats that were sent before it was called. Such a response proves nothing: it
//     may have waited in a buffer while this process was paused and another leader was elected.
//   - It records the leader's commit index, which may be far ahead of the entries in the same request.
//     Store.CaughtUp uses that index as its target.
//   - It repeats a call that failed because a pooled connection was closed. See transport.redial.
//   - It keeps a late snapshot from replacing newer entries. See transport.skipsSnapshot.
//   - It keeps Raft from backing off while a follower is down. See transport.awaitFollower.
type transport struct {
	*raft.NetworkTransport
	streams *streams
	mu      sync.RWMutex // read-locked while a heartbeat is being handled
	closed  bool         // guarded by mu

	sent      atomic.Uint64 // the number of AppendEntries calls so far
	confirmMu sync.Mutex    // guards the fields below
	confirmed map[raft.ServerID]confirmation
	changed   chan struct{} // closed and replaced when the confirmed map changes
	followers map[raft.ServerID]Follower
	responded map[raft.ServerID]uint64 // the number of the last request that a follower responded to, in any term

	// mayWait, if set, reports whether replication to a follower in the given term may keep waiting for it.
	mayWait func(id raft.ServerID, term uint64) bool

	now           func() time.Time
	snapshotIndex func() uint64 // returns the last index that this server's newest snapshot covers

	// The committed field holds the first nonzero commit index that a leader sent to this server. The field
	// is 0 until such an index arrives.
	committed  atomic.Uint64
	calls      chan raft.RPC // incoming RPCs, which Raft consumes
	stop       chan struct{}
	forwarding sync.WaitGroup // tracks the forward goroutine
}

// A confirmation records the last time that a follower confirmed this server's leadership. It holds the term
// and the sequence number of the request that the follower responded to.
type confirmation struct{ term, sent uint64 }

// AppendEntries implements raft.Transport. Raft calls it to send heartbeats and entries, from one or two
// goroutines per follower.
func (t *transport) AppendEntries(id raft.ServerID, target raft.ServerAddress, args *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse) error {
	sent := t.sent.Add(1)
	err := t.redial(func() error { return t.NetworkTransport.AppendEntries(id, target, args, resp) })
	if err != nil {
		if isHeartbeat := args.PrevLogEntry == 0 && len(args.Entries) == 0; !isHeartbeat {
			t.awaitFollower(id, args.Term)
		}
		return err
	}
	if resp.Term == args.Term {
		failpoint.Hit("store.replicate.answered")
	}
	t.confirmMu.Lock()
	defer t.confirmMu.Unlock()
	t.responded[id] = sent
	if resp.Term != args.Term {
		return nil
	}
	t.followers[id] = Follower{Heard: t.now(), LastIndex: resp.LastLog}
	if last := t.confirmed[id]; args.Term > last.term || args.Term == last.term && sent > last.sent {
		t.confirmed[id] = confirmation{term: args.Term, sent: sent}
		close(t.changed)
		t.changed = make(chan struct{})
	}
	return nil
}

// awaitFollower delays the error of a failed replication request until the follower responds to a heartbeat.
//
// Raft doubles its pause after each failed request, up to ten seconds, and offers no way to limit or end the pause.
// A restarted follower would lack its entries for that long. With the delay, a whole outage counts as one failure.
// Heartbeats come from another goroutine, whose pause is at most half of the heartbeat timeout.
func (t *transport) awaitFollower(id raft.ServerID, term uint64) {
	for after := t.sent.Load(); t.mayWait != nil && t.mayWait(id, term); time.Sleep(followerPoll) {
		t.confirmMu.Lock()
		back := t.responded[id] > after
		t.confirmMu.Unlock()
		if back {
			return
		}
	}
}

// The confirmations method counts the listed servers that have confirmed the local server's leadership in the
// given term. Outgoing Raft requests are numbered in order. To exclude old confirmations, the caller passes a
// request number as the last argument, and only responses to later requests count. The method also returns a
// channel that is closed when the count may have increased.
func (t *transport) confirmations(servers []raft.ServerID, term, after uint64) (int, <-chan struct{}) {
	t.confirmMu.Lock()
	defer t.confirmMu.Unlock()
	n := 0
	for _, id := range servers {
		if c := t.confirmed[id]; c.term == term && c.sent > after {
			n++
		}
	}
	return n, t.changed
}

// AppendEntriesPipeline implements raft.Transport. Raft calls it for each follower that has caught up.
func (t *transport) AppendEntriesPipeline(id raft.ServerID, target raft.ServerAddress) (raft.AppendPipeline, error) {
	inner, err := t.NetworkTransport.AppendEntriesPipeline(id, target)
	if err != nil {
		return nil, err
	}
	p := &pipeline{AppendPipeline: inner, answers: make(chan raft.AppendFuture), closed: make(chan struct{})}
	p.forwarding.Go(p.forward)
	return p, nil
}

// pipeline wraps Raft's replication pipeline to avoid a deadlock. When a follower rejects entries or reports
// a newer term, Raft stops reading responses, but may still send one more request. Without this wrapper, that
// request blocks forever: the follower receives heartbeats but no entries, and shutdown hangs. The wrapper
// closes the pipeline after such a response, which unblocks the request.
type pipeline struct {
	raft.AppendPipeline
	answers    chan raft.AppendFuture
	closed     chan struct{}
	once       sync.Once
	forwarding sync.WaitGroup
}

// Consumer implements raft.AppendPipeline.
func (p *pipeline) Consumer() <-chan raft.AppendFuture { return p.answers }

// Close implements raft.AppendPipeline.
func (p *pipeline) Close() error {
	p.once.Do(func() { close(p.closed) })
	p.forwarding.Wait()
	return p.AppendPipeline.Close()
}

func (p *pipeline) forward() {
	for {
		select {
		case answer := <-p.AppendPipeline.Consumer():
			select {
			case p.answers <- answer:
			case <-p.closed:
				return
			}
			if !answer.Response().Success || answer.Response().Term > answer.Request().Term {
				_ = p.AppendPipeline.Close() // pipeline.Close closes it again and reports the error.
				return
			}
		case <-p.closed:
			return
		}
	}
}

// SetHeartbeatHandler implements raft.Transport.
func (t *transport) SetHeartbeatHandler(handle func(raft.RPC)) {
	t.NetworkTransport.SetHeartbeatHandler(func(rpc raft.RPC) {
		t.mu.RLock()
		defer t.mu.RUnlock()
		if t.closed {
			rpc.Respond(nil, raft.ErrTransportShutdown)
			return
		}
		handle(rpc)
	})
}

// Consumer implements raft.Transport.
func (t *transport) Consumer() <-chan raft.RPC { return t.calls }

// forward passes incoming RPCs to Raft, and records the first commit index that a leader sends.
func (t *transport) forward() {
	for {
		select {
		case call := <-t.NetworkTransport.Consumer():
			if a, is := call.Command.(*raft.AppendEntriesRequest); is && t.committed.Load() == 0 {
				t.committed.Store(a.LeaderCommitIndex)
			}
			if snapshot, is := call.Command.(*raft.InstallSnapshotRequest); is && t.skipsSnapshot(call, snapshot) {
				continue
			}
			if !t.deliver(call) {
				return
			}
		case <-t.stop:
			return
		}
	}
}

// deliver passes a call to Raft. It returns false if the transport was closed first.
func (t *transport) deliver(call raft.RPC) bool {
	select {
	case t.calls <- call:
		return true
	case <-t.stop:
		return false
	}
}

// Close closes the transport after any running heartbeat handlers have returned. Raft calls it on shutdown.
func (t *transport) Close() error {
	t.mu.Lock()
	first := !t.closed
	t.closed = true
	t.mu.Unlock()
	if first {
		close(t.stop)
	}
	t.forwarding.Wait()
	return t.NetworkTransport.Close()
}

func newTransport(cfg Config, logger hclog.Logger, snapshotIndex func() uint64) *transport {
	layer := &streams{Listener: cfg.Listener, address: address(cfg.Address), dial: cfg.Dial}
	inner := raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
		Stream:  layer,
		MaxPool: maxPool,
		Timeout: rpcTimeout,
		Logger:  logger,
	})
	t := &transport{
		streams: layer, calls: make(chan raft.RPC), stop: make(chan struct{}),
		NetworkTransport: inner, confirmed: make(map[raft.ServerID]confirmation), changed: make(chan struct{}),
		followers: make(map[raft.ServerID]Follower), responded: make(map[raft.ServerID]uint64), now: cfg.Now, snapshotIndex: snapshotIndex,
	}
	t.forwarding.Go(t.forward)
	return t
}

// The redial method makes a Raft call, and repeats the call if it failed on a pooled connection that had been
// closed in the meantime. All of a peer's connections are closed at once when its certificate expires or its
// root is revoked. Without the repetition, each pooled connection would cost one heartbeat or one election
// round, which is enough for the leader to step down. Raft calls are safe to repeat.
func (t *transport) redial(call func() error) error {
	for attempt := 0; ; attempt++ {
		before := t.streams.broken.Load()
		if err := call(); err == nil || attempt == maxPool || t.streams.broken.Load() == before {
			return err
		}
	}
}

// RequestVote implements raft.Transport.
func (t *transport) RequestVote(id raft.ServerID, target raft.ServerAddress, args *raft.RequestVoteRequest, resp *raft.RequestVoteResponse) error {
	return t.redial(func() error { return t.NetworkTransport.RequestVote(id, target, args, resp) })
}

// RequestPreVote implements raft.WithPreVote.
func (t *transport) RequestPreVote(id raft.ServerID, target raft.ServerAddress, args *raft.RequestPreVoteRequest, resp *raft.RequestPreVoteResponse) error {
	return t.redial(func() error { return t.NetworkTransport.RequestPreVote(id, target, args, resp) })
}

// TimeoutNow implements raft.Transport.
func (t *transport) TimeoutNow(id raft.ServerID, target raft.ServerAddress, args *raft.TimeoutNowRequest, resp *raft.TimeoutNowResponse) error {
	return t.redial(func() error { return t.NetworkTransport.TimeoutNow(id, target, args, resp) })
}

// skipsSnapshot acknowledges an InstallSnapshot call without installing the snapshot, if this server already has
// everything that the snapshot contains. It reports whether it has responded to the call.
//
// A snapshot can arrive late, after the leader has given up on the call and has brought the follower up to date in
// another way. Raft would install that snapshot and delete the whole log, including newer entries that the follower
// has acknowledged. The Raft paper requires a follower to keep those entries (figure 13, step 6).
//
// To compare the snapshot with the log, the method sends Raft an AppendEntries request without entries. The result
// stays valid until Raft receives the next call, because only the caller passes calls to Raft.
func (t *transport) skipsSnapshot(call raft.RPC, snapshot *raft.InstallSnapshotRequest) bool {
	responses := make(chan raft.RPCResponse, 1)
	if !t.deliver(raft.RPC{RespChan: responses, Command: &raft.AppendEntriesRequest{
		RPCHeader: snapshot.RPCHeader, Term: snapshot.Term,
		PrevLogEntry: snapshot.LastLogIndex, PrevLogTerm: snapshot.LastLogTerm,
	}}) {
		return false
	}
	var response raft.RPCResponse
	select {
	case response = <-responses:
	case <-t.stop:
		return false
	}
	match, ok := response.Response.(*raft.AppendEntriesResponse)
	if !ok || match.Term != snapshot.Term || !match.Success && t.snapshotIndex() <= snapshot.LastLogIndex {
		return false
	}
	go func() {
		// The leader reads the response only after it has sent the whole snapshot.
		_, err := io.Copy(io.Discard, call.Reader)
		call.Respond(&raft.InstallSnapshotResponse{RPCHeader: match.RPCHeader, Term: match.Term, Success: true}, err)
	}()
	return true
}

// Locator connects to members by ID, for groups whose members may no longer be at their recorded addresses.
type Locator interface {
	// Address returns the current address of the member that the Raft configuration lists at the recorded
	// address.
	Address(id, recorded string) string
	// Dial connects to a member. It must fail if another server responds at the address. Raft attributes each
	// response to the member that it meant to call, so it would otherwise count one server's vote twice.
	Dial(ctx context.Context, id, address string) (net.Conn, error)
}

// locating is a transport that sends each call to the member's current address. It passes targets of the form
// ID@ADDRESS to the underlying transport, which pools connections by target. A connection to one member is
// therefore never reused for another member that once had the same address.
type locating struct {
	*transport
	locator Locator
}

func (t locating) target(id raft.ServerID, recorded raft.ServerAddress) raft.ServerAddress {
	return raft.ServerAddress(string(id) + "@" + t.locator.Address(string(id), string(recorded)))
}

// dialTarget returns a function that connects to the targets of a locating transport.
func dialTarget(l Locator) func(context.Context, string) (net.Conn, error) {
	return func(ctx context.Context, target string) (net.Conn, error) {
		id, address, _ := strings.Cut(target, "@")
		return l.Dial(ctx, id, address)
	}
}

// AppendEntries implements raft.Transport.
func (t locating) AppendEntries(id raft.ServerID, at raft.ServerAddress, args *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse) error {
	return t.transport.AppendEntries(id, t.target(id, at), args, resp)
}

// AppendEntriesPipeline implements raft.Transport.
func (t locating) AppendEntriesPipeline(id raft.ServerID, at raft.ServerAddress) (raft.AppendPipeline, error) {
	return t.transport.AppendEntriesPipeline(id, t.target(id, at))
}

// RequestVote implements raft.Transport.
func (t locating) RequestVote(id raft.ServerID, at raft.ServerAddress, args *raft.RequestVoteRequest, resp *raft.RequestVoteResponse) error {
	return t.transport.RequestVote(id, t.target(id, at), args, resp)
}

// RequestPreVote implements raft.WithPreVote.
func (t locating) RequestPreVote(id raft.ServerID, at raft.ServerAddress, args *raft.RequestPreVoteRequest, resp *raft.RequestPreVoteResponse) error {
	return t.transport.RequestPreVote(id, t.target(id, at), args, resp)
}

// InstallSnapshot implements raft.Transport.
func (t locating) InstallSnapshot(id raft.ServerID, at raft.ServerAddress, args *raft.InstallSnapshotRequest, resp *raft.InstallSnapshotResponse, data io.Reader) error {
	return t.transport.InstallSnapshot(id, t.target(id, at), args, resp, data)
}

// TimeoutNow implements raft.Transport.
func (t locating) TimeoutNow(id raft.ServerID, at raft.ServerAddress, args *raft.TimeoutNowRequest, resp *raft.TimeoutNowResponse) error {
	return t.transport.TimeoutNow(id, t.target(id, at), args, resp)
}
