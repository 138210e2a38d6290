package api

import (
	"context"
	"encoding/hex"
	"errors"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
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
	if code := st.Code(); code != codes.Unauthenticated && code != codes.PermissionDenied && st.Message() != errRequest.Error() {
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

const (
	// breakGlassEvery is the minimum interval between the audit records that report the use of a long-lived
	// admin certificate. The interval is tracked separately for each combination of admin, key and source
	// address.
	breakGlassEvery = time.Hour
	// breakGlassWait is how long a call with a long-lived admin certificate waits for its audit record to be
	// committed. The call proceeds even if there is no leader to commit the record, because admins need
	// long-lived certificates most during an outage.
	breakGlassWait = 3 * time.Second
)

// breakGlass tracks which uses of long-lived admin certificates have been logged recently.
type breakGlass struct {
	mu       sync.Mutex           // guards recorded
	recorded map[string]time.Time // keyed by admin name, key and address
}

// due reports whether a use of a long-lived certificate needs a new audit record.
func (b *breakGlass) due(use string, now time.Time) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	at, known := b.recorded[use]
	return !known || now.Sub(at) >= breakGlassEvery
}

func (b *breakGlass) done(use string, now time.Time) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for other, at := range b.recorded {
		if now.Sub(at) >= breakGlassEvery {
			delete(b.recorded, other)
		}
	}
	b.recorded[use] = now
}

// recordBreakGlass writes an audit record if an admin uses a long-lived certificate while admin logins are
// enabled.
func (s *Server) recordBreakGlass(ctx context.Context) {
	c := callOf(ctx)
	if c.admin == nil || c.admin.GetExpires() != nil {
		return
	}
	v, err := s.cfg.Views.At(s.cfg.Log.State())
	if err != nil || len(v.Index.LoginProviders()) == 0 {
		return
	}
	use, now := c.principal.Name+" "+hex.EncodeToString(c.key)+" "+c.address, s.cfg.Now()
	if !s.breakGlass.due(use, now) {
		return
	}
	s.metrics.breakGlass.Inc()
	ctx, cancel := context.WithTimeout(ctx, breakGlassWait)
	defer cancel()
	if err := s.recordAccess(ctx, &logv1.Access{Kind: "BreakGlass", Name: c.principal.Name}); err != nil {
		s.cfg.Logger.Warn("use of a long-lived certificate not in the audit log; the next call tries again",
			"admin", c.principal.Name, "from", c.address, "method", c.method, "error", err)
		return
	}
	s.breakGlass.done(use, now)
}
