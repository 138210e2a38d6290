package api

import (
	"context"
	"net/netip"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/ztmesh/ztmesh/internal/wire/nodeheader"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// deltaADS is the gRPC method of a proxy's xDS stream.
const deltaADS = "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources"

// maxSession is the maximum length of an agent's session ID.
const maxSession = 64

// machine holds the request headers in which an agent describes its machine. The fields are empty for other
// callers.
type machine struct{ session, address string }

// machineOf reads an agent's request headers, and ignores malformed values.
func machineOf(ctx context.Context) (m machine) {
	if v := metadata.ValueFromIncomingContext(ctx, nodeheader.Session); len(v) == 1 && len(v[0]) <= maxSession {
		m.session = v[0]
	}
	if v := metadata.ValueFromIncomingContext(ctx, nodeheader.Address); len(v) == 1 {
		m.address = canonicalIP(v[0])
	}
	return m
}

// metadata returns the headers for a forwarded call.
func (m machine) metadata() metadata.MD {
	return metadata.Pairs(nodeheader.Session, m.session, nodeheader.Address, m.address)
}

// canonicalIP returns the form in which instances store an IP address, or "" if s is not an IP address.
func canonicalIP(s string) string {
	a, err := netip.ParseAddr(s)
	if err != nil {
		return ""
	}
	return a.Unmap().WithZone("").String()
}

func (c call) claimant() *ztv1.Claimant {
	return &ztv1.Claimant{Source: canonicalIP(c.address), Session: c.machine.session, Address: c.machine.address, Network: c.network}
}

// mayChange returns an error if the caller is a copy of an instance that is running on another machine. The
// "next" parameter is the registration that the caller requests, or the current one if the call does not set
// any addresses.
func (s *Server) mayChange(ctx context.Context, current, next *logv1.Instance) error {
	c := callOf(ctx)
	if c.forwarded && c.machine.session == "" && s.cfg.Cluster.Readable(state.ProvenAddresses) != nil {
		return nil // an older server may have dropped the headers, which would make the holder look like a copy
	}
	claimant, moves := c.claimant(), !sameAddresses(current, next)
	if moves {
		claimant.Address = next.Address
	}
	return s.cfg.Claims.MayChange(ctx, current, claimant, moves)
}

// holdInstance is a stream interceptor that admits xDS streams and those of agents from only one machine per
// instance. It passes on the streams of callers that are not enrolled, because the handlers reject them.
func (s *Server) holdInstance(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	if info.FullMethod != deltaADS && info.FullMethod != ztv1.NodeService_Confirm_FullMethodName &&
		info.FullMethod != ztv1.NodeService_WatchCredentials_FullMethodName && info.FullMethod != edgev1.LeaseService_HoldLeases_FullMethodName {
		return handler(srv, ss)
	}
	c, err := s.identifyCaller(ss.Context())
	i, enrolled := s.cfg.Log.State().Instance(c.principal.Name)
	if err != nil || c.principal.Role != RoleNode || !enrolled || !state.AcceptsInstanceKey(i, c.key) {
		return handler(srv, ss)
	}
	// The two streams of an older agent can come from different addresses of one host. If both streams were
	// holders, the Confirm stream could lock out the agent's own proxy.
	if info.FullMethod != deltaADS && c.machine.session == "" && !i.Proxyless {
		if err := s.cfg.Claims.Admit(ss.Context(), i, c.claimant()); err != nil {
			return err
		}
		return handler(srv, ss)
	}
	ctx, release, err := s.cfg.Claims.Hold(ss.Context(), i, c.claimant())
	if err != nil {
		return err
	}
	defer release()
	return handler(srv, heldStream{ss, ctx})
}

// heldStream is a stream whose context is canceled when another machine displaces the caller.
type heldStream struct {
	grpc.ServerStream
	ctx context.Context
}

func (h heldStream) Context() context.Context { return h.ctx }
