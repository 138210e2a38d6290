package logins

import (
	"context"
	"errors"
	"io/fs"
	"maps"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// This file copies every session to every server.
//
// A server pushes a new login or refresh token at once, and each server keeps pulling the changes of the others, which
// repairs any push that it has missed. Copies merge in any order (see session_merge.go).
//
// The Raft log is the wrong place for sessions. Many providers replace the refresh token at each recheck, so the log would
// either grow with the rechecks, or hold tokens that end their logins when another server uses them. Backups would also
// hold the tokens, and the audit log would grow with each login.

// sessionsPerPull keeps a response small.
const sessionsPerPull = 256

// replicates reports whether the servers copy their sessions. Until all of them can, each one keeps only those that it has issued.
func replicates(st *state.State) bool {
	lowest, server := st.Lowest(nil)
	return server != nil && lowest >= state.ReplicatedSessions.Format()
}

// isMajority reports whether this server and the given ones are a majority of the servers that may vote.
func (m *Manager) isMajority(st *state.State, includes func(server string) bool) bool {
	margin := 0
	for s := range st.Servers() {
		switch {
		case s.GetReplica():
		case s.GetId() == m.cfg.Self || includes(s.GetId()):
			margin++
		default:
			margin--
		}
	}
	return margin > 0
}

// A source is this server's progress in pulling the sessions of another one.
type source struct {
	position *edgev1.SessionPosition
	pulling  bool
	current  time.Time // this server has all changes from before this time
	failed   time.Time // when the last pull began, if it has failed
	partial  time.Time // when this server last merged a response that was not the last of its pull
	copied   bool      // a pull has completed at some time; a file remembers that
}

// sources holds the source of each other server.
type sources struct {
	reading sync.Once
	mu      sync.Mutex // guards byID
	byID    map[string]source
}

func (s *sources) all() map[string]source {
	s.mu.Lock()
	defer s.mu.Unlock()
	return maps.Clone(s.byID)
}

// progressed returns when an unfinished pull last made progress.
func (s *sources) progressed() (last time.Time) {
	for _, one := range s.all() {
		last = later(last, one.partial)
	}
	return last
}

func (s *sources) update(id string, change func(*source)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.byID == nil {
		s.byID = map[string]source{}
	}
	one := s.byID[id]
	change(&one)
	s.byID[id] = one
}

// copiedDir has an empty file for each server whose sessions this one has copied completely.
func (m *Manager) copiedDir() string { return filepath.Join(m.cfg.Dir, "copied") }

// copied returns the servers whose sessions this one has copied completely at some time.
func (m *Manager) copied() (ids []string) {
	m.sources.reading.Do(func() {
		files, _ := os.ReadDir(m.copiedDir()) // without the files, results count as incomplete until the next pull
		for _, f := range files {
			if id, err := url.PathUnescape(f.Name()); err == nil {
				m.sources.update(id, func(s *source) { s.copied = true })
			}
		}
	})
	for id, s := range m.sources.all() {
		if s.copied {
			ids = append(ids, id)
		}
	}
	return ids
}

func (m *Manager) setCopied(id string, copied bool) {
	var err error
	if name := filepath.Join(m.copiedDir(), url.PathEscape(id)); !copied {
		err = os.Remove(name)
	} else if err = errors.Join(privatefile.MakeDir(m.cfg.Dir), privatefile.MakeDir(m.copiedDir())); err == nil {
		err = privatefile.Write(name, nil)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		m.warn("the record of which servers' sessions are copied is not updated", "directory", m.copiedDir(), "error", err)
	}
	m.sources.update(id, func(s *source) { s.copied = copied })
}

// runPulls pulls from each server separately, so that a server that hangs delays no other one.
func (m *Manager) runPulls(ctx context.Context) error {
	var running sync.WaitGroup
	defer running.Wait()
	return m.every(ctx, scheduleTick, func() {
		st := m.cfg.State()
		for _, id := range m.copied() {
			// After a downgrade, a server issues logins that it does not share.
			if _, member := st.Server(id); !member || !replicates(st) {
				m.setCopied(id, false)
			}
		}
		if !replicates(st) {
			return
		}
		known := m.sources.all()
		for id, address := range m.cfg.Peers.Addresses() {
			if s := known[id]; !s.pulling && (!s.copied || m.hasLogins()) {
				m.sources.update(id, func(s *source) { s.pulling = true })
				running.Go(func() { m.pullAll(ctx, id, address, s) })
			}
		}
	})
}

// pullAll merges the changes of another server since the last pull.
func (m *Manager) pullAll(ctx context.Context, id, address string, s source) {
	defer m.sources.update(id, func(s *source) { s.pulling = false })
	for position := s.position; ; {
		began := time.Now()
		resp, err := m.pull(ctx, address, position)
		if err != nil {
			m.sources.update(id, func(s *source) { s.failed = began })
			return
		}
		m.sources.update(id, func(s *source) { s.failed = time.Time{} })
		if resp.GetFinishing() || resp.GetKeysVersion() > m.cfg.State().LoginKeys().GetVersion() || m.mergeSealed(resp.GetSessions()) != nil {
			return
		}
		position = resp.GetPosition()
		if m.sources.update(id, func(s *source) { s.position = position }); resp.GetMore() {
			m.sources.update(id, func(s *source) { s.partial = time.Now() })
			continue
		}
		if m.sources.update(id, func(s *source) { s.current = began }); !s.copied {
			m.setCopied(id, true)
		}
		return
	}
}

func (m *Manager) pull(ctx context.Context, address string, after *edgev1.SessionPosition) (*edgev1.PullSessionsResponse, error) {
	conn, err := m.cfg.Peers.Conn(address)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, peerTimeout)
	defer cancel()
	return edgev1.NewSessionPeerServiceClient(conn).PullSessions(ctx, &edgev1.PullSessionsRequest{After: after}, grpc.MaxCallRecvMsgSize(maxPeerResponse))
}

var errNotReplicating = status.Error(codes.Unavailable, "this server does not share its sessions yet")

// Pull implements SessionPeerService.PullSessions.
func (m *Manager) Pull(req *edgev1.PullSessionsRequest) (*edgev1.PullSessionsResponse, error) {
	st := m.cfg.State()
	if !replicates(st) || m.isLoading(st) {
		return nil, errNotReplicating
	}
	if m.cfg.Term() == 0 && m.rechecker.running.Load() > 0 { // their results may include new refresh tokens
		return &edgev1.PullSessionsResponse{Finishing: true}, nil
	}
	resp := &edgev1.PullSessionsResponse{}
	var changed []entry
	changed, resp.Position, resp.More = m.sessions.changedAfter(req.GetAfter(), sessionsPerPull)
	st = m.cfg.State() // at least as new as the sessions
	resp.KeysVersion = st.LoginKeys().GetVersion()
	for _, e := range changed {
		sealed, err := m.sessions.seal(st, e)
		if err != nil {
			return nil, err
		}
		resp.Sessions = append(resp.Sessions, &edgev1.SealedSession{Id: e.id, Sealed: sealed})
	}
	return resp, nil
}

// push sends a session to the other servers, and waits briefly until they have stored it. A failure loses nothing while
// this server runs.
func (m *Manager) push(ctx context.Context, id string) {
	st := m.cfg.State()
	e, ok := m.sessions.get(id)
	if !ok || !e.needsLeader(replicates(st)) {
		return
	}
	sealed, err := m.sessions.seal(st, e)
	if err != nil {
		return // the store has reported the error
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), shareTimeout)
	defer cancel()
	req := &edgev1.PushSessionsRequest{Sessions: []*edgev1.SealedSession{{Id: id, Sealed: sealed}}}
	askPeers(ctx, m.peers(), func(ctx context.Context, c edgev1.SessionPeerServiceClient) (*edgev1.PushSessionsResponse, error) {
		return c.PushSessions(ctx, req)
	})
}

// Push implements SessionPeerService.PushSessions. It also works after a downgrade, because the next leader needs the new
// refresh tokens of the remaining copies.
func (m *Manager) Push(req *edgev1.PushSessionsRequest) (*edgev1.PushSessionsResponse, error) {
	return &edgev1.PushSessionsResponse{}, m.mergeSealed(req.GetSessions())
}

// mergeSealed merges another server's sessions into those of this one.
func (m *Manager) mergeSealed(sessions []*edgev1.SealedSession) error {
	st, intervals := m.cfg.State(), m.recheckIntervals()
	if len(sessions) > 0 && !m.sessions.load(st) {
		return errNotReplicating
	}
	for _, sealed := range sessions {
		s, err := m.sessions.open(st, sealed.GetId(), sealed.GetSealed())
		if err != nil {
			m.warn("another server's session cannot be read", "session", sealed.GetId(), "error", err)
			return err
		}
		if (entry{Session: s, userKey: userKeyOf(s)}).isObsolete(st, m.cfg.Now()) {
			continue
		}
		m.sessions.update(st, idOf(s), func(e *entry) bool { return e.absorb(s, intervals[s.GetGateway()]) })
	}
	return nil
}

// isLoading reports whether this server may have sessions that it cannot read yet.
func (m *Manager) isLoading(st *state.State) bool {
	return !m.sessions.load(st) && (!m.isReady() || st.LoginKeys() != nil)
}

// members implements Peers for all other servers in the state.
type members struct {
	Peers
	addresses map[string]string // empty for a server that is not worth a call
}

func (p members) Addresses() map[string]string { return p.addresses }

func (p members) Conn(address string) (*grpc.ClientConn, error) {
	if address == "" {
		return nil, errors.New("the server does not respond")
	}
	return p.Peers.Conn(address)
}

// peers returns the other servers. Calls to a server that has stopped responding fail at once if the rest are a majority, so
// that a lost server delays no login and no revocation.
func (m *Manager) peers() Peers {
	st, known := m.cfg.State(), m.sources.all()
	p := members{m.cfg.Peers, map[string]string{}}
	for s := range st.Servers() { // for a moment after the start, Config.Peers knows no server
		if s.GetId() != m.cfg.Self && s.GetClusterAddress() != "" {
			p.addresses[s.GetId()] = s.GetClusterAddress()
		}
	}
	maps.Copy(p.addresses, m.cfg.Peers.Addresses())
	responds := func(id string) bool { return known[id].failed.IsZero() }
	if replicates(st) && m.isMajority(st, responds) {
		for id := range p.addresses {
			if !responds(id) {
				p.addresses[id] = ""
			}
		}
	}
	return p
}

// coverage describes which servers a search has missed.
type coverage struct {
	unreachable []string // sorted
	// replicated is true if the search has found their sessions on other servers. A login that a server issued while it
	// reached no majority is the exception, which no other server can detect.
	replicated bool
}

// missing returns the servers whose sessions the search may lack.
func (c coverage) missing() []string {
	if c.replicated {
		return nil
	}
	return c.unreachable
}

// coverageOf returns the coverage of a search on this server and on those that have responded.
func (m *Manager) coverageOf(answers []*edgev1.FindSessionsResponse, unreachable []string) coverage {
	st, copied := m.cfg.State(), m.copied()
	if m.isLoading(st) {
		return coverage{unreachable: slices.Sorted(slices.Values(append(unreachable, m.cfg.Self)))}
	}
	for _, a := range answers {
		copied = append(copied, a.GetCopied()...)
	}
	return coverage{unreachable, replicates(st) &&
		m.isMajority(st, func(id string) bool { return !slices.Contains(unreachable, id) }) &&
		!slices.ContainsFunc(unreachable, func(id string) bool { return !slices.Contains(copied, id) })}
}
