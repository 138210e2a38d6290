package cluster

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/internal/locate"
	"github.com/ztmesh/ztmesh/internal/net/reach"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store"
	"github.com/ztmesh/ztmesh/store/state"
)

// Members implements api.Cluster. It returns the servers sorted by ID. An interrupted removal can leave a
// server in the Raft group without a record. Such a server is listed until the removal is repeated.
func (c *Cluster) Members() []*ztv1.Member {
	st, now := c.cfg.Store.State(), c.cfg.Now()
	leader, _ := c.cfg.Store.Leader()
	group := map[string]store.Member{}
	for _, m := range c.cfg.Store.Members() {
		group[m.ID] = m
	}
	leads := c.cfg.Store.IsLeader()
	followers := c.cfg.Store.Followers()
	last, _ := c.cfg.Store.LastEntry()
	c.mu.Lock()
	defer c.mu.Unlock()
	var out []*ztv1.Member
	for s := range st.Servers() {
		m := &ztv1.Member{
			Id: s.Id, AdminAddress: s.AdminAddress, NodeAddress: s.NodeAddress, ClusterAddress: s.ClusterAddress,
			Version: s.Version, Leader: s.Id == leader, Voter: group[s.Id].Voter, Replica: s.Replica, Format: state.Reads(s), Zone: s.Zone,
			Differs: c.differing[s.Id],
		}
		delete(group, s.Id)
		if s.Id == c.cfg.Self {
			m.Reachable, m.Revision, m.Format, m.DiskFull = true, st.Revision(), c.cfg.Store.Format(), c.cfg.Store.Full()
			m.ClockSkew, m.Heard = durationpb.New(0), timestamppb.New(now)
			if leads {
				m.Lag = new(uint64)
			}
		} else if p := c.peers[s.Id]; p != nil {
			m.Reachable, m.Revision, m.DiskFull = p.reachable, p.revision, p.reachable && p.diskFull
			if r := p.report; r != nil {
				m.Format, m.Heard = r.Format, timestamppb.New(r.received)
			}
			if r := c.recentReport(p); r != nil {
				m.ClockSkew = durationpb.New(r.clockAhead)
			}
			if f, ok := followers[s.Id]; ok && leads {
				lag := last - min(f.LastIndex, last)
				m.Lag = &lag
			}
		}
		out = append(out, m)
	}
	for id, g := range group {
		out = append(out, &ztv1.Member{Id: id, ClusterAddress: g.Address, Leader: g.Leader, Voter: g.Voter})
	}
	slices.SortFunc(out, func(a, b *ztv1.Member) int { return cmp.Compare(a.Id, b.Id) })
	return out
}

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

// Add implements api.Cluster.
func (c *Cluster) Add(ctx context.Context, id, address string) error {
	return StoreError(c.cfg.Store.AddNonvoter(ctx, id, address))
}

// Promote implements api.Cluster.
func (c *Cluster) Promote(ctx context.Context, id string) error {
	m, ok := c.cfg.Store.Member(id)
	if !ok {
		return fmt.Errorf("promote %s: %w", id, store.ErrNoMember)
	}
	return StoreError(c.cfg.Store.AddVoter(ctx, id, m.Address))
}

// Demote implements api.Cluster.
func (c *Cluster) Demote(ctx context.Context, id string) error {
	return StoreError(c.cfg.Store.DemoteVoter(ctx, id))
}

// Remove implements api.Cluster.
func (c *Cluster) Remove(ctx context.Context, id string) error {
	return StoreError(c.cfg.Store.RemoveServer(ctx, id))
}

// Transfer implements api.Cluster.
func (c *Cluster) Transfer(ctx context.Context, id string) error {
	return StoreError(c.cfg.Store.TransferLeadershipTo(ctx, id))
}
