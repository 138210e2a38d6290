package api

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"slices"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/internal/failpoint"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// EnrolServer implements NodeService.EnrolServer.
func (s *Server) EnrolServer(ctx context.Context, req *ztv1.EnrolServerRequest) (*ztv1.EnrolServerResponse, error) {
	id, hash, err := s.cfg.Issuer.ParseToken(req.Token)
	if err != nil {
		return nil, state.ErrTokenInvalid
	}
	if req.Server == "" {
		return nil, apierr.Errorf(codes.InvalidArgument, "the server field is required")
	}
	if _, err := s.cfg.Issuer.KeyHash(req.IntermediateCsr); err != nil {
		return nil, errRequest
	}
	// Wait until the first server has announced itself. A joining server that received an empty peer list
	// would never find the cluster.
	if err := s.waitForPeers(ctx); err != nil {
		return nil, err
	}
	// Check the join token first. Otherwise, an unauthenticated caller could use the errors to learn about
	// the cluster's key-encryption key.
	if err := s.redeemable(ctx, &logv1.Redeem{Id: id, SecretHash: hash, Server: &logv1.Server{Id: req.Server}}); err != nil && !s.resumesJoin(req, hash) {
		return nil, err
	}
	keyID, key, err := s.admitServer(ctx, req, id, hash)
	if err != nil {
		return nil, err
	}
	failpoint.Hit("api.join.redeemed")
	intermediate, err := s.cfg.Issuer.Intermediate(ctx, req.IntermediateCsr, req.Server)
	if err != nil {
		return nil, err
	}
	failpoint.Hit("api.join.issued")
	resp := &ztv1.EnrolServerResponse{
		TrustDomain: s.cfg.Issuer.TrustDomain(), Intermediate: intermediate, Roots: s.cfg.Issuer.Roots(),
		KeyId: keyID, KeyEncryptionKey: key,
	}
	_, resp.Epoch = s.cfg.Log.State().Epoch()
	resp.Peers = clusterAddresses(s.cfg.Log.State())
	return resp, nil
}

// admitServer consumes a server's join token and returns the key-encryption key for that server. It holds
// s.membership so that no key rotation runs concurrently. A rotation therefore either finishes before the key
// is chosen, or starts afterward and includes the new member.
func (s *Server) admitServer(ctx context.Context, req *ztv1.EnrolServerRequest, token string, hash []byte) (keyID string, key []byte, err error) {
	s.membership.Lock()
	defer s.membership.Unlock()
	if keyID, key, err = s.cfg.Issuer.KeyFor(req.KeyIds); err != nil {
		return "", nil, err
	}
	server, err := s.newServer(req)
	if err != nil {
		return "", nil, err
	}
	entry := &logv1.Entry{Op: &logv1.Entry_Redeem{Redeem: &logv1.Redeem{Id: token, SecretHash: hash, Server: server}}}
	if s.resumesJoin(req, hash) { // the token is already consumed, but the call still needs an audit record
		entry.Op = &logv1.Entry_PutServer{PutServer: &logv1.PutServer{Server: server}}
	}
	_, err = s.propose(ctx, entry)
	return keyID, key, err
}

// newServer returns the record for a joining server. It returns an error if the joining server cannot read
// the cluster's log format, which is the newest format that all current members can read.
func (s *Server) newServer(req *ztv1.EnrolServerRequest) (*logv1.Server, error) {
	v := &logv1.Server{Id: req.Server, Version: req.Version, Format: req.Format, Replica: req.Replica}
	lowest := s.cfg.Cluster.Lowest()
	if reads := state.Reads(v); reads < lowest {
		return nil, apierr.Errorf(codes.FailedPrecondition, "the joining server (%s) supports log formats up to %d, but the cluster uses "+
			"format %d; install the same version as the other servers (%s)",
			req.Version, reads, lowest, s.cfg.Version)
	}
	if v.Replica {
		if err := s.cfg.Cluster.Readable(state.Replicas); err != nil {
			return nil, err
		}
	} else if state.FormatOf(&logv1.Entry{Op: &logv1.Entry_PutServer{PutServer: &logv1.PutServer{Server: v}}}) > lowest {
		v.Format = 0 // omitted until every member can read the field
	}
	return v, nil
}

func clusterAddresses(st *state.State) []string {
	var out []string
	for m := range st.Servers() {
		if m.ClusterAddress != "" {
			out = append(out, m.ClusterAddress)
		}
	}
	return out
}

func (s *Server) waitForPeers(ctx context.Context) error {
	if len(clusterAddresses(s.cfg.Log.State())) > 0 {
		return nil
	}
	return ignoreDone(s.cfg.Log.Watch(ctx, func(st *state.State, _ state.Changes) error {
		if len(clusterAddresses(st)) > 0 {
			return errDone
		}
		return nil
	}))
}

// JoiningServerID returns the ID that lets a joining server repeat its EnrolServer call after the join token
// was consumed. The arguments are the SHA-256 hashes of the token's secret and of the server's public key.
//
// The ID commits to both values. The member's record therefore identifies the request that created it, without
// storing anything that servers of earlier releases could not read.
func JoiningServerID(tokenHash, keyHash []byte) string {
	sum := sha256.Sum256(slices.Concat([]byte("ztmesh joining server\x00"), tokenHash, keyHash))
	return hex.EncodeToString(sum[:16])
}

// resumesJoin reports whether a request repeats the one that created a member, with the same join token and the
// same key. A join can be resumed until the member is started or removed.
func (s *Server) resumesJoin(req *ztv1.EnrolServerRequest, tokenHash []byte) bool {
	had, isMember := s.cfg.Log.State().Server(req.Server)
	if !isMember || had.ClusterAddress != "" {
		return false
	}
	keyHash, err := s.cfg.Issuer.KeyHash(req.IntermediateCsr)
	return err == nil && req.Server == JoiningServerID(tokenHash, keyHash)
}
