// Package claims decides which machine may act as an instance when several machines have its credentials,
// for example because a disk was cloned.
//
// A machine holds an instance while it has an xDS or Confirm stream open to any server. The servers share
// their holders and conflicts with each other, so every server reaches the same decision and a new leader
// already knows them. Nothing is written to the Raft log, because holders change with every reconnection.
//
// The package guards against accidents. It does not authenticate machines, and anyone who has an instance's
// key can imitate its holder's headers.
package claims

import (
	"context"
	"iter"
	"log/slog"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/internal/util/broadcast"
	"github.com/ztmesh/ztmesh/internal/wire/errinfo"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	// closeDelay is how long a request waits for a rival's stream to end before the request is rejected. A
	// restarted agent can reconnect before every server has learned that its previous streams have ended.
	closeDelay = time.Second
	// reportEvery limits how often a continuing conflict is sent to the other servers.
	reportEvery = 2 * time.Second
	// logEvery limits how often a continuing conflict is logged.
	logEvery = time.Minute
)

// Fix explains how to resolve a conflict.
const Fix = "stop the agent or proxy on the copy, delete the contents of its directory without deregistering, and enroll it with a new join token or by attestation"

// ErrReconnecting is returned for a change that must wait until the instance's holder has had time to reconnect.
var ErrReconnecting = status.Error(codes.Unavailable, "a server has just started or failed, so the servers cannot tell yet whether this instance "+
	"is still running at its registered address; nothing was changed; try again in a few seconds")

// Config configures a Registry. All fields are required.
type Config struct {
	Instance func(id string) (*logv1.Instance, bool) // looks up an enrolled instance
	Changed  func()                                  // called when a Feed may have news; must not block
	Logger   *slog.Logger
	Now      func() time.Time
}

// Registry tracks the holders and conflicts of all instances. Its methods are safe for concurrent use.
type Registry struct {
	cfg      Config
	released *broadcast.Signal // signals that a stream has ended

	mu        sync.Mutex // guards the fields below
	entries   map[string]*entry
	feeds     map[*Feed]struct{}
	disturbed time.Time // when this server started or last lost contact with another server
}

// entry holds the claims on one instance.
type entry struct {
	local    []*hold
	remote   map[string][]*ztv1.Claimant // by peer
	conflict *ztv1.InstanceConflict      // never modified; nil if there is none
	released time.Time                   // when a stream last ended
	logged   time.Time
}

// hold is an open stream on this server.
type hold struct {
	claimant *ztv1.Claimant
	end      context.CancelCauseFunc
}

// New returns an empty Registry.
func New(cfg Config) *Registry {
	return &Registry{cfg: cfg, released: broadcast.New(), entries: map[string]*entry{}, feeds: map[*Feed]struct{}{}, disturbed: cfg.Now()}
}

// Hold admits a stream and makes its claimant a holder of the instance. The returned context is canceled if a
// better claimant appears. The caller must call the release function when the stream ends.
func (r *Registry) Hold(ctx context.Context, i *logv1.Instance, c *ztv1.Claimant) (held context.Context, release func(), err error) {
	r.awaitRivals(ctx, i, c)
	r.mu.Lock()
	defer r.mu.Unlock()
	if err := r.admit(i, c); err != nil {
		return nil, nil, err
	}
	h := &hold{claimant: proto.CloneOf(c)}
	h.claimant.Since = timestamppb.New(r.cfg.Now())
	held, h.end = context.WithCancelCause(ctx)
	e := r.entry(i.Id)
	e.local = append(e.local, h)
	r.settle(i.Id)
	r.publish(i.Id)
	return held, func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		r.drop(i.Id, h, nil)
		r.settle(i.Id)
	}, nil
}

// Admit returns an error if another machine holds the instance. It does not make the claimant a holder.
func (r *Registry) Admit(ctx context.Context, i *logv1.Instance, c *ztv1.Claimant) error {
	r.awaitRivals(ctx, i, c)
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.admit(i, c)
}

// MayChange returns an error unless a claimant may change or remove an instance's registration. Set the moves
// parameter if the change replaces one of the instance's addresses.
//
// MayChange is stricter than Admit, because the registered machine can displace a stream but cannot undo a change.
func (r *Registry) MayChange(ctx context.Context, i *logv1.Instance, c *ztv1.Claimant, moves bool) error {
	if err := r.Admit(ctx, i, c); err != nil {
		return err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if (moves || rank(i, c) == 0 && c.Source != i.ProvenAddress) && r.mayBeReconnecting(i) {
		return ErrReconnecting
	}
	return nil
}

// mayBeReconnecting reports whether an instance may be running although this server knows none of its streams.
func (r *Registry) mayBeReconnecting(i *logv1.Instance) bool {
	stopped := i.Withdrawn || i.State == logv1.InstanceState_INSTANCE_STATE_LEAVING
	return !stopped && i.Enrolled.AsTime().Before(r.disturbed) && r.cfg.Now().Sub(r.disturbed) < reconnectTime
}

// Rejects reports whether Admit would currently reject a claimant. It neither waits nor records a conflict.
func (r *Registry) Rejects(i *logv1.Instance, c *ztv1.Claimant) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	e := r.entries[i.Id]
	return e != nil && (e.better(i, c) != nil || reserved(i, e.conflict, c, e.released, r.cfg.Now()))
}

// Holders returns the claimants of an instance's open streams. It returns nil while the registered machine may
// still be reconnecting, because the streams could then belong to a copy. The caller must not modify the
// claimants.
func (r *Registry) Holders(i *logv1.Instance) []*ztv1.Claimant {
	r.mu.Lock()
	defer r.mu.Unlock()
	if e := r.entries[i.Id]; e != nil && !r.mayBeReconnecting(i) {
		return slices.Collect(e.holders())
	}
	return nil
}

// Conflicts returns the current conflicts by instance ID. The caller must not modify them.
func (r *Registry) Conflicts() map[string]*ztv1.InstanceConflict {
	r.mu.Lock()
	defer r.mu.Unlock()
	out := map[string]*ztv1.InstanceConflict{}
	for id, e := range r.entries {
		if e.conflict != nil && r.cfg.Now().Sub(e.conflict.Last.AsTime()) < conflictLife {
			out[id] = e.conflict
		}
		r.forgetIfIdle(id)
	}
	return out
}

// awaitRivals waits up to closeDelay until no holder has a better claim than c.
func (r *Registry) awaitRivals(ctx context.Context, i *logv1.Instance, c *ztv1.Claimant) {
	ctx, cancel := context.WithTimeout(ctx, closeDelay)
	defer cancel()
	for ctx.Err() == nil {
		released := r.released.Next()
		r.mu.Lock()
		e := r.entries[i.Id]
		free := e == nil || e.better(i, c) == nil
		r.mu.Unlock()
		if free {
			return
		}
		select {
		case <-released:
		case <-ctx.Done():
		}
	}
}

// The remaining methods of Registry in this file require r.mu.

func (r *Registry) admit(i *logv1.Instance, c *ztv1.Claimant) error {
	e := r.entries[i.Id]
	if e == nil {
		return nil
	}
	if holder := e.better(i, c); holder != nil {
		return r.reject(i, e, holder, c)
	}
	if reserved(i, e.conflict, c, e.released, r.cfg.Now()) {
		return conflictError(i, "was running until a moment ago", e.conflict.Holder)
	}
	return nil
}

// reject records a conflict and returns the error for the rejected claimant.
func (r *Registry) reject(i *logv1.Instance, e *entry, holder, c *ztv1.Claimant) error {
	now := r.cfg.Now()
	next := &ztv1.InstanceConflict{Holder: holder, Rejected: c, First: timestamppb.New(now), Last: timestamppb.New(now)}
	age := conflictLife
	if e.conflict != nil {
		age = now.Sub(e.conflict.Last.AsTime())
	}
	if age < conflictLife {
		next.First = e.conflict.First
	}
	if age >= reportEvery {
		e.conflict = next
		r.publish(i.Id)
	}
	if now.Sub(e.logged) >= logEvery {
		e.logged = now
		r.cfg.Logger.Warn("two machines claim to be the same instance; the second one was rejected", "instance", i.Id, "workload", i.Workload,
			"running_at", Location(holder), "rejected_at", Location(c), "fix", Fix)
	}
	return conflictError(i, "is already running", holder)
}

// conflictError returns the error for a rejected claimant.
func conflictError(i *logv1.Instance, state string, holder *ztv1.Claimant) error {
	return errinfo.DuplicateInstance.Errorf("conflict: instance %s of %s %s at %s, so this directory appears to be a copy; %s. "+
		"If the instance has moved here instead, it is admitted automatically after the other machine has stopped",
		i.Id, i.Workload, state, Location(holder), Fix)
}

// Location describes where a claimant runs, for use in a message.
func Location(c *ztv1.Claimant) string {
	if c.Address == "" || c.Address == c.Source {
		return c.Source
	}
	return c.Address + " (connecting from " + c.Source + ")"
}

// settle must be called when an instance's holders have changed. It terminates the local streams that have
// lost to a better claimant, and ends the conflict if the rejected claimant has become the holder.
func (r *Registry) settle(id string) {
	defer r.forgetIfIdle(id)
	e := r.entries[id]
	i, enrolled := r.cfg.Instance(id)
	if e == nil || !enrolled {
		return
	}
	for _, h := range slices.Clone(e.local) {
		if holder := e.better(i, h.claimant); holder != nil {
			r.drop(id, h, r.reject(i, e, holder, h.claimant))
		}
	}
	for h := range e.holders() {
		if e.conflict != nil && !rivals(i, h, e.conflict.Rejected) && rivals(i, h, e.conflict.Holder) && e.better(i, h) == nil {
			e.conflict = nil
		}
	}
}

// drop ends a local stream with the given cause.
func (r *Registry) drop(id string, h *hold, cause error) {
	h.end(cause)
	if e := r.entries[id]; e != nil && slices.Contains(e.local, h) {
		e.local = slices.DeleteFunc(e.local, func(other *hold) bool { return other == h })
		r.noteRelease(e)
		r.publish(id)
	}
}

func (r *Registry) noteRelease(e *entry) {
	e.released = r.cfg.Now()
	r.released.Send()
}

func (r *Registry) entry(id string) *entry {
	if r.entries[id] == nil {
		r.entries[id] = &entry{}
	}
	return r.entries[id]
}

func (r *Registry) forgetIfIdle(id string) {
	e := r.entries[id]
	if e == nil {
		return
	}
	if e.conflict != nil && r.cfg.Now().Sub(e.conflict.Last.AsTime()) > conflictLife+maxAbsence {
		e.conflict = nil
	}
	if len(e.local)+len(e.remote) == 0 && e.conflict == nil {
		delete(r.entries, id)
	}
}

// holders returns the claimants of the instance's open streams on all servers.
func (e *entry) holders() iter.Seq[*ztv1.Claimant] {
	return func(yield func(*ztv1.Claimant) bool) {
		for _, h := range e.local {
			if !yield(h.claimant) {
				return
			}
		}
		for _, claimants := range e.remote {
			for _, c := range claimants {
				if !yield(c) {
					return
				}
			}
		}
	}
}

// better returns a holder on another machine that has a better claim than c, or nil if there is none.
func (e *entry) better(i *logv1.Instance, c *ztv1.Claimant) *ztv1.Claimant {
	for h := range e.holders() {
		if rivals(i, h, c) && beats(i, h, c) {
			return h
		}
	}
	return nil
}
