package store

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/raft"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/internal/failpoint"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// enqueueTimeout is how long Submit waits for the log to accept an entry if the context has no deadline.
const enqueueTimeout = 10 * time.Second

// Propose appends an entry to the log, waits until the entry is committed and applied on this server, and
// returns the result. It is equivalent to Submit followed by Wait.
func (s *Store) Propose(ctx context.Context, e *logv1.Entry) (state.Result, error) {
	p, err := s.Submit(ctx, e)
	if err != nil {
		return state.Result{}, err
	}
	return p.Wait(ctx)
}

// Submit appends an entry to the log without waiting for the result. Entries that one goroutine submits are
// appended in order. Submit copies e, and sets When and Format (see state.FormatOf) in the copy.
//
// Any number of entries may be in flight, and they share fsyncs and round trips. Raft's BatchApplyCh option
// would produce larger batches. The store does not enable that option, because it leaves proposals without a
// response at shutdown.
//
// If Submit returns an error, the entry has no effect. The error is ErrNotLeader, ErrBusy, ErrFull,
// ErrTooLarge, ErrAudit, ErrClosed, ctx's error, or a *state.FormatError if a member would be unable to read
// the entry.
func (s *Store) Submit(ctx context.Context, e *logv1.Entry) (*Proposal, error) {
	if _, err := s.leading(ctx); err != nil {
		return nil, err
	}
	if s.Full() && state.Grows(e) {
		return nil, ErrFull
	}
	if s.audit.Full() {
		return nil, fmt.Errorf("%w: the disk is full", ErrAudit)
	}
	when := s.cfg.Now()
	if newest := s.State().When(); when.Before(newest) {
		when = newest
	}
	entry := &logv1.Entry{}
	e.ProtoReflect().Range(func(field protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		entry.ProtoReflect().Set(field, v) // a shallow copy
		return true
	})
	entry.When, entry.Format = timestamppb.New(when), state.FormatOf(e)
	if err := s.readable(entry.Format); err != nil {
		return nil, err
	}
	data, err := proto.Marshal(entry)
	if err != nil {
		return nil, fmt.Errorf("propose: %w", err)
	}
	if len(data) > MaxEntry {
		return nil, fmt.Errorf("%w: %d bytes exceeds the limit of %d", ErrTooLarge, len(data), MaxEntry)
	}
	if ctx.Err() != nil {
		return nil, context.Cause(ctx)
	}
	wait := enqueueTimeout
	if deadline, ok := ctx.Deadline(); ok {
		wait = time.Until(deadline)
	}
	if wait <= 0 { // A context is canceled slightly after its deadline has passed.
		return nil, context.DeadlineExceeded
	}
	failpoint.Hit("store.propose.handed")
	p := &Proposal{start: s.cfg.Now(), future: s.raft.Apply(data, wait), done: make(chan struct{}), store: s}
	select {
	case s.proposals <- p:
	case <-s.end.ch: // The store has stopped, which Wait will report.
	}
	return p, nil
}

// Proposal represents an entry that has been submitted to the Raft log.
type Proposal struct {
	store  *Store
	start  time.Time
	future raft.ApplyFuture
	done   chan struct{} // closed once result and err are set
	result state.Result
	err    error
}

// Wait blocks until the entry is committed and applied on this server, and returns the entry's result. Any
// number of goroutines may wait, each with its own context.
//
// If the state rejects the entry, the entry is still committed and Result.Err gives the reason. If Wait
// itself fails, the error shows what happened to the entry. ErrNotLeader and ErrBusy mean that the entry has
// no effect. ErrUnknown means that the entry may or may not take effect.
func (p *Proposal) Wait(ctx context.Context) (state.Result, error) {
	if err := p.store.wait(ctx, p.done); err != nil {
		return state.Result{}, fmt.Errorf("%w: %w", ErrUnknown, err)
	}
	return p.result, p.err
}

// Done returns a channel that is closed when the result is available. The channel may never be closed if the
// store stops.
func (p *Proposal) Done() <-chan struct{} { return p.done }

// finish waits for Raft's response and stores the result. It must be called only once.
func (p *Proposal) finish() {
	defer close(p.done)
	if err := p.future.Error(); err != nil {
		p.err = proposeError(err)
		return
	}
	failpoint.Hit("store.propose.committed")
	p.store.metrics.commit.Observe(p.store.cfg.Now().Sub(p.start).Seconds())
	switch answer := p.future.Response().(type) {
	case state.Result:
		p.result = answer
	case error:
		p.err = fmt.Errorf("%w: %w", ErrUnknown, answer)
	default:
		p.err = fmt.Errorf("%w: unexpected response type %T", ErrUnknown, answer)
	}
}

// answerProposals completes proposals as Raft responds to them, until the store stops. Raft responds in log
// order, so a single goroutine can wait for all proposals and wakes up only once per batch. If Raft shuts
// down without responding to the proposal that the goroutine is waiting for, the goroutine blocks forever.
func (s *Store) answerProposals() {
	for {
		select {
		case p := <-s.proposals:
			p.finish()
		case <-s.end.ch:
			return
		}
	}
}

// The run method calls fn, which waits for a response from Raft, and returns fn's error. It calls fn in a new
// goroutine, so that it can return early if ctx is done or the store stops. After an early return, the
// goroutine keeps waiting for the response. The goroutine leaks only if Raft shuts down without responding.
func (s *Store) run(ctx context.Context, fn func() error) error {
	done := make(chan struct{})
	var err error
	go func() {
		defer close(done)
		err = fn()
	}()
	if stopped := s.wait(ctx, done); stopped != nil {
		return stopped
	}
	return err
}

// The wait method blocks until the given channel is closed. It returns an error if ctx is done or the store
// stops first.
func (s *Store) wait(ctx context.Context, done <-chan struct{}) error {
	select {
	case <-done:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	case <-s.end.ch:
		return s.end.err()
	}
}

// proposeError converts a Raft error into the store's error for a proposal. For the Raft errors that are
// listed below, the entry is guaranteed not to be in any server's log. After any other error, the entry may
// be in a log, so the outcome is unknown.
func proposeError(err error) error {
	switch {
	case errors.Is(err, raft.ErrNotLeader), errors.Is(err, raft.ErrLeadershipTransferInProgress):
		return ErrNotLeader
	case errors.Is(err, raft.ErrEnqueueTimeout):
		return ErrBusy
	case files.IsFull(err): // The local log rejected the entry, so no other server has received it.
		return fmt.Errorf("%w: %w", ErrFull, err)
	default:
		return fmt.Errorf("%w: %w", ErrUnknown, err)
	}
}
