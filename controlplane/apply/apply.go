// Package apply turns a request to change documents into a revision. A request passes through these stages:
//
//	request.go             defines the request: files, a rollback, or a Block
//	approved_grants.go     defines the requests that approve, revoke and clean up access
//	concurrency_limits.go  admits the request
//	parse_files.go         parses the files
//	base_revisions.go      detects conflicts with the changes of other authors
//	derived_documents.go   keeps the documents from the Gateway API apart from the others
//	quota_check.go         checks the quotas of the changed namespaces
//	memory_check.go        checks the memory quotas, which depend on the compiled configurations
//	validate.go            validates the documents against a state
//	plan.go                computes the log entry's contents, the affected proxies, and warnings
//	block_priority.go      adapts the plan to Blocks that were submitted during the validation
//	submit.go              proposes the plan, in order, on top of earlier proposals
//	outcome.go             waits for the outcome and builds the response
//
// The package does not handle connections or define permissions. The API identifies the requester through the
// Author interface. receipt_effect.go computes the effect of a past revision, which the "ztctl receipt" command
// reports.
//
// The leader validates each change against the newest proposed state, without waiting for earlier proposals
// to commit. The state machine then checks that those proposals were committed and that no other change
// intervened. If that check fails, the change is validated again.
//
// Changes are normally submitted in arrival order. There are two exceptions. An urgent request, which changes
// only Blocks, overtakes all other requests. And a slow validation lets the changes of other namespaces pass.
package apply

import (
	"context"
	"sync/atomic"
	"time"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// Log is the replicated log.
type Log interface {
	// State returns the newest state that this server has applied.
	State() *state.State
	// Submit appends a log entry without waiting for its outcome. Entries from one caller are appended in
	// call order. The possible errors are apierr.ErrNoLeader and apierr.ErrTooLarge. After either error, the
	// entry has no effect.
	Submit(context.Context, *logv1.Entry) (Submitted, error)
	// Barrier blocks until the State method reflects every change that was acknowledged before the call. It
	// returns apierr.ErrNoLeader if this server cannot guarantee that.
	Barrier(context.Context) error
}

// Submitted is an entry that was submitted to the log. Any number of goroutines may wait for its outcome.
type Submitted interface {
	// Wait returns the state machine's result, or the error apierr.ErrNoLeader or apierr.ErrUnknown.
	Wait(context.Context) (state.Result, error)
	// Done returns a channel that is closed when the outcome of the log entry is known. After the channel is
	// closed, the State method reflects the entry's changes.
	Done() <-chan struct{}
}

// Author is the caller that requests a change.
type Author interface {
	// Principal returns the caller's role and name, such as admin/ada.
	Principal() string
	// Admin returns the caller's admin record from the given state. It returns nil if the state has no admin
	// record for the caller.
	Admin(*state.State) *logv1.Admin
	// May returns an error unless the caller is allowed to change the namespace in the given state.
	May(st *state.State, namespace string) error
	// Sign records the caller's identity, address, and API method in a log entry.
	Sign(*logv1.Entry)
}

// ClusterAuthor is an Author that represents a Kubernetes cluster. Its permissions come from the Mesh instead
// of an admin record.
type ClusterAuthor interface {
	Author
	Cluster() string
}

// Config configures an Applier.
type Config struct {
	Log   Log
	Views *view.Cache
	// Readable returns a *state.FormatError if any cluster member cannot read the log format that a feature
	// requires.
	Readable func(state.Feature) error
	// Connected reports whether an instance's proxy is connected to any server.
	Connected func(instance string) bool
	// Proxy returns the status of an instance's proxy, or nil if it is not connected. The field may be nil.
	Proxy func(instance string) *ztv1.Proxy
	// Held is like Proxy, but returns all that the proxy's server reports. The field may be nil.
	Held func(instance string) *ztv1.HeldProxy
	// Applied counts the changes that created a revision.
	Applied prometheus.Counter
	Now     func() time.Time
}

// Applier applies changes on the leader. It is safe for concurrent use.
type Applier struct {
	cfg   Config
	slots slots
	queue queue

	releasedAll atomic.Bool // whether the address of every deleted service is known to have a release time
}

// New returns an Applier.
func New(cfg Config) *Applier { return &Applier{cfg: cfg} }
