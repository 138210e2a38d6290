package agent

import (
	"context"
	"time"

	"github.com/ztmesh/ztmesh/internal/util/wait"
)

const (
	// loadPollInterval is how often the agent checks whether Envoy has finished loading a cluster.
	loadPollInterval = 50 * time.Millisecond
	// loadTimeout is how long "ztctl why" waits for a cluster to load. It must be longer than the health check timeout and
	// shorter than envoyproc.AdminTimeout.
	loadTimeout = 3 * time.Second
)

// loadCluster makes Envoy load a cluster that the relay has withheld, and waits for the first health check, so that
// "ztctl why" sees the same hosts as a call would. It returns false if the cluster is still loading after loadTimeout.
func (a *Agent) loadCluster(ctx context.Context, name string) bool {
	if !a.relay.Load(name) {
		return true
	}
	ctx, cancel := context.WithTimeout(ctx, loadTimeout)
	defer cancel()
	for {
		if loaded := a.envoy.HasCluster(ctx, name); loaded || wait.Sleep(ctx, wait.Jitter(loadPollInterval, 0.5)) != nil {
			return loaded
		}
	}
}
