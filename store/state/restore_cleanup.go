package state

import (
	"fmt"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// applyRestored starts a new epoch after the cluster has been restored from a backup. It deletes all join
// tokens and JWT-SVID keys, and replaces all server records with the record of the restoring server.
// Documents, instances, admins, idempotency outcomes and tombstoned names are preserved.
//
// applyRestored also deletes the login keys, which ends every login. The saved state may lack logouts, whose tokens
// would otherwise be valid again.
func (s *State) applyRestored(op *logv1.Restored) Result {
	if op.GetEpochId() == "" || op.GetEpochId() == s.epochID || op.GetEpochId() == s.clusterID || op.GetServer().GetId() == "" {
		return Result{Err: fmt.Errorf("%w: a restore requires a new epoch ID and a server", ErrInvalid)}
	}
	if _, had := s.Server(op.GetServer().GetId()); had {
		return Result{Err: fmt.Errorf("%w: a restore must not reuse the ID of an existing server", ErrInvalid)}
	}
	s.epoch, s.epochID = s.epoch+1, op.GetEpochId()
	s.tokens, s.jwtKeys = s.tokens.empty(), s.jwtKeys.empty()
	s.servers, _, _ = s.servers.empty().Insert([]byte(op.GetServer().GetId()), op.GetServer())
	c := Changes{Tokens: true, Servers: true, Trust: true, Bundles: true, LoginKeys: s.loginKeys != nil}
	s.loginKeys = nil
	return Result{Changed: c}
}
