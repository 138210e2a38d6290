package cluster

import (
	"context"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// reportTimeout is the time limit for fetching a peer's report. The request for the report is also used to
// measure the peer's clock offset, so this limit bounds the measurement error to half of reportTimeout.
const reportTimeout = 5 * time.Second

// report is a peer's latest status report.
type report struct {
	*ztv1.GetReportResponse
	received   time.Time     // according to this server's clock
	clockAhead time.Duration // how far the peer's clock is ahead of this server's clock
}

// pollReports periodically requests a peer's report until ctx is canceled.
func (c *Cluster) pollReports(ctx context.Context, id string, p *peer) {
	tick := time.NewTicker(c.cfg.Check)
	defer tick.Stop()
	for {
		if r := c.getReport(ctx, p); r != nil && r.Server == id {
			c.cfg.Store.Heard(id, r.Format)
			c.mu.Lock()
			p.report = r
			c.mu.Unlock()
		}
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
	}
}

// getReport requests a peer's report. It returns nil if the peer does not respond, or if this server's clock
// jumped during the request.
func (c *Cluster) getReport(ctx context.Context, p *peer) *report {
	ctx, cancel := context.WithTimeout(ctx, reportTimeout)
	defer cancel()
	conn, err := c.Conn(p.address)
	if err != nil {
		return nil
	}
	asked := c.cfg.Now().Round(0) // strip the monotonic reading, which is not comparable across servers
	r, err := ztv1.NewPeerServiceClient(conn).GetReport(ctx, &ztv1.GetReportRequest{})
	if err != nil {
		return nil
	}
	received := c.cfg.Now().Round(0)
	took := received.Sub(asked)
	if took < 0 || took > reportTimeout || !r.Now.IsValid() {
		return nil
	}
	return &report{r, received, r.Now.AsTime().Sub(asked.Add(took / 2))}
}

// recentReport returns a peer's latest report, or nil if the report is too old. The caller must hold c.mu.
func (c *Cluster) recentReport(p *peer) *report {
	if p == nil || p.report == nil {
		return nil
	}
	// The age is negative if this server's clock was set back after the report arrived.
	if age := c.cfg.Now().Sub(p.report.received); age < 0 || age > 2*reportTimeout {
		return nil
	}
	return p.report
}

// PeerReportsLeader returns true if a peer reports the given server as its leader. It ignores peers that have not
// applied any entry after the given index, because they may have missed the leader's removal. It also ignores peers
// that do not support log format 7, because those releases can report a leader after its removal.
func (c *Cluster) PeerReportsLeader(id string, index uint64) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, p := range c.peers {
		if r := c.recentReport(p); r != nil && r.Leader == id && r.AppliedIndex > index && r.Format >= state.Format7Fields.Format() {
			return true
		}
	}
	return false
}

// SPIREStatus implements api.Cluster. Only the leader has a status.
func (c *Cluster) SPIREStatus() *ztv1.SPIREStatus {
	if own := c.Report().Spire; own != nil {
		return own
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, p := range c.peers {
		if r := c.recentReport(p); r != nil && r.Spire != nil {
			return r.Spire
		}
	}
	return nil
}

// Report implements api.Cluster.
func (c *Cluster) Report() *ztv1.GetReportResponse {
	s := c.cfg.Store
	st := s.State()
	leader, _ := s.Leader()
	index, term := s.LastEntry()
	r := &ztv1.GetReportResponse{
		Server: c.cfg.Self, Version: c.cfg.Version, Format: s.Format(), Now: timestamppb.New(c.cfg.Now()), Leader: leader,
		LastIndex: index, LastTerm: term, AppliedIndex: st.Index(), Revision: st.Revision(), When: timestamppb.New(st.When()),
		HashKind: state.HashKind,
	}
	if c.SPIRE != nil {
		r.Spire = c.SPIRE()
	}
	for _, h := range s.StateHashes() {
		r.Hashes = append(r.Hashes, &ztv1.StateHash{Index: h.Index, Hash: h.Hash[:]})
	}
	return r
}
