package api

import (
	"context"
	"crypto/sha256"
	"encoding/hex"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// IssueJWT implements NodeService.IssueJWT.
func (s *Server) IssueJWT(ctx context.Context, req *ztv1.IssueJWTRequest) (*ztv1.IssueJWTResponse, error) {
	if err := s.hearsLeader(); err != nil {
		return nil, err
	}
	if err := s.cfg.Cluster.Readable(state.JWTKeys); err != nil {
		return nil, err
	}
	a, err := s.application(ctx)
	if err != nil {
		return nil, err
	}
	if err := a.checkBlocks(s.cfg.Now()); err != nil {
		return nil, err
	}
	if a.instance.Pod.GetUnwatched() {
		return nil, apierr.Errorf(codes.PermissionDenied, "JWT-SVIDs are not issued to this pod, because the servers do not watch "+
			"its cluster and would not notice if the pod were deleted")
	}
	settings := a.view.Index.JWTSettings()
	token, notAfter, err := s.cfg.Issuer.JWT(ctx, a.workload.Namespace, a.workload.Name, req.Audiences, settings.Issuer, settings.TTL)
	if err != nil {
		return nil, err
	}
	return &ztv1.IssueJWTResponse{Token: token, NotAfter: timestamppb.New(notAfter)}, nil
}

// PublishJWTKeys implements PeerService.PublishJWTKeys.
func (s *Server) PublishJWTKeys(ctx context.Context, req *ztv1.PublishJWTKeysRequest) (*ztv1.PublishJWTKeysResponse, error) {
	if err := s.cfg.Cluster.Readable(state.JWTKeys); err != nil {
		return nil, err
	}
	op := &logv1.PutJWTKeys{Server: callOf(ctx).principal.Name}
	for _, k := range req.Keys {
		op.Keys = append(op.Keys, &logv1.JWTKey{Id: k.Id, PublicKey: k.PublicKey, Until: k.Until})
	}
	_, err := s.propose(ctx, &logv1.Entry{Op: &logv1.Entry_PutJwtKeys{PutJwtKeys: op}})
	return &ztv1.PublishJWTKeysResponse{}, err
}

// PublishOwnJWTKeys publishes the public keys that verify this server's JWT-SVIDs to the cluster.
func (s *Server) PublishOwnJWTKeys(ctx context.Context, req *ztv1.PublishJWTKeysRequest) error {
	if s.cfg.Log.IsLeader() {
		_, err := s.PublishJWTKeys(context.WithValue(ctx, callKey{}, call{
			principal: Principal{Role: RoleServer, Name: s.cfg.ServerID}, method: ztv1.PeerService_PublishJWTKeys_FullMethodName,
		}), req)
		return err
	}
	conn, err := s.cfg.Cluster.LeaderConn()
	if err != nil {
		return err
	}
	_, err = ztv1.NewPeerServiceClient(conn).PublishJWTKeys(ctx, req)
	return err
}

// GetTrust implements NodeService.GetTrust.
func (s *Server) GetTrust(ctx context.Context, req *ztv1.GetTrustRequest) (*ztv1.GetTrustResponse, error) {
	a, err := s.application(ctx)
	if err != nil {
		return nil, err
	}
	if err := a.checkBlocks(s.cfg.Now()); err != nil {
		return nil, err
	}
	resp := &ztv1.GetTrustResponse{}
	domains, _ := view.UsableTrust(a.state, a.view.Index) // GetStatus reports the problems
	for _, d := range domains {
		resp.Domains = append(resp.Domains, &ztv1.TrustedDomain{
			TrustDomain: d.Name, X509Authorities: d.X509Authorities, JwtAuthorities: d.JWTAuthorities,
		})
	}
	raw, err := proto.MarshalOptions{Deterministic: true}.Marshal(resp)
	if err != nil {
		return nil, err
	}
	version := sha256.Sum256(raw)
	if resp.Version = hex.EncodeToString(version[:]); resp.Version == req.Version {
		resp.Domains = nil
	}
	return resp, nil
}
