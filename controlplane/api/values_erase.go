package api

import (
	"context"
	"errors"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// erasePoll is how often the leader looks for values that an older leader should have erased.
const erasePoll = 250 * time.Millisecond

// EraseExceededValues erases the values that an older leader has kept after a change to their use (see policy.BoundUse),
// until ctx is done. It proposes ordinary entries of format 5, so every server applies them in the same way.
func (s *Server) EraseExceededValues(ctx context.Context) error {
	var done *state.State // the last state that had no such value
	for wait.For(ctx, time.After(erasePoll)) == nil {
		st := s.cfg.Log.State()
		if !s.cfg.Log.IsLeader() || !st.Initialized() {
			done = nil
		} else if done != nil && done.Revision() == st.Revision() && len(state.DiffCredentials(done, st)) == 0 || s.eraseExceeded(ctx, st) {
			done = st
		}
	}
	return ctx.Err()
}

// eraseExceeded proposes the erasures that a state needs, and reports whether it needs none.
func (s *Server) eraseExceeded(ctx context.Context, st *state.State) bool {
	v, err := s.cfg.Views.At(st)
	if err != nil {
		return false // the reconciler reports the error
	}
	ctx, complete := s.asOwnCall(ctx), true
	v.Index.Credentials(func(c *policy.Credential) bool {
		stored := st.CredentialValue(c.Ref.String())
		reason := credentials.UseExceeded(stored, c)
		if reason == "" {
			return true
		}
		op := valueChange{st, v.Index, c}.operation(callOf(ctx).principal.String())
		op.Replaces, complete = new(stored.GetVersion()), false
		return s.eraseValue(ctx, op, reason)
	})
	return complete
}

// eraseValue commits an erasure, and reports whether it is worth proposing another.
func (s *Server) eraseValue(ctx context.Context, op *logv1.PutCredential, reason string) bool {
	limited, cancel := context.WithTimeout(ctx, s.cfg.Deadline)
	defer cancel()
	_, err := s.propose(limited, &logv1.Entry{Op: &logv1.Entry_PutCredential{PutCredential: op}})
	switch credential := op.GetValue().GetCredential(); {
	case err == nil:
		s.metrics.credentials.WithLabelValues(changeErased).Inc()
		s.cfg.Logger.Warn("erased a credential value that an older server kept after a change; rotate the secret", "credential", credential, "change", reason)
	case errors.Is(err, state.ErrRevalidate): // the next round uses the new state
		return true
	case ctx.Err() == nil:
		s.cfg.Logger.Debug("cannot erase a credential value", "credential", credential, "error", err)
	}
	return err == nil
}
