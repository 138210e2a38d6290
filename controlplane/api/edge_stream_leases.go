package api

import (
	"cmp"
	"context"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/internal/leases"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
)

// leaseService implements LeaseService.
type leaseService struct {
	edgev1.UnimplementedLeaseServiceServer

	api    *Server
	leases *leases.Server
}

func (s *Server) newLeaseService() *leaseService {
	return &leaseService{api: s, leases: leases.New(leases.Config{Log: s.cfg.Log, Views: s.cfg.Views, Tokens: s.cfg.Tokens, Now: s.cfg.Now})}
}

// HoldLeases implements LeaseService.HoldLeases. The caller cannot name a gateway or a workload: its leases are
// evaluated for the one that it is enrolled with.
func (l *leaseService) HoldLeases(stream edgev1.LeaseService_HoldLeasesServer) error {
	s, c := l.api, callOf(stream.Context())
	a, err := s.application(stream.Context())
	if err != nil {
		return err
	}
	allowed := func() error {
		if i, _ := s.cfg.Log.State().Instance(a.instance.Id); i.GetWorkload() != a.instance.Workload {
			return s.notEnrolled(c)
		}
		return s.mayConfirm(a.instance.Id, c.key)
	}
	if err := allowed(); err != nil {
		return err
	}
	return l.leases.Serve(stream, a.instance.Id, a.workload, allowed)
}

// AuthorizeExtension implements LeaseService.AuthorizeExtension.
func (l *leaseService) AuthorizeExtension(ctx context.Context, req *edgev1.AuthorizeExtensionRequest) (*edgev1.AuthorizeExtensionResponse, error) {
	s := l.api
	a, err := s.application(ctx)
	if err != nil {
		return nil, err
	}
	if !a.view.Index.IsGateway(a.workload) {
		return nil, cmp.Or(s.limits.Node(s.rateKey(callOf(ctx))),
			apierr.Errorf(codes.PermissionDenied, "%s is not an EdgeGateway, so its instances have no tunnels to extend", a.workload))
	}
	return l.leases.AuthorizeExtension(ctx, a.workload, req)
}
