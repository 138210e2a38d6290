package state

import (
	"fmt"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// MaxLoginKeys is the maximum length of the list of login keys.
const MaxLoginKeys = 32

// LoginKeys returns the keys that sign and verify login tokens, or nil if the cluster has none. Only a PutLoginKeys
// entry or a restore removes a key, so the list can include keys whose publication has ended.
func (s *State) LoginKeys() *logv1.LoginKeys { return s.loginKeys }

func (s *State) applyPutLoginKeys(op *logv1.PutLoginKeys) Result {
	if op.GetReplaces() != s.loginKeys.GetVersion() {
		return Result{Err: fmt.Errorf("%w: the login keys have changed", ErrRevalidate)}
	}
	if len(op.GetKeys()) > MaxLoginKeys {
		return Result{Err: fmt.Errorf("%w: a cluster has at most %d login keys", ErrInvalid, MaxLoginKeys)}
	}
	seen := map[string]bool{}
	for _, k := range op.GetKeys() {
		if !isIdentifier(k.GetId()) || seen[k.GetId()] || len(k.GetPublicKey()) == 0 || !k.GetSignsFrom().IsValid() {
			return Result{Err: fmt.Errorf("%w: a login key requires a unique ID, a public key and a start time", ErrInvalid)}
		}
		if err := s.checkSealed(k.GetSealedKey()); err != nil {
			return Result{Err: err}
		}
		seen[k.GetId()] = true
	}
	s.loginKeys = nil
	if len(op.GetKeys()) > 0 {
		s.loginKeys = &logv1.LoginKeys{Keys: op.GetKeys(), Version: s.index}
	}
	return Result{Changed: Changes{LoginKeys: true}}
}

// maxRefreshClients limits the records of OAuth clients. It determines the result of an entry, so it must never change.
const maxRefreshClients = 10_000

// HasRefreshClient reports whether the OAuth client with the given hash has ever received a refresh token.
func (s *State) HasRefreshClient(id string) bool {
	_, ok := s.refreshClients.Get([]byte(id))
	return ok
}

func (s *State) applyAddRefreshClient(c *logv1.RefreshClient) Result {
	switch {
	case !isIdentifier(c.GetId()):
		return Result{Err: fmt.Errorf("%w: a refresh client requires an ID", ErrInvalid)}
	case s.HasRefreshClient(c.GetId()):
	case s.refreshClients.Len() >= maxRefreshClients:
		return Result{Err: fmt.Errorf("%w: a cluster records at most %d refresh clients", ErrInvalid, maxRefreshClients)}
	default:
		s.refreshClients, _, _ = s.refreshClients.Insert([]byte(c.GetId()), c)
	}
	return Result{}
}
