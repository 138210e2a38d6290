package relay

import (
	"slices"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"

	"github.com/ztmesh/ztmesh/xds"
)

// The caller's own proxy enforces the Grants for external services, and the servers send nothing to an instance that has
// lost its Workload. The relay therefore removes those services' clusters itself. When the Workload is restored, Envoy
// no longer lists the clusters, so the server resends them.

// withdrawal tracks that removal. The zero value means that the instance has its Workload.
type withdrawal struct {
	wanted   bool
	clusters []string // removed so far
}

// WithdrawExternal removes the clusters of external services from Envoy and from the store, when a server next rejects
// Envoy's stream. Call it when the instance has lost its Workload. A server's next response cancels the call.
func (r *Relay) WithdrawExternal() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.withdrawal.wanted = true
}

// ExternalWithdrawn reports whether a call of WithdrawExternal has removed clusters, and no server has responded since.
func (r *Relay) ExternalWithdrawn() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.withdrawal.clusters != nil
}

func (r *Relay) cancelWithdrawal() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.withdrawal = withdrawal{}
}

// withdraw tells Envoy to remove its external services after a server has rejected its stream. The stream ends before
// Envoy can ACK that response, so the relay sends it again on every rejected stream.
func (r *Relay) withdraw(c *envoyCall) {
	stored := r.store.all(xds.ClusterType)
	r.mu.Lock()
	before := len(r.withdrawal.clusters)
	for _, cluster := range stored {
		if r.withdrawal.wanted && xds.IsExternalCluster(cluster.Name) && !slices.Contains(r.withdrawal.clusters[:before], cluster.Name) {
			r.withdrawal.clusters = append(r.withdrawal.clusters, cluster.Name)
		}
	}
	names := r.withdrawal.clusters
	r.mu.Unlock()
	if names == nil {
		return
	}
	if before == 0 {
		r.cfg.Logger.Warn("calls to external services now fail, because this instance has lost its Workload", "hint", "restore the Workload to resume them")
	}
	if c.send(&discoveryv3.DeltaDiscoveryResponse{TypeUrl: xds.ClusterType, Nonce: "withdrawal", ControlPlane: controlPlane, RemovedResources: names}, nil) == nil {
		_ = r.store.remove(xds.ClusterType, names) // the store logs a failure
	}
}
