package state

import (
	"bytes"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// Roots returns the DER-encoded certificates of all trusted roots. The first one is the signing root.
func (s *State) Roots() [][]byte {
	var out [][]byte
	for _, r := range s.roots {
		out = append(out, r.GetCertificate())
	}
	return out
}

// RootList returns all trusted roots. The first one is the signing root.
func (s *State) RootList() []*logv1.Root { return s.roots }

// SealedRootKey returns the signing root's private key, encrypted with the key-encryption key. If an upstream
// CA holds the private key, the result is an encrypted placeholder.
func (s *State) SealedRootKey() []byte {
	if len(s.roots) == 0 {
		return nil
	}
	return s.roots[0].GetSealedKey()
}

// RootsHash returns a hash of the current roots. A ChangeRoots entry must specify this hash in its Replaces
// field.
func (s *State) RootsHash() []byte {
	h := sha256.New()
	for _, r := range s.roots {
		b := encodeMessage(nil, r)
		fmt.Fprintf(h, "%d ", len(b))
		h.Write(b)
	}
	return h.Sum(nil)
}

// rootsOf builds the root list for a cluster whose roots have never been changed.
func rootsOf(certificates [][]byte, sealedKey []byte) []*logv1.Root {
	var out []*logv1.Root
	for i, c := range certificates {
		r := &logv1.Root{Certificate: c}
		if i == 0 {
			r.SealedKey = sealedKey
		}
		out = append(out, r)
	}
	return out
}

// SigningRoot returns the SHA-256 of the signing root's public key. Instance and admin records store this
// hash to identify the root that signed their certificates. SigningRoot returns nil if the cluster's roots
// have never changed, because those records then have no need to identify a root.
func (s *State) SigningRoot() []byte {
	if !s.rootsChanged() {
		return nil
	}
	return RootID(s.roots[0])
}

// RootID returns the SHA-256 of a root's public key. Join tokens contain this hash as their pin. RootID
// returns nil if the root's certificate cannot be parsed.
func RootID(r *logv1.Root) []byte {
	c, err := x509.ParseCertificate(r.GetCertificate())
	if err != nil {
		return nil
	}
	h := sha256.Sum256(c.RawSubjectPublicKeyInfo)
	return h[:]
}

// RootEnd returns the expiration time of a root's certificate.
func RootEnd(r *logv1.Root) time.Time {
	c, err := x509.ParseCertificate(r.GetCertificate())
	if err != nil {
		return time.Time{}
	}
	return c.NotAfter
}

// rootsChanged reports whether a ChangeRoots entry has ever taken effect. It detects this from the first
// root's Since timestamp, because only ChangeRoots entries set that field.
func (s *State) rootsChanged() bool { return len(s.roots) > 0 && s.roots[0].GetSince() != nil }

// applyChangeRoots replaces the list of roots, provided that the list has not changed since the entry was
// computed.
func (s *State) applyChangeRoots(op *logv1.ChangeRoots) Result {
	if string(op.GetReplaces()) != string(s.RootsHash()) {
		return Result{Err: ErrRootsChanged}
	}
	seen := map[string]bool{}
	for i, r := range op.GetRoots() {
		if len(r.GetCertificate()) == 0 || seen[string(r.GetCertificate())] || !r.GetSince().IsValid() || i == 0 && r.GetPrepared() ||
			len(r.GetSealedKey()) == 0 {
			return Result{Err: fmt.Errorf("%w: root %d is invalid or a duplicate", ErrInvalid, i)}
		}
		seen[string(r.GetCertificate())] = true
	}
	if len(op.GetRoots()) == 0 {
		return Result{Err: fmt.Errorf("%w: at least one root is required", ErrInvalid)}
	}
	s.roots = op.GetRoots()
	return Result{Changed: Changes{Trust: true}}
}

// The resealed function returns a copy of the root CAs in which each encrypted private key is replaced with a
// re-encrypted one. The second argument is the new ciphertext for the signing root. The third argument holds
// one new ciphertext for each of the other roots that has a stored key, in the order of the roots.
func resealed(roots []*logv1.Root, first []byte, others [][]byte) ([]*logv1.Root, error) {
	var out []*logv1.Root
	for i, r := range roots {
		if i > 0 && len(r.GetSealedKey()) == 0 {
			out = append(out, r)
			continue
		}
		r = proto.CloneOf(r)
		switch {
		case i == 0:
			r.SealedKey = first
		case len(others) == 0:
			return nil, ErrRootKeyReplaced
		default:
			r.SealedKey, others = others[0], others[1:]
		}
		out = append(out, r)
	}
	if len(others) > 0 {
		return nil, ErrRootKeyReplaced
	}
	return out, nil
}

// rootName identifies a root in audit records by a prefix of its certificate's SHA-256.
func rootName(r *logv1.Root) string {
	h := sha256.Sum256(r.GetCertificate())
	return hex.EncodeToString(h[:8])
}

// describeRoots describes the role of each root for an audit record. The text is hashed into the audit chain,
// so it must never change.
func describeRoots(roots []*logv1.Root) string {
	var out []string
	for i, r := range roots {
		what := rootName(r) + " old"
		switch {
		case i == 0:
			what = rootName(r) + " signs"
		case r.GetPrepared():
			what = rootName(r) + " prepared"
		}
		if r.GetTainted() {
			what += " and tainted"
		}
		out = append(out, what)
	}
	return strings.Join(out, ", ")
}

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

// RetiredKeys returns the IDs of the key-encryption keys that have been replaced, oldest first.
func (s *State) RetiredKeys() []string { return s.retiredKeys }

// RetiredKey reports whether a key-encryption key has been replaced and therefore must not be used again.
func (s *State) RetiredKey(id string) bool { return slices.Contains(s.retiredKeys, id) }
