package api

import (
	"context"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

const (
	expiryPoll  = time.Second
	expiryRetry = time.Minute
)

// janitor is this server as the author of a cleanup. It implements apply.Author.
type janitor struct{ s *Server }

func (j janitor) Principal() string { return Principal{RoleServer, j.s.cfg.ServerID}.String() }

func (janitor) Admin(*state.State) *logv1.Admin { return nil }

func (janitor) May(*state.State, string) error { return nil }

func (j janitor) Sign(e *logv1.Entry) {
	j.s.sign(context.WithValue(context.Background(), callKey{}, call{principal: Principal{RoleServer, j.s.cfg.ServerID}, method: "access expiry"}), e)
}

// RemoveExpiredAccess deletes the expired Grants that approvals created, while this server is the leader. It runs until
// ctx is done. The access does not depend on the deletion, because proxies enforce the expiration themselves.
func (s *Server) RemoveExpiredAccess(ctx context.Context) error {
	var revision uint64
	var due map[string]time.Time
	for wait.For(ctx, time.After(expiryPoll)) == nil {
		if !s.cfg.Log.IsLeader() {
			continue
		}
		if st := s.cfg.Log.State(); st.Revision() != revision {
			revision, due = st.Revision(), s.nextExpirations(st)
		}
		for namespace, at := range due {
			if s.cfg.Now().Before(at) {
				continue
			}
			due[namespace] = s.cfg.Now().Add(expiryRetry)
			limited, cancel := context.WithTimeout(ctx, s.cfg.Deadline)
			if _, err := s.applier.Apply(limited, janitor{s}, s.applier.RemoveExpiredAccess(namespace)); err != nil && ctx.Err() == nil {
				s.cfg.Logger.Warn("cannot remove the expired grants of access requests", "namespace", namespace, "error", err)
			}
			cancel()
		}
	}
	return ctx.Err()
}

// nextExpirations returns the time at which the first approved Grant of each namespace expires.
func (s *Server) nextExpirations(st *state.State) map[string]time.Time {
	v, err := s.cfg.Views.At(st)
	if err != nil {
		return nil // the reconciler reports the error
	}
	due := map[string]time.Time{}
	for d := range v.OfKind(spec.KindGrant) {
		if !d.IsApproval() {
			continue
		}
		if first, ok := due[d.Ref().Namespace]; !ok || d.GetGrant().GetUntil().AsTime().Before(first) {
			due[d.Ref().Namespace] = d.GetGrant().GetUntil().AsTime()
		}
	}
	return due
}
