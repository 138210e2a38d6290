// Package kubernetes integrates a server with Kubernetes clusters:
//
//	cluster_watch.go          watches one cluster's objects, on every server
//	tokenreview.go            asks the cluster which pod a service account token belongs to
//	pod_state.go              records pod readiness, pod deletions and Service backends in the log
//	services.go               derives the backends of each Service, with endpointslices.go and service_ports.go
//	pods_without_sidecar.go   adds the pods that have no sidecar yet to those backends
//	owns_setting.go           finds the namespaces that the cluster owns, and copies the configured list to the Mesh
//	plaintext_callers.go      identifies the pods that call without TLS
//	expected_calls.go         finds CronJobs, webhooks and Prometheus targets, with the other expected_ files
//	crd_apply.go              applies the ztmesh objects in the namespaces that the cluster owns
//	crd_batch.go              batches changes, and keeps a rejected or slow namespace from holding up the others
//	crd_blocks.go             applies new Blocks ahead of the other objects
//	crd_status.go             updates the status of those objects
//	gatewayapi_apply.go       applies the translation of the Gateway API objects, with the other gatewayapi_ files
//	webhook.go                serves the admission webhooks
//	webhook_inject.go         passes a pod to package inject, which adds the sidecar
//	pods_without_workload.go  answers and advises the pods that no Workload selects
//	rollout_check.go          keeps the pods unready that would take a Service down; rollout_messages.go says why
//	pod_events.go             creates the events for both kinds of pods
//	server_join_secret.go     lets the servers in a StatefulSet join one another
//
// Only the leader writes to the replicated log and to clusters. Proxies are configured from the log, so their
// configuration stays the same while a cluster is unreachable.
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
	"github.com/ztmesh/ztmesh/internal/util/broadcast"
	"github.com/ztmesh/ztmesh/internal/util/wait"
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

// API provides the operations that the leader performs on behalf of a Kubernetes cluster.
type API interface {
	// ApplyFromCluster applies files in the same way as AdminService.Apply. If the files are invalid, it
	// returns their problems and a nil error.
	ApplyFromCluster(ctx context.Context, cluster string, req *ztv1.ApplyRequest) (*ztv1.ApplyResponse, []*ztv1.Problem, error)
	// Progress returns a function that reports how many proxies a revision affects and how many of them have
	// confirmed it.
	Progress(revision uint64) (func() (confirmed, affected int), error)
	// TokenForServer returns a join token for a server that has no data. The host parameter is the name at
	// which the server will be reachable.
	TokenForServer(ctx context.Context, cluster, host string) (string, error)
}

// Config configures Clusters.
type Config struct {
	Sources []string // in the format accepted by ParseSource
	Owns    []string // in the format accepted by ParseOwns
	Sidecar Sidecar
	Log     Log
	Views   *view.Cache
	Logger  *slog.Logger
	Now     func() time.Time
	Metrics prometheus.Registerer
	// Readable returns an error if a server cannot read log entries that use a feature. If the field is nil, all
	// features are used.
	Readable func(state.Feature) error
	// SidecarPullSecrets names the image pull secrets that pods with a sidecar refer to.
	SidecarPullSecrets []string
	// GatewayAPI names the clusters whose Gateway API objects are translated.
	GatewayAPI []string
}

// Clusters manages the Kubernetes clusters that a server is configured for. The set may be empty.
type Clusters struct {
	cfg    Config
	byName map[string]*cluster
	lost   *broadcast.Signal // signaled when an unwatched pod is removed from load balancing
}

// New loads the credentials for each cluster. It does not contact the clusters.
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
	for _, text := range cfg.Owns {
		name, entry, err := ParseOwns(text)
		if err != nil {
			return nil, err
		}
		c := all.byName[name]
		if c == nil {
			return nil, fmt.Errorf("%q refers to a Kubernetes cluster that is not configured", text)
		}
		c.owns = append(c.owns, entry)
	}
	return all, nil
}

// Run watches the clusters until ctx is done. Cluster errors never cause it to return.
func (all *Clusters) Run(ctx context.Context, api API) error {
	var tasks sync.WaitGroup
	tasks.Go(func() { lead(ctx, all.cfg, "unwatched pods", all.lost, all.removeLost) })
	for _, c := range all.byName {
		tasks.Go(func() { c.run(logr.NewContextWithSlogLogger(ctx, c.cfg.Logger), api) })
	}
	tasks.Wait()
	return ctx.Err()
}

// OnState wakes the tasks that are affected by a state change.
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
		if len(changed.Keys)+len(changed.Credentials) > 0 {
			c.gatewayAPI.Send()
		}
		if changed.Trust {
			c.installation.Send()
		}
	}
	return nil
}

// OnLeader wakes all tasks, because this server may have become the leader.
func (all *Clusters) OnLeader() {
	all.lost.Send()
	for _, c := range all.byName {
		c.wake()
	}
}

const (
	stepTimeout = time.Minute
	retryPause  = 2 * time.Second
	minPause    = 20 * time.Millisecond // minimum pause between steps, during which changes accumulate
)

// lead runs a task while this server is the leader, until ctx is done. It calls the task's step function
// again when any of the following happens:
//   - The signal fires.
//   - The previous step returned an error, and retryPause has passed.
//   - The previous step returned a nonzero delay, and that delay has passed.
//
// In every case, lead first pauses for as long as the previous step took, but for at least minPause and at
// most retryPause.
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
		if wait.Sleep(ctx, min(max(minPause, time.Since(began)), retryPause)) != nil {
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

// current returns the latest state and the view of its documents.
func (cfg Config) current() (*state.State, *view.View, error) {
	st := cfg.Log.State()
	v, err := cfg.Views.At(st)
	return st, v, err
}
