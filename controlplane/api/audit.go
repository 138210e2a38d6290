package api

import (
	"context"
	"errors"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/internal/catchup"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/errinfo"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// accessBy returns an audit entry that names the server or key that a request refers to. The entry is used to
// audit calls that produce no other Raft log entry.
func accessBy(req any) *logv1.Access {
	e := &logv1.Access{}
	if named, ok := req.(interface{ GetId() string }); ok {
		e.Kind, e.Name = "Server", named.GetId()
	}
	if key, ok := req.(interface{ GetKeyId() string }); ok {
		e.Kind, e.Name = "Key", key.GetKeyId()
	}
	if refresh, ok := req.(*ztv1.RefreshCredentialRequest); ok {
		if ref, err := spec.ParseRef(refresh.Credential, ""); err == nil { // other text may be a secret
			e.Kind, e.Name = spec.KindCredential, ref.String()
		}
	}
	return e
}

// recordAccess writes an audit record for a call that produces no Raft log entry of its own. It must be
// called before the call is executed. A follower asks the leader to write the record.
func (s *Server) recordAccess(ctx context.Context, e *logv1.Access) error {
	if s.cfg.Log.IsLeader() {
		_, err := s.propose(ctx, &logv1.Entry{Op: &logv1.Entry_Access{Access: e}})
		return err
	}
	conn, err := s.cfg.Cluster.LeaderConn()
	if err != nil {
		return err
	}
	c := callOf(ctx)
	_, err = ztv1.NewPeerServiceClient(conn).RecordAccess(ctx, &ztv1.RecordAccessRequest{
		Who: c.principal.String(), From: c.address, Method: c.method, Kind: e.Kind, Name: e.Name,
	})
	if err != nil {
		return notRecorded(err)
	}
	return nil
}

// notRecorded returns the error for a call that is rejected because the leader did not confirm writing the
// call's audit record. The error includes the underlying message, because the cause may be the leader's disk,
// an election or the network.
func notRecorded(err error) error {
	return apierr.WithDetail(codes.Unavailable,
		"the leader did not record the call in the audit log, so nothing was changed: "+status.Convert(err).Message(), &ztv1.NothingChanged{})
}

// principalOf parses the text that Principal.String returns.
func principalOf(s string) Principal {
	role, name, _ := strings.Cut(s, "/")
	if role == "nobody" {
		return Principal{}
	}
	return Principal{Role: Role(role), Name: name}
}

// recordRefusal records a rejected call. A forwarded call is recorded by the server that the client is
// connected to, not by the leader.
func (s *Server) recordRefusal(ctx context.Context, who identify, fullMethod string, err error) {
	if err == nil {
		return
	}
	st, _ := apierr.Status(err)
	if code := st.Code(); code != codes.Unauthenticated && code != codes.PermissionDenied && !errinfo.CSRRejected.Matches(st.Err()) &&
		!errors.Is(err, catchup.ErrBehind) {
		return
	}
	reason := st.Message()
	if errors.Is(err, apierr.ErrEvidence) {
		reason = strings.ReplaceAll(err.Error(), "\n", "; ") // more detail than the caller receives
	}
	if s.refusals.Allow() {
		s.cfg.Logger.Warn("call refused", "method", fullMethod, "reason", reason)
	}
	c, unknown := who(ctx)
	if c.forwarded {
		if reason != st.Message() {
			// SetTrailer cannot fail, because the trailer has not been sent yet.
			_ = grpc.SetTrailer(ctx, metadata.Pairs(metaReason, strings.TrimPrefix(reason, st.Message()+": ")))
		}
		return
	}
	if p, ok := peer.FromContext(ctx); ok && unknown != nil && c.address == "" {
		c.address = hostOf(p.Addr)
	}
	name := c.principal.String()
	if c.principal.Role != RoleNobody {
		name = s.spiffeID(c.principal)
	}
	s.cfg.Refusals.Refused(name, fullMethod, c.address, st.Code(), reason)
}
