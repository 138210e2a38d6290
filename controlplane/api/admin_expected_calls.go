package api

import (
	"context"

	"github.com/ztmesh/ztmesh/controlplane/view"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// expectedCallReader is an optional interface of Config.Kubernetes.
type expectedCallReader interface {
	ExpectedCalls(ctx context.Context, v *view.View, namespace string, sees func(...string) bool) *ztv1.ListExpectedCallsResponse
}

// ListExpectedCalls implements AdminService.ListExpectedCalls.
func (s *Server) ListExpectedCalls(ctx context.Context, req *ztv1.ListExpectedCallsRequest) (*ztv1.ListExpectedCallsResponse, error) {
	st, v, _, err := s.readExpensive(ctx, false)
	if err != nil {
		return nil, err
	}
	sees, err := s.sees(ctx, st)
	if err != nil {
		return nil, err
	}
	return s.expectedCalls(ctx, v, req.Namespace, sees), nil
}

func (s *Server) expectedCalls(ctx context.Context, v *view.View, namespace string, sees func(...string) bool) *ztv1.ListExpectedCallsResponse {
	if clusters, ok := s.cfg.Kubernetes.(expectedCallReader); ok {
		return clusters.ExpectedCalls(ctx, v, namespace, sees)
	}
	return &ztv1.ListExpectedCallsResponse{Unread: []string{"this server has no access to Kubernetes clusters"}, RequestFailed: new(false)}
}
