package controlplane

import (
	"context"
	"net/netip"

	"github.com/ztmesh/ztmesh/controlplane/internal/meter"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/reconcile"
	"github.com/ztmesh/ztmesh/internal/disk/files"
)

// newMeter returns this server's traffic metrics. p.reconciler must be set before the Meter is used.
func (s *Server) newMeter(p *parts) *meter.Meter {
	return meter.New(meter.Config{
		Server: s.self.ID, Peers: p.cluster, Files: files.OS{}, Dir: s.self.Dir.Traffic(), Keys: s.self.DataKeys,
		KeepFree: 2 * s.cfg.DiskReserve, // as for decision records
		Identify: func(ctx context.Context) (meter.Reporter, error) {
			id, err := s.authorizeProxy(ctx, p.raft)
			if err != nil {
				return meter.Reporter{}, err
			}
			i, ok := p.raft.State().Instance(id)
			if !ok {
				return meter.Reporter{}, reconcile.ErrNotEnrolled
			}
			return meter.Reporter{Instance: i.Id, Workload: i.Workload}, nil
		},
		Enrolled: func(who meter.Reporter) bool {
			i, ok := p.raft.State().Instance(who.Instance)
			return ok && i.Workload == who.Workload
		},
		Index: func() *policy.Index { return p.reconciler.Index() },
		ServiceAt: func(workload string, dialed netip.AddrPort, host string) (service, port string) {
			return p.reconciler.ServiceAt(workload, dialed, host)
		},
		NotReporting: p.notReporting,
		Logger:       s.cfg.Logger, Metrics: s.metrics, Now: s.cfg.Now,
	})
}

// notReporting returns the workloads that have a proxy which is connected to this server but counts no traffic.
func (p *parts) notReporting() map[string]bool {
	workloads := map[string]bool{}
	for i := range p.raft.State().Instances() {
		if workloads[i.Workload] {
			continue
		}
		if status, connected := p.fleet.StatusOf(i.Id); connected && !status.Features.CountsTraffic {
			workloads[i.Workload] = true
		}
	}
	return workloads
}
