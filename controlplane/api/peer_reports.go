package api

import (
	"context"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/internal/catchup"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// GetReport implements PeerService.GetReport.
func (s *Server) GetReport(ctx context.Context, _ *ztv1.GetReportRequest) (*ztv1.GetReportResponse, error) {
	if catchup.WantsBarrier(ctx) {
		if err := s.barrier(ctx); err != nil {
			return nil, err
		}
	}
	report := s.cfg.Cluster.Report()
	// A removed leader remains the Raft leader briefly. Omit it, because peers accept connections from the reported leader.
	if _, isMember := s.cfg.Log.State().Server(report.Leader); !isMember {
		report.Leader = ""
	}
	return report, nil
}

// WatchProxies implements PeerService.WatchProxies.
func (s *Server) WatchProxies(_ *ztv1.WatchProxiesRequest, stream ztv1.PeerService_WatchProxiesServer) error {
	return s.cfg.Proxies.WatchLocal(stream.Context(), stream.Send)
}

// GetReading implements PeerService.GetReading.
func (s *Server) GetReading(ctx context.Context, req *ztv1.GetReadingRequest) (*ztv1.GetReadingResponse, error) {
	return &ztv1.GetReadingResponse{Reading: s.cfg.Proxies.ReadHere(ctx, req.Instance, req.Clusters)}, nil
}

// ListLifetimes implements PeerService.ListLifetimes.
func (s *Server) ListLifetimes(ctx context.Context, _ *ztv1.ListLifetimesRequest) (*ztv1.ListLifetimesResponse, error) {
	return s.cfg.Proxies.LocalLifetimes(ctx), nil
}

// ListDifferences implements PeerService.ListDifferences.
func (s *Server) ListDifferences(context.Context, *ztv1.ListDifferencesRequest) (*ztv1.ListDifferencesResponse, error) {
	differences, dropped := s.cfg.Differences.Local()
	return &ztv1.ListDifferencesResponse{Differences: differences, Dropped: dropped}, nil
}

// ListPlaintextCalls implements PeerService.ListPlaintextCalls.
func (s *Server) ListPlaintextCalls(_ context.Context, req *ztv1.ListPlaintextCallsRequest) (*ztv1.ListPlaintextCallsResponse, error) {
	return s.cfg.Plaintext.Local(req.Since.AsTime()), nil
}

// ListDenials implements PeerService.ListDenials.
func (s *Server) ListDenials(_ context.Context, req *ztv1.ListDenialsRequest) (*ztv1.ListDenialsResponse, error) {
	denied, dropped := s.cfg.Denials.Local(req.Since.AsTime())
	if slices.ContainsFunc(denied, (*ztv1.Denial).GetPassed) && s.cfg.Cluster.Readable(state.NewerFields) != nil {
		denied = slices.DeleteFunc(denied, (*ztv1.Denial).GetPassed) // a server of an earlier release would list them as denied
	}
	return &ztv1.ListDenialsResponse{Denied: denied, Dropped: dropped}, nil
}
