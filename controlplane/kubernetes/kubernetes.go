// Package kubernetes connects a server with Kubernetes clusters:
//
//	cluster.go     follows the objects of one cluster, on every server
//	review.go      asks it which pod a token belongs to
//	facts.go       writes to the log which pods are ready or gone, and where Services lead
//	documents.go   applies the objects of the namespaces that the cluster owns
//	conditions.go  tells these objects what has become of them
//	webhook.go     answers the API server; inject.go adds the sidecar to a pod
//	servers.go     lets the servers of a StatefulSet find one another
//
// Only the leader writes, to the log and to clusters. Proxies are told what is in the log, so nothing changes for
// them while a cluster does not answer.
package kubernetes

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/go-logr/logr"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/broadcast"
	"github.com/ztmesh/ztmesh/internal/wait"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// Log is the replicated log.
type Log interface {
	State() *state.State
	IsLeader() bool
	Propose(context.Context, *logv1.Entry) (state.Result, error)
}

// API is what the leader does on behalf of a cluster.
type API interface {
	// ApplyFromCluster applies files like AdminService.Apply. If they are invalid, it returns their problems and
	// no error.
	ApplyFromCluster(ctx context.Context, cluster string, req *ztv1.ApplyRequest) (*ztv1.ApplyResponse, []*ztv1.Problem, error)
	// Progress returns a function that says how many of the proxies that a revision affects have confirmed it.
	Progress(revision uint64) (func() (confirmed, affected int), error)
	// TokenForServer returns a join token for a server that has no data, and will be reached at host.
	TokenForServer(ctx context.Context, cluster, host string) (string, error)
}

// Config configures Clusters.
type Config struct {
	Sources []string // as ParseSource reads them
	Sidecar Sidecar
	Log     Log
	Views   *view.Cache
	Logger  *slog.Logger
	Now     func() time.Time
	Metrics prometheus.Registerer
}

// Clusters are the Kubernetes clusters of a server. There may be none.
type Clusters struct {
	cfg    Config
	byName map[string]*cluster
	lost   *broadcast.Signal // a pod that nobody can see has been withdrawn
}

// New reads the credentials of the clusters. It calls none of them.
func New(cfg Config) (*Clusters, error) {
	all := &Clusters{cfg: cfg, byName: map[string]*cluster{}, lost: broadcast.New()}
	for _, text := range cfg.Sources {
		source, err := ParseSource(text)
		if err == nil {
			all.byName[source.Name], err = newCluster(cfg, source)
		}
		if err != nil {
			return nil, fmt.Errorf("kubernetes %s: %w", text, err)
		}
	}
	return all, nil
}

// Run follows the clusters until ctx ends. Nothing that a cluster does ends it.
func (all *Clusters) Run(ctx context.Context, api API) error {
	var tasks sync.WaitGroup
	tasks.Go(func() { lead(ctx, all.cfg, "pods that cannot be seen", all.lost, all.removeLost) })
	for _, c := range all.byName {
		tasks.Go(func() { c.run(logr.NewContextWithSlogLogger(ctx, c.cfg.Logger), api) })
	}
	tasks.Wait()
	return ctx.Err()
}

// OnState wakes what depends on a change of the state.
func (all *Clusters) OnState(st *state.State, changed state.Changes) error {
	for _, id := range changed.InstanceIDs {
		if i, _ := st.Instance(id); all.isLost(i) {
			all.lost.Send()
		}
	}
	for _, c := range all.byName {
		c.facts.Send()
		if len(changed.Keys) > 0 {
			c.documents.Send()
		}
		if changed.Trust {
			c.installation.Send()
		}
	}
	return nil
}

// OnLeader wakes everything, because this server may lead now.
func (all *Clusters) OnLeader() {
	all.lost.Send()
	for _, c := range all.byName {
		c.wake()
	}
}

const (
	stepTimeout = time.Minute
	retryPause  = 2 * time.Second
	minPause    = 20 * time.Millisecond // between two steps, in which changes add up
)

// lead calls step after each signal while this server leads, until ctx ends. It calls it again after an error, and
// after the time that step returns, unless that is 0. Steps take at most half of the time.
func lead(ctx context.Context, cfg Config, what string, signal *broadcast.Signal, step func(context.Context) (time.Duration, error)) {
	var logged string
	for {
		changed, began := signal.Next(), time.Now()
		var again <-chan time.Time
		if cfg.Log.IsLeader() {
			limited, cancel := context.WithTimeout(ctx, stepTimeout)
			after, err := step(limited)
			cancel()
			if err != nil && ctx.Err() == nil && err.Error() != logged {
				cfg.Logger.Warn("not in step with Kubernetes; the server tries again", "what", what, "error", err)
			}
			if logged = ""; err != nil {
				logged, after = err.Error(), retryPause
			}
			if after > 0 {
				again = time.After(after)
			}
		}
		if wait.For(ctx, time.After(min(max(minPause, time.Since(began)), retryPause))) != nil {
			return
		}
		select {
		case <-changed:
		case <-again:
		case <-ctx.Done():
			return
		}
	}
}

// current returns the newest state and its documents.
func (cfg Config) current() (*state.State, *view.View, error) {
	st := cfg.Log.State()
	v, err := cfg.Views.At(st)
	return st, v, err
}
