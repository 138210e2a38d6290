package agent

import (
	"context"
	"net/netip"

	"github.com/ztmesh/ztmesh/agent/internal/direct"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// newDirectTracker returns the tracker of the connections that bypass Envoy. The agent must have an interceptor.
func (a *Agent) newDirectTracker() *direct.Tracker {
	return direct.NewTracker(direct.Options{
		Table: a.interceptor.Table(), Loaded: a.interceptor.Loaded, NameOf: a.external.NameOf, Hosts: a.external.Hosts,
		Authorized: func(envoy, application netip.AddrPort) bool { return a.monitor.IsOpenCall(envoy, application) },
		Evaluate: func(ctx context.Context, req *ztv1.EvaluateConnectionsRequest) (resp *ztv1.EvaluateConnectionsResponse, err error) {
			err = a.call(ctx, func(ctx context.Context, c ztv1.NodeServiceClient) (err error) {
				resp, err = c.EvaluateConnections(ctx, req)
				return err
			})
			return resp, err
		},
		Disk: a.dir, Logger: a.log, Now: a.now,
	})
}

// syncDirect returns nil when the host has no connection that bypasses Envoy and that the current spec denies.
func (a *Agent) syncDirect(ctx context.Context) error {
	if a.direct == nil {
		return nil
	}
	return a.direct.Sync(ctx)
}

// noteOutgoing tells the tracker about a call that has left the mesh.
func (a *Agent) noteOutgoing(o xds.Outgoing) {
	if a.direct != nil {
		a.direct.NotePassed(o)
	}
}

// directConnections returns the number of open connections that bypass Envoy.
func (a *Agent) directConnections() int {
	if a.direct == nil {
		return 0
	}
	return a.direct.Open()
}
