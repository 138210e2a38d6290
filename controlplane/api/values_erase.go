package api

import (
	"context"
	"errors"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/internal/credentials"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/internal/wait"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// bindPoll is how often the leader looks for values that an older server has left without a complete binding.
const bindPoll = 250 * time.Millisecond

// BindValues repairs the stored values of Credentials after an older server has been the leader, until ctx is done.
// Such a server binds no value to its header (see policy.BoundUse), and keeps a value when the header changes. The
// repairs are ordinary entries of format 5, so every server applies them in the same way.
func (s *Server) BindValues(ctx context.Context) error {
	var done *state.State // the last state that needed no repair
	for wait.For(ctx, time.After(bindPoll)) == nil {
		st := s.cfg.Log.State()
		if !s.cfg.Log.IsLeader() || !st.Initialized() {
			done = nil
		} else if done != nil && done.Revision() == st.Revision() && len(state.DiffCredentials(done, st)) == 0 || s.bindValues(ctx, st) {
			done = st
		}
	}
	return ctx.Err()
}

// bindValues proposes the repairs that a state needs, and reports whether it needs none.
func (s *Server) bindValues(ctx context.Context, st *state.State) bool {
	v, err := s.cfg.Views.At(st)
	if err != nil {
		return false // the reconciler reports the error
	}
	ctx, complete := s.asOwnCall(ctx), true
	v.Index.Credentials(func(c *policy.Credential) bool {
		stored := st.CredentialValue(c.Ref.String())
		binding, erase := credentials.Repair(stored, c)
		if binding == nil && erase == "" {
			return true
		}
		op := valueChange{st, v.Index, c}.operation(callOf(ctx).principal.String())
		op.Replaces, complete = new(stored.GetVersion()), false
		if binding != nil {
			op.Value = proto.CloneOf(stored)
			op.Value.Binding = binding
		}
		return s.repairValue(ctx, op, erase)
	})
	return complete
}

// repairValue commits a repair, and reports whether it succeeded. The last parameter is the reason for an erasure.
func (s *Server) repairValue(ctx context.Context, op *logv1.PutCredential, erase string) bool {
	limited, cancel := context.WithTimeout(ctx, s.cfg.Deadline)
	defer cancel()
	_, err := s.propose(limited, &logv1.Entry{Op: &logv1.Entry_PutCredential{PutCredential: op}})
	switch credential := op.GetValue().GetCredential(); {
	case err == nil && erase != "":
		s.metrics.credentials.WithLabelValues(changeErased).Inc()
		s.cfg.Logger.Warn("erased a credential value that an older server kept after a change; rotate the secret", "credential", credential, "change", erase)
	case errors.Is(err, state.ErrRevalidate): // the next round uses the new state
		return true
	case err != nil && ctx.Err() == nil:
		s.cfg.Logger.Debug("cannot complete the binding of a credential value", "credential", credential, "error", err)
	}
	return err == nil
}
