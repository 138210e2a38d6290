package state

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"slices"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// applyReplaceRootKey replaces the encrypted root key with a re-encrypted copy. The entry carries the hash of
// the ciphertext that it replaces, and is rejected unless that ciphertext is still the current one. If two
// key rotations run concurrently, only one of them can therefore succeed.
func (s *State) applyReplaceRootKey(op *logv1.ReplaceRootKey) Result {
	was := sha256.Sum256(s.SealedRootKey())
	switch {
	case len(op.GetSealedRootKey()) == 0:
		return Result{Err: fmt.Errorf("%w: the root key is missing", ErrInvalid)}
	case !bytes.Equal(op.GetReplaces(), was[:]):
		return Result{Err: ErrRootKeyReplaced}
	case op.GetToKey() != "" && (op.GetToKey() == op.GetFromKey() || s.RetiredKey(op.GetToKey())):
		return Result{Err: fmt.Errorf("%w: key-encryption key %s has already been replaced and cannot be used again", ErrInvalid, op.GetToKey())}
	case (len(s.credentialKey) > 0) != (len(op.GetSealedCredentialKey()) > 0):
		return Result{Err: fmt.Errorf("%w: the cluster's credential key was created during the key rotation", ErrRevalidate)}
	}
	roots, err := resealed(s.roots, op.GetSealedRootKey(), op.GetOthers())
	if err != nil {
		return Result{Err: err}
	}
	s.roots, s.credentialKey = roots, op.GetSealedCredentialKey()
	if op.GetFromKey() != "" {
		s.retiredKeys = append(slices.Clone(s.retiredKeys), op.GetFromKey())
	}
	return Result{Changed: Changes{Trust: true}}
}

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

// RetiredKeys returns the IDs of the key-encryption keys that have been replaced, oldest first.
func (s *State) RetiredKeys() []string { return s.retiredKeys }

// RetiredKey reports whether a key-encryption key has been replaced and therefore must not be used again.
func (s *State) RetiredKey(id string) bool { return slices.Contains(s.retiredKeys, id) }
