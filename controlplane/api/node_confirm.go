package api

import (
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/internal/claims"
	"github.com/ztmesh/ztmesh/internal/wire/nodeheader"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// Confirm implements NodeService.Confirm. An agent can report only on the instance named in its own
// certificate. The response headers contain the registered placement, so that the agent notices a disagreement
// without an additional call.
func (s *Server) Confirm(stream ztv1.NodeService_ConfirmServer) error {
	c := callOf(stream.Context())
	allowed := func() error { return s.mayConfirm(c.principal.Name, c.key) }
	defer func() {
		if i, removed := s.cfg.Log.State().Suspended(c.principal.Name); removed && state.AcceptsInstanceKey(i, c.key) {
			stream.SetTrailer(metadata.Pairs(nodeheader.WorkloadRemoved, "true"))
		}
	}()
	i, ok := s.cfg.Log.State().Instance(c.principal.Name)
	if ok && c.machine.session != "" { // older agents do not read the header
		placement, err := proto.Marshal(placementOf(i))
		if err != nil {
			return err
		}
		headers := metadata.Pairs(nodeheader.Registered, string(placement))
		if claims.InService(i, c.claimant()) {
			headers.Set(nodeheader.InService, "true")
		}
		if !i.Proxyless {
			headers.Set(nodeheader.AcceptsListening, "true")
		}
		if err := stream.SendHeader(headers); err != nil {
			return err
		}
	}
	if ok && i.Proxyless {
		return s.cfg.Proxies.ConfirmProxyless(stream, i.Id, allowed)
	}
	return s.cfg.Proxies.Confirm(stream, c.principal.Name, allowed)
}

// mayConfirm checks that the instance has an agent and is enrolled with the given key. It returns an error if
// not.
func (s *Server) mayConfirm(instance string, key []byte) error {
	i, ok := s.cfg.Log.State().Instance(instance)
	switch {
	case !ok, !state.AcceptsInstanceKey(i, key):
		return apierr.Errorf(codes.PermissionDenied, "not enrolled")
	case !i.Agent:
		return apierr.Errorf(codes.FailedPrecondition, "this instance was enrolled without an agent")
	}
	return nil
}
