package cluster

import (
	"context"
	"slices"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/internal/locate"
	"github.com/ztmesh/ztmesh/internal/net/reach"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store"
)

// Vacate prepares for recording a server at a cluster address. If the Raft configuration lists another member
// at that address, Vacate marks that member's address as unknown. This situation arises when servers swap
// addresses, and when a new server takes over the address of a dead one.
//
// Vacate first checks that the server responds at the address, so that a wrong advertise setting cannot
// displace a working member.
func (c *Cluster) Vacate(ctx context.Context, id, address string) error {
	members := c.cfg.Store.Members()
	i := slices.IndexFunc(members, func(m store.Member) bool { return m.ID != id && m.Address == address })
	if i < 0 {
		return nil
	}
	holder := members[i].ID
	askCtx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	report, err := AskOne(askCtx, c, address, func(ctx context.Context, p ztv1.PeerServiceClient) (*ztv1.GetReportResponse, error) {
		return p.GetReport(ctx, &ztv1.GetReportRequest{})
	})
	const fix = "set --advertise to this server's own address and restart it"
	switch {
	case err != nil && id != c.cfg.Self: // a leader behind NAT may be unable to reach its own address
		return apierr.Errorf(codes.FailedPrecondition, "the advertised address is recorded for server %s, and the leader cannot reach "+
			"this server at %v; if the address is wrong, %s", holder, reach.ExplainPeer(address, err), fix)
	case err == nil && report.Server != id:
		return apierr.Errorf(codes.FailedPrecondition, "the advertised address %s belongs to server %s; %s", address, report.Server, fix)
	}
	c.cfg.Logger.Info("a server has taken over the address of another server", "address", address, "server", id, "previous", holder)
	return c.Add(ctx, holder, c.UnknownAddress(holder))
}

// UnknownAddress returns the placeholder that is recorded for a member until the member announces its address.
func (c *Cluster) UnknownAddress(id string) string { return locate.Unknown(id) }
