package store

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/ztmesh/ztmesh/internal/failpoint"
	"github.com/ztmesh/ztmesh/store/state"
)

// Member is one server of the Raft group.
type Member struct {
	ID      string
	Address string
	Voter   bool
	Leader  bool
}

// Members returns this server's view of the Raft group, in the order in which the members joined. The result
// may include a membership change that is not committed yet.
func (s *Store) Members() []Member {
	_, leader := s.raft.LeaderWithID()
	servers := s.raft.GetConfiguration().Configuration().Servers
	members := make([]Member, 0, len(servers))
	for _, v := range servers {
		members = append(members, Member{
			ID: string(v.ID), Address: string(v.Address),
			Voter: v.Suffrage == raft.Voter, Leader: v.ID == leader,
		})
	}
	return members
}

// Member returns the member with the given ID. See Members.
func (s *Store) Member(id string) (Member, bool) {
	for _, m := range s.Members() {
		if m.ID == id {
			return m, true
		}
	}
	return Member{}, false
}

func (s *Store) voters() int {
	n := 0
	for _, m := range s.Members() {
		if m.Voter {
			n++
		}
	}
	return n
}

func (s *Store) isMember() bool {
	_, is := s.Member(s.cfg.ID)
	return is
}

// The fsm calls this method for each committed Raft configuration. The method detects the removal of the
// local server. The server counts as removed only if it was in an earlier configuration and is missing from
// the given one. Being missing is not enough, because a joining server replays the configurations from before
// it joined.
// A server that was removed and added again can stop before it sees the addition. It must then be started again.
func (s *Store) configured(c raft.Configuration) {
	member := slices.ContainsFunc(c.Servers, func(v raft.Server) bool { return v.ID == raft.ServerID(s.cfg.ID) })
	if was := s.member.Swap(member); was && !member {
		select {
		case s.removed <- struct{}{}:
		default:
		}
	}
}

// Follower describes the leader's last contact with another server.
type Follower struct {
	Heard     time.Time // when the follower last responded, by the leader's clock
	LastIndex uint64    // the index of the follower's last log entry at that time
}

// Followers returns the last response that this server received from each follower while it was the leader,
// keyed by server ID. A response may be old, so check the time in its Heard field.
func (s *Store) Followers() map[string]Follower {
	s.transport.confirmMu.Lock()
	defer s.transport.confirmMu.Unlock()
	out := make(map[string]Follower, len(s.transport.followers))
	for id, f := range s.transport.followers {
		out[string(id)] = f
	}
	return out
}

// LastEntry returns the index and term of the last log entry. If the newest snapshot is more recent,
// LastEntry returns the snapshot's index and term instead. The entry may be uncommitted.
//
// To find the more up-to-date of two servers, compare their terms and then their indexes. The more up-to-date
// server has every acknowledged entry that the other server has.
func (s *Store) LastEntry() (index, term uint64) {
	stats := s.raft.Stats()
	number := func(name string) uint64 {
		n, _ := strconv.ParseUint(stats[name], 10, 64) // Raft always formats these statistics as numbers.
		return n
	}
	index, term = number("last_log_index"), number("last_log_term")
	if at := number("last_snapshot_index"); at > index {
		return at, number("last_snapshot_term")
	}
	return index, term
}

// AddNonvoter adds a server as a nonvoting member, or updates the address of an existing member. An existing
// voter remains a voter. AddNonvoter waits until the change is committed, and returns the same errors as
// Propose.
func (s *Store) AddNonvoter(ctx context.Context, id, address string) error {
	err := s.reconfigure(ctx, id, "add "+id, func(m Member, is bool) raft.IndexFuture {
		if is && m.Address == address {
			return nil
		}
		failpoint.Hit("store.member.add")
		return s.raft.AddNonvoter(raft.ServerID(id), raft.ServerAddress(address), 0, enqueueTimeout)
	})
	if err == nil {
		failpoint.Hit("store.member.added")
	}
	return err
}

// AddVoter adds a server as a voting member, or updates its address. It does nothing if the server is already
// a voter at that address. AddVoter waits until the change is committed, and returns the same errors as
// Propose.
func (s *Store) AddVoter(ctx context.Context, id, address string) error {
	return s.reconfigure(ctx, id, "add voter "+id, func(m Member, is bool) raft.IndexFuture {
		if is && m.Address == address && m.Voter {
			return nil
		}
		return s.raft.AddVoter(raft.ServerID(id), raft.ServerAddress(address), 0, enqueueTimeout)
	})
}

// DemoteVoter turns a voter into a nonvoting member. It does nothing if the member is already a nonvoter. It
// returns ErrNoMember if the server is not a member. Its other errors are the same as those of Propose.
func (s *Store) DemoteVoter(ctx context.Context, id string) error {
	if _, is := s.Member(id); !is {
		return fmt.Errorf("demote %s: %w", id, ErrNoMember)
	}
	return s.reconfigure(ctx, id, "demote "+id, func(m Member, is bool) raft.IndexFuture {
		if !is || !m.Voter {
			return nil
		}
		return s.raft.DemoteVoter(raft.ServerID(id), 0, enqueueTimeout)
	})
}

// RemoveServer removes a server from the Raft group. It does nothing if the server is not a member. A leader
// that removes itself steps down once the change is committed. [Store.Wait] then returns ErrRemoved on that
// server. RemoveServer returns the same errors as Propose.
func (s *Store) RemoveServer(ctx context.Context, id string) error {
	err := s.reconfigure(ctx, id, "remove server "+id, func(_ Member, is bool) raft.IndexFuture {
		if !is {
			return nil
		}
		failpoint.Hit("store.member.remove")
		return s.raft.RemoveServer(raft.ServerID(id), 0, enqueueTimeout)
	})
	if err != nil && !errors.Is(err, ErrRemoved) {
		return err
	}
	failpoint.Hit("store.member.removed")
	return nil
}

// reconfigure performs one membership change, which the given callback starts. The callback returns nil if no
// change is needed. In that case, reconfigure only waits until earlier membership changes are committed.
func (s *Store) reconfigure(ctx context.Context, id, what string, change func(m Member, is bool) raft.IndexFuture) error {
	if _, err := s.leading(ctx); err != nil {
		return err
	}
	m, is := s.Member(id)
	f := change(m, is)
	if f == nil {
		return s.Barrier(ctx)
	}
	if err := s.run(ctx, f.Error); err != nil {
		return fmt.Errorf("%s: %w", what, proposeError(err))
	}
	return nil
}

// TransferLeadership transfers leadership to the voter with the most up-to-date log.
func (s *Store) TransferLeadership(ctx context.Context) error {
	if _, err := s.leading(ctx); err != nil {
		return err
	}
	s.beginTransfer()
	return s.transferred(ctx, s.raft.LeadershipTransfer())
}

// TransferLeadershipTo transfers leadership to the voter with the given ID. It returns ErrNoMember if that
// server is not a voter, and does nothing if the ID is this server's own.
func (s *Store) TransferLeadershipTo(ctx context.Context, id string) error {
	if _, err := s.leading(ctx); err != nil {
		return err
	}
	m, is := s.Member(id)
	switch {
	case !is || !m.Voter:
		return fmt.Errorf("transfer leadership to %s: %w", id, ErrNoMember)
	case id == s.cfg.ID:
		return nil
	}
	s.beginTransfer()
	return s.transferred(ctx, s.raft.LeadershipTransferToServer(raft.ServerID(id), raft.ServerAddress(m.Address)))
}

// beginTransfer must be called before Raft is asked to transfer leadership. See mayAwaitFollower.
func (s *Store) beginTransfer() { s.transferTerm.Store(s.raft.CurrentTerm()) }

// mayAwaitFollower reports whether replication to a follower in the given term may keep waiting for the follower.
// The wait must end when Raft wants to stop the replication. It must also end for the rest of the term after an
// attempt to transfer leadership, because a transfer can block on the replication, and Raft rejects all writes
// in the meantime.
func (s *Store) mayAwaitFollower(id raft.ServerID, term uint64) bool {
	if s.LeadsSince() != term || s.transferTerm.Load() == term {
		return false
	}
	_, is := s.Member(string(id))
	return is
}

func (s *Store) transferred(ctx context.Context, f raft.Future) error {
	if err := s.run(ctx, f.Error); err != nil {
		return fmt.Errorf("transfer leadership: %w", readError(err))
	}
	return nil
}

// The formats type tracks the newest log format that each member can read, as reported by the members since
// this server started. The replicated state also records a format for each member, but the reports are more
// recent and take precedence.
type formats struct {
	mu sync.Mutex        // guards the field below
	of map[string]uint32 // by server ID; copied on write, because every proposal reads it
}

func (f *formats) all() map[string]uint32 {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.of
}

// Heard records a member's report of the newest log format that the member can read.
func (s *Store) Heard(id string, format uint32) {
	s.formats.mu.Lock()
	defer s.formats.mu.Unlock()
	if s.formats.of[id] == format {
		return
	}
	of := maps.Clone(s.formats.of)
	of[id] = format
	s.formats.of = of
}

// Format returns the newest log format that this server can read.
func (s *Store) Format() uint32 { return s.cfg.Format }

// readable returns a *state.FormatError if this server or any other member cannot read the given format.
func (s *Store) readable(format uint32) error {
	if err := s.State().Readable(format, s.formats.all()); err != nil {
		return err
	}
	if format > s.cfg.Format { // The state has no record of this server yet.
		return &state.FormatError{Needs: format, Reads: s.cfg.Format, Server: s.cfg.ID}
	}
	return nil
}

// Lowest returns the newest log format that every member can read.
func (s *Store) Lowest() uint32 {
	lowest, _ := s.State().Lowest(s.formats.all())
	return min(lowest, s.cfg.Format)
}

// Readable returns a *state.FormatError if any member cannot read entries that use feature f.
func (s *Store) Readable(f state.Feature) error { return s.readable(f.Format()) }
