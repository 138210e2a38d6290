// Package store replicates and persists the control plane's state. A group of servers uses Raft to replicate
// log entries, and each server applies them to a [state.State].
//
// This package handles replication, membership and leadership, and reports whether a proposed entry took
// effect. Package store/state defines the meaning of entries, and package store/disk defines their on-disk
// format. The caller authorizes proposals and authenticates connections: it provides a listener and a dialer,
// which use mTLS in production.
//
// Invariants:
//   - If Propose returns no error, the entry is synced to disk on a quorum of servers and applied on this
//     server. The entry is never lost and never applied twice.
//   - If Propose returns an error other than ErrUnknown, the entry has no effect.
//   - Every entry has an audit record, which is stored next to the log. The log is truncated only after the
//     corresponding audit records are durable.
//   - All servers apply entries in the same order, and State never reverts to an older state. The states that
//     Watch publishes never revert either, even if the server restarts while there is no leader.
//   - A server never skips an entry. If it cannot continue correctly, for example because of an unsupported
//     entry or a failing disk, it stops. See [Store.Wait].
//
// TestLinearizable checks these invariants under injected faults, and "make lin-bugs" checks that the test
// detects deliberate bugs.
//
// All methods are safe for concurrent use.
package store

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/ztmesh/ztmesh/internal/failpoint"
	"github.com/ztmesh/ztmesh/store/audit"
	"github.com/ztmesh/ztmesh/store/disk"
	"github.com/ztmesh/ztmesh/store/state"
)

// Store is one server's replica of the cluster state. Create it with Open and release it with Close.
type Store struct {
	cfg       Config
	fsm       *fsm
	raft      *raft.Raft
	lock      io.Closer
	reserve   *disk.Reserve
	disk      *disk.Disk
	audit     *audit.Log
	transport *transport
	lead      leadership
	metrics   *metrics
	formats   formats // the log formats that the members can read

	proposals    chan *Proposal // carries proposals from Submit to answerProposals
	notify       chan bool      // leadership changes, from Raft to runLeadership
	member       atomic.Bool    // whether the last committed configuration includes this server
	caughtUp     atomic.Bool    // see CaughtUp
	transferTerm atomic.Uint64  // the last term in which this server tried to transfer its leadership
	removed      chan struct{}  // signals runLeadership that a committed configuration omits this server; capacity 1
	shutdown     error          // Raft's shutdown error; set when runLeadership returns
	stopped      func() error   // waits for the background tasks and closes the files; runs only once
	end          *end           // set once, by Close or by the first fatal error
	tasks        sync.WaitGroup // runLeadership, watchSpace, runScrub
}

// Open opens or creates the data directory and restores the newest snapshot. It then replays the log up to
// the last state that was published to watchers, and joins the Raft group that the log describes. The store
// applies later entries once it hears from a leader. If Open fails, it closes everything, including
// cfg.Listener.
func Open(cfg Config) (*Store, error) {
	s, err := open(cfg)
	if err != nil {
		if cfg.Listener != nil {
			_ = cfg.Listener.Close() // Report the original error instead.
		}
		return nil, fmt.Errorf("open store %s: %w", cfg.Dir, err)
	}
	return s, nil
}

func newStore(cfg Config) *Store {
	s := &Store{
		cfg: cfg.withDefaults(), proposals: make(chan *Proposal, 256), notify: make(chan bool, 16), removed: make(chan struct{}, 1),
		end: &end{ch: make(chan struct{})},
	}
	s.lead.changed = make(chan struct{})
	s.formats.of = map[string]uint32{cfg.ID: s.cfg.Format}
	return s
}

func open(cfg Config) (_ *Store, err error) {
	if err := cfg.validate(); err != nil {
		return nil, err
	}
	s := newStore(cfg)
	defer func() {
		if err != nil && s.raft == nil {
			err = errors.Join(err, s.release())
		}
	}()
	if s.lock, err = disk.Lock(s.cfg.Files, cfg.Dir, cfg.ID); err != nil {
		return nil, err
	}
	failpoint.Hit("store.open.locked")
	if s.reserve, err = disk.NewReserve(s.cfg.Files, cfg.Dir, cfg.Reserve, cfg.Logger); err != nil {
		return nil, err
	}
	s.cfg.Files = s.reserve
	restored, err := s.openDisk()
	if err != nil {
		return nil, err
	}
	failpoint.Hit("store.open.restored")
	if s.audit, err = openAudit(s.cfg, restored); err != nil {
		return nil, err
	}
	s.metrics = newMetrics(cfg.Metrics)
	s.fsm = newFSM(restored, fsmHooks{
		format: s.cfg.Format, fail: s.end.set, audit: s.audit, snapshot: s.metrics.snapshots.Inc, configured: s.configured,
	})
	if err := s.replayPublished(); err != nil {
		return nil, err
	}
	if err := s.startRaft(); err != nil {
		return nil, err
	}
	s.stopped = sync.OnceValue(func() error {
		s.tasks.Wait()
		return errors.Join(s.shutdown, s.release())
	})
	s.tasks.Go(s.runLeadership)
	s.tasks.Go(s.watchSpace)
	s.tasks.Go(s.runScrub)
	go s.answerProposals()
	if err := s.metrics.register(s); err != nil {
		return nil, errors.Join(err, s.stop())
	}
	return s, nil
}

// openDisk opens the log and the snapshots, and returns the state in the newest snapshot.
func (s *Store) openDisk() (*state.State, error) {
	restored := state.New()
	opened, err := disk.Open(disk.Config{
		Files: s.cfg.Files, Dir: s.cfg.Dir, Cipher: s.cfg.Cipher, Logger: s.cfg.Logger, SegmentBytes: s.cfg.segmentBytes, Fail: s.end.set,
	}, func(r io.Reader) (err error) {
		restored, err = state.Read(r)
		return err
	})
	if err != nil {
		return nil, err
	}
	s.disk = opened
	return restored, checkFormat(restored, s.cfg.Format)
}

// startRaft starts Raft and its transport. The disk must already be open.
func (s *Store) startRaft() (err error) {
	logger := newRaftLogger(s.cfg.Logger, s.cfg.Now)
	s.transport = newTransport(s.cfg, logger, s.disk.Snapshots.LastIndex)
	s.transport.mayWait = s.mayAwaitFollower
	conf, log, snapshots := raftConfig(s.cfg, logger, s.notify), s.disk.Log, s.disk.Snapshots
	if s.cfg.Bootstrap {
		err := raft.BootstrapCluster(conf, log, log, snapshots, s.transport, raft.Configuration{Servers: []raft.Server{
			{ID: raft.ServerID(s.cfg.ID), Address: raft.ServerAddress(s.cfg.Address), Suffrage: raft.Voter},
		}})
		if err != nil && !errors.Is(err, raft.ErrCantBootstrap) {
			return errors.Join(err, s.transport.Close())
		}
	}
	var network raft.Transport = s.transport
	if s.cfg.Locator != nil {
		network = locating{s.transport, s.cfg.Locator}
	}
	if s.raft, err = raft.NewRaft(conf, s.fsm, log, log, snapshots, network); err != nil {
		return errors.Join(err, s.end.reason(), s.transport.Close())
	}
	if s.isMember() {
		s.member.Store(true) // Record the membership here, because Raft may not redeliver the configuration that added this server.
	}
	s.disk.Start()
	return nil
}

// State returns the latest state that this server has applied. It never blocks. After a successful Propose,
// the state includes the proposed entry.
func (s *Store) State() *state.State { return s.fsm.state.Load() }

// Wait blocks until the store fails, the store is closed, or ctx is done. If the store fails, Wait returns
// the cause, and the process must exit. In the other two cases, Wait returns nil.
func (s *Store) Wait(ctx context.Context) error {
	select {
	case <-s.end.ch:
		if errors.Is(s.end.why, errClose) {
			return nil
		}
		return s.end.why
	case <-ctx.Done():
		return nil
	}
}

// Close stops the store. If this server is the leader, Close first transfers leadership. Calls in progress
// return ErrUnknown or ErrClosed.
func (s *Store) Close() error {
	if s.IsLeader() && s.voters() > 1 {
		failpoint.Hit("store.stop.handover")
		// Waiting for the leadership transfer takes at most one election timeout. A failed transfer is
		// harmless, because the other servers then elect a leader themselves.
		s.beginTransfer()
		if err := s.raft.LeadershipTransfer().Error(); err != nil {
			s.cfg.Logger.Info("leadership was not handed over", "error", err)
		}
	}
	return s.stop()
}

// stop stops the store without transferring leadership.
func (s *Store) stop() error {
	failpoint.Hit("store.stop.shutdown")
	s.end.set(errClose)
	err := s.stopped()
	failpoint.Hit("store.stop.released")
	return err
}

// release closes the resources that open acquired.
func (s *Store) release() error {
	var errs []error
	if s.metrics != nil {
		s.metrics.unregister()
	}
	if s.audit != nil {
		errs = append(errs, s.audit.Close())
	}
	if s.disk != nil {
		errs = append(errs, s.disk.Close())
	}
	if s.lock != nil {
		errs = append(errs, s.lock.Close())
	}
	return errors.Join(errs...)
}

// errClose is the stop reason that a store records when it is closed normally.
var errClose = errors.New("closed")

// The end type records why the store has stopped or is stopping.
type end struct {
	once sync.Once
	ch   chan struct{} // closed once the reason is set
	why  error
}

func (e *end) set(why error) {
	e.once.Do(func() {
		e.why = why
		close(e.ch)
	})
}

// reason returns why the store stopped, or nil if it is still running.
func (e *end) reason() error {
	select {
	case <-e.ch:
		return e.why
	default:
		return nil
	}
}

// err returns the error to report to callers. It must be called only after ch is closed.
func (e *end) err() error { return fmt.Errorf("%w: %w", ErrClosed, e.why) }

// watchSpace checks the free disk space every second until the store stops.
func (s *Store) watchSpace() {
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
			if err := s.reserve.Check(); err != nil {
				s.end.set(fmt.Errorf("check free disk space: %w", err))
				return
			}
		case <-s.end.ch:
			return
		}
	}
}

// Full reports whether the disk is considered full. While the disk is full, this server rejects entries that
// would increase the size of the state (see state.Grows). The server still accepts all other entries.
func (s *Store) Full() bool { return s.reserve.Full() }

// MaxReserve returns the largest usable Config.Reserve for the file system that contains the given directory.
// The directory does not have to exist yet. With a larger reserve, the disk would always be considered full.
func MaxReserve(dir string) (uint64, error) { return disk.MaxReserve(dir) }
