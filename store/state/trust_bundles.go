package state

import (
	"fmt"
	"iter"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// Bundle returns the most recently published trust bundle of a trust domain.
func (s *State) Bundle(trustDomain string) (*logv1.TrustBundle, bool) {
	return s.bundles.Get([]byte(trustDomain))
}

// Bundles returns every bundle, sorted by trust domain.
func (s *State) Bundles() iter.Seq[*logv1.TrustBundle] { return values(s.bundles) }

func (s *State) applyPutBundle(op *logv1.PutBundle) Result {
	b := op.GetBundle()
	old, had := s.Bundle(b.GetTrustDomain())
	switch {
	case b.GetTrustDomain() == "" || !op.GetDelete() && len(b.GetX509Authorities())+len(b.GetJwtAuthorities()) == 0:
		return Result{Err: fmt.Errorf("%w: a trust bundle requires a trust domain and at least one authority", ErrInvalid)}
	case op.GetDelete() && !had:
		return Result{Err: fmt.Errorf("trust bundle of %s: %w", b.GetTrustDomain(), ErrNotFound)}
	case op.GetDelete():
		s.bundles, _, _ = s.bundles.Delete([]byte(b.GetTrustDomain()))
	case had && sameMessage(old, b):
		return Result{}
	default:
		s.bundles, _, _ = s.bundles.Insert([]byte(b.GetTrustDomain()), b)
	}
	return Result{Changed: Changes{Bundles: true}}
}

// JWTKeys returns the keys that verify JWT-SVIDs, sorted by server. The result may include expired keys.
func (s *State) JWTKeys() iter.Seq[*logv1.JWTKey] {
	return func(yield func(*logv1.JWTKey) bool) {
		for of := range values(s.jwtKeys) {
			for _, k := range of.GetKeys() {
				if !yield(k) {
					return
				}
			}
		}
	}
}

// JWTKeysOf returns the keys that verify the JWT-SVIDs that a server issues.
func (s *State) JWTKeysOf(server string) []*logv1.JWTKey {
	keys, _ := s.jwtKeys.Get([]byte(server))
	return keys.GetKeys()
}

func (s *State) applyPutJWTKeys(op *logv1.PutJWTKeys) Result {
	if _, ok := s.Server(op.GetServer()); !ok {
		return Result{Err: fmt.Errorf("server %s: %w", op.GetServer(), ErrNotFound)}
	}
	for _, k := range op.GetKeys() {
		if k.GetId() == "" || len(k.GetPublicKey()) == 0 || !k.GetUntil().IsValid() {
			return Result{Err: fmt.Errorf("%w: a JWT-SVID key requires an ID, a public key and an expiration time", ErrInvalid)}
		}
	}
	if old, had := s.jwtKeys.Get([]byte(op.GetServer())); had && sameMessage(old, op) {
		return Result{}
	}
	s.jwtKeys, _, _ = s.jwtKeys.Insert([]byte(op.GetServer()), op)
	return Result{Changed: Changes{Bundles: true}}
}
