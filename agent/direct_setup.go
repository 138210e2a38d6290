package agent

import (
	"context"
	"net/netip"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/agent/internal/connections"
	"github.com/ztmesh/ztmesh/agent/internal/direct"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// newDirectTracker returns the tracker of the connections that bypass Envoy. The agent must have an interceptor.
func (a *Agent) newDirectTracker() *direct.Tracker {
	return direct.NewTracker(direct.Options{
		Table: a.interceptor.Table(), Loaded: a.interceptor.Loaded, NameOf: a.external.NameOf, Hosts: a.external.Hosts,
		Authorized: func(envoy, application netip.AddrPort) bool { return a.monitor.IsOpenCall(envoy, application) },
		Evaluate:   a.evaluateConnections, EnvoyPIDs: a.envoyPIDs,
		Disk: a.dir, Logger: a.log, Now: a.now,
	})
}

// envoyPIDs implements direct.Options.EnvoyPIDs.
func (a *Agent) envoyPIDs() []int {
	if a.supervisor == nil {
		return nil
	}
	return []int{a.supervisor.PID(), a.supervisor.DrainingPID()} // in this order, a handover cannot hide the old process
}

// evaluateConnections calls NodeService.EvaluateConnections. If the agent's server is too old, it tries the others.
func (a *Agent) evaluateConnections(ctx context.Context, req *ztv1.EvaluateConnectionsRequest) (resp *ztv1.EvaluateConnectionsResponse, err error) {
	evaluate := func(ctx context.Context, c ztv1.NodeServiceClient) (err error) {
		resp, err = c.EvaluateConnections(ctx, req)
		return err
	}
	if err = a.call(ctx, evaluate); status.Code(err) != codes.Unimplemented || len(req.Connections) == 0 {
		return resp, err
	}
	for _, server := range a.servers(a.instance.Load()) {
		soon, cancel := context.WithTimeout(ctx, 2*time.Second) // a dead server must leave time for the next
		failure := a.connect(soon, server, func(ctx context.Context, conn grpc.ClientConnInterface) error {
			return evaluate(ctx, ztv1.NewNodeServiceClient(conn))
		})
		cancel()
		if failure == nil {
			return resp, nil
		}
	}
	return nil, err
}

// syncDirect returns nil when the host has no connection that bypasses Envoy and that the current spec denies.
func (a *Agent) syncDirect(ctx context.Context) error {
	if a.direct == nil {
		return nil
	}
	return a.direct.Sync(ctx)
}

// noteOutgoing tells the tracker about a call that has left the mesh.
func (a *Agent) noteOutgoing(application netip.AddrPort, o xds.Outgoing) {
	if a.direct != nil {
		a.direct.NotePassed(application, o)
	}
	if a.podEgress != nil {
		a.podEgress.NotePassed(o)
	}
}

// savePassed returns the connections that Envoy has passed through, for the agent that adopts Envoy.
func (a *Agent) savePassed() (all []connections.SavedConnection) {
	if a.direct == nil {
		return nil
	}
	for _, c := range a.direct.Passed() {
		all = append(all, connections.SavedConnection{Peer: c.Application, Local: c.Dialed, PassedAs: c.Protocol, Host: c.Host})
	}
	return all
}

// restorePassed gives the tracker the connections that savePassed has returned, and returns the other connections.
func (a *Agent) restorePassed(saved []connections.SavedConnection) (others []connections.SavedConnection) {
	for _, c := range saved {
		if c.PassedAs == "" {
			others = append(others, c)
		} else if a.direct != nil {
			a.direct.RestorePassed(direct.PassedConnection{Application: c.Peer, Dialed: c.Local, Protocol: c.PassedAs, Host: c.Host})
		}
	}
	return others
}

// directConnections returns the number of open connections that bypass Envoy.
func (a *Agent) directConnections() int {
	if a.direct == nil {
		return 0
	}
	return a.direct.Open()
}
