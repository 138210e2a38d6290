// Package apply turns a request to change documents into a revision, in one direction:
//
//	request.go   what is asked for: files, a rollback, a Block
//	files.go     reads the files
//	validate.go  validates them on a state
//	plan.go      works out what the change comes to: entries, affected proxies, warnings
//	submit.go    proposes the plan, in turn, on top of the proposals before it
//	outcome.go   waits for the outcome, and answers
//
// It knows nothing of connections and rights: the API tells it who asks (Author). effect.go works out
// what a past revision has changed, for receipts.
//
// A change is validated on the leader against the newest proposed state, one at a time, without
// waiting for the proposals before it to be committed. The state machine checks that they were, and
// that nothing else came in between; if not, the change is validated again.
package apply

import (
	"context"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// Log is the replicated log.
type Log interface {
	// State returns the newest state that this server has applied.
	State() *state.State
	// Submit appends an entry and does not wait for its outcome. Entries of one caller are taken in
	// the order of its calls. Its errors are apierr.ErrNoLeader and apierr.ErrTooLarge: the entry has no
	// effect.
	Submit(context.Context, *logv1.Entry) (Submitted, error)
	// Barrier returns when State is at least as new as any answer given before the call, or
	// apierr.ErrNoLeader where this server cannot know.
	Barrier(context.Context) error
}

// Submitted is an entry that was given to the log. Any number of goroutines may wait for its outcome.
type Submitted interface {
	// Wait returns the state machine's answer, or apierr.ErrNoLeader or apierr.ErrUnknown.
	Wait(context.Context) (state.Result, error)
	// Done is closed when the outcome is known. A State that is read after that has what the entry changed.
	Done() <-chan struct{}
}

// Author is the caller who asks for a change.
type Author interface {
	// Principal is the caller's role and name, such as admin/ada.
	Principal() string
	// Admin returns what a state says of the caller; nil if it knows no such admin.
	Admin(*state.State) *logv1.Admin
	// May returns an error unless the caller may change a namespace, by this state.
	May(st *state.State, namespace string) error
	// Sign notes in an entry who asks for it, from where and by which method.
	Sign(*logv1.Entry)
}

// ClusterAuthor is a Kubernetes cluster as an Author. Its rights are in the Mesh, and no admin's record.
type ClusterAuthor interface {
	Author
	Cluster() string
}

// Config configures an Applier.
type Config struct {
	Log   Log
	Views *view.Cache
	// Readable returns a *state.FormatError if a member of the cluster does not read what a feature needs.
	Readable func(state.Feature) error
	// Connected reports whether the proxy of an instance is connected to some server.
	Connected func(instance string) bool
	// Applied counts the changes that made a revision.
	Applied prometheus.Counter
	Now     func() time.Time
}

// Applier makes changes on the leader. It is safe for concurrent use.
type Applier struct {
	cfg   Config
	queue *queue
}

// New makes an Applier.
func New(cfg Config) *Applier { return &Applier{cfg: cfg, queue: newQueue()} }
