package state

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"iter"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// These constants are the two roles for which the state itself enforces rules. At least one permanent account
// must always have the admin role. An account with the editor role may own join tokens only for the
// namespaces that are assigned to the account.
const (
	adminRole  = "admin"
	editorRole = "editor"
)

// adminKeysFormat is the first log format with these two rules:
//   - An admin may authenticate only with the keys that are recorded for that admin.
//   - Revoking an admin's permissions deletes the join tokens that required those permissions.
const adminKeysFormat = 4

// These constants limit the number of stored keys per admin. The oldest keys are dropped first.
//   - maxAdminKeys applies to permanent admins. Their certificates are valid for a year, so the limit allows
//     about one new key per hour.
//   - maxLoginKeys applies to admins that were created by a login. A login lasts at most a day, but a CI
//     pipeline may log in with a new key for each command.
const (
	maxAdminKeys = 10_000
	maxLoginKeys = 1_000
)

// AcceptsKey reports whether an admin may authenticate with a certificate that has the given key. keyHash is
// the SHA-256 of the certificate's SubjectPublicKeyInfo.
func AcceptsKey(a *logv1.Admin, keyHash []byte) bool {
	return !a.GetBound() || KnowsKey(a, keyHash)
}

// KnowsKey reports whether a key is one of an admin's recorded keys.
func KnowsKey(a *logv1.Admin, keyHash []byte) bool { return hasKey(a.GetKeyHashes(), keyHash) }

func hasKey(keys [][]byte, key []byte) bool {
	return slices.ContainsFunc(keys, func(k []byte) bool { return bytes.Equal(k, key) })
}

// Judged returns a fingerprint of an admin's record. A server checks the admin's permissions before it
// proposes a log entry, and includes the fingerprint in the entry. Apply rejects the entry if the record no
// longer matches the fingerprint, so an entry never takes effect with permissions that were revoked in the
// meantime.
func Judged(a *logv1.Admin) *logv1.JudgedAdmin {
	h := sha256.Sum256(encodeMessage(nil, a))
	return &logv1.JudgedAdmin{Name: a.GetName(), Sha256: h[:]}
}

// checkAuthorized returns ErrRevalidate if the record of the admin who requested an entry has been modified
// or deleted since the server checked the admin's permissions. It does not check expiration, so it accepts an
// entry from an admin whose login expired after the permission check.
func (s *State) checkAuthorized(judged *logv1.JudgedAdmin) error {
	if judged == nil {
		return nil
	}
	if now, ok := s.admins.Get([]byte(judged.GetName())); !ok || !bytes.Equal(Judged(now).GetSha256(), judged.GetSha256()) {
		return fmt.Errorf("%w: the permissions of admin %s have changed", ErrRevalidate, judged.GetName())
	}
	return nil
}

// applyPutAdmin adds or updates an admin. For entries in log format 4 or later, it performs two more steps:
//   - If the admin is new, it restricts the admin to authenticating with the keys in the admin's record.
//   - It checks each join token that the admin has created, and deletes the token if the admin no longer has
//     permission to create such a token.
func (s *State) applyPutAdmin(op *logv1.PutAdmin, format uint32) Result {
	a := op.GetAdmin()
	if a.GetName() == "" || a.GetRole() == "" {
		return Result{Err: fmt.Errorf("%w: an admin requires a name and a role", ErrInvalid)}
	}
	old, exists := s.Admin(a.GetName())
	switch {
	case a.GetExpires() != nil && (!a.GetExpires().IsValid() || a.GetLogin() == "" || len(a.GetKeyHashes()) == 0):
		return Result{Err: fmt.Errorf("%w: an admin login requires a valid expiration time, a login identity and a key", ErrInvalid)}
	case a.GetExpires() != nil && exists && old.GetLogin() != a.GetLogin():
		return Result{Err: fmt.Errorf("admin %s: %w", a.GetName(), ErrExists)} // A login must not overwrite another admin.
	case (a.GetRole() != adminRole || a.GetExpires() != nil) && s.lastAdmin(a.GetName()):
		return Result{Err: ErrLastAdmin}
	}
	if old.GetExpires() != nil && a.GetExpires() == nil {
		old = nil // The keys of a temporary login must not become permanent.
	}
	if a.GetExpires() != nil {
		s.forgetLogins()
	}
	c := Changes{Admins: true}
	if old != nil || format >= adminKeysFormat {
		a = withKeys(a, old, op.GetReplaceKeys())
	}
	if format >= adminKeysFormat {
		c.Tokens = s.endTokens(a)
	}
	s.admins, _, _ = s.admins.Insert([]byte(a.GetName()), a)
	return Result{Changed: c}
}

// loggedOut reports whether an admin's login has expired.
func loggedOut(a *logv1.Admin, now time.Time) bool {
	return a.GetExpires() != nil && !laterThan(a.GetExpires(), now)
}

// Logins returns every temporary admin that was created by logging in through an identity provider, sorted by
// name. The result includes an expired login as long as any join token that the login created still exists.
// The expired login is kept so that its tokens can still be found and deleted if a spec change revokes the
// login's permissions.
func (s *State) Logins() iter.Seq[*logv1.Admin] {
	return func(yield func(*logv1.Admin) bool) {
		for a := range values(s.admins) {
			if a.GetExpires() != nil && !yield(a) {
				return
			}
		}
	}
}

// forgetLogins removes the admins whose logins have expired and who have no valid join tokens. It keeps a
// login as long as an admin that the login added exists, so that removing the login still removes that admin.
func (s *State) forgetLogins() {
	creators := map[string]bool{}
	for t := range values(s.tokens) {
		if !s.expired(t) {
			creators[t.GetCreatedBy()] = true
		}
	}
	for a := range values(s.admins) {
		if a.GetAddedByLogin() != "" {
			creators["admin/"+a.GetAddedBy()] = true
		}
	}
	admins := s.admins.Txn()
	for a := range values(s.admins) {
		if loggedOut(a, s.when) && !creators["admin/"+a.GetName()] {
			admins.Delete([]byte(a.GetName()))
		}
	}
	s.admins = admins.Commit()
}

// withKeys returns a copy of an admin's new record that also includes the keys from the admin's previous
// record. The previous record is nil for a new admin. Two lists are merged: KeyHashes (all keys) and
// RenewedKeys (the keys that the signing root has certified). If the replace parameter is true, the previous
// keys are discarded instead.
//
// withKeys also sets the Bound field, which restricts the admin to the recorded keys. An existing admin who
// is not bound may hold certificates for keys that were never recorded, and binding would invalidate those
// certificates. Such an admin therefore remains unbound until an entry explicitly sets Bound or replaces the
// keys.
func withKeys(a, old *logv1.Admin, replace bool) *logv1.Admin {
	a = proto.CloneOf(a)
	a.Bound = a.GetBound() || replace || old == nil || old.GetBound()
	if !replace && old != nil {
		added := slices.DeleteFunc(a.GetKeyHashes(), func(k []byte) bool { return KnowsKey(old, k) })
		a.KeyHashes = slices.Concat(old.GetKeyHashes(), added)
		if len(a.GetRoot()) == 0 {
			a.Root = old.GetRoot()
		}
		if bytes.Equal(a.GetRoot(), old.GetRoot()) {
			added := slices.DeleteFunc(a.GetRenewedKeys(), func(k []byte) bool { return hasKey(old.GetRenewedKeys(), k) })
			a.RenewedKeys = slices.Concat(old.GetRenewedKeys(), added)
		}
	}
	limit := maxAdminKeys
	if a.GetExpires() != nil {
		limit = maxLoginKeys
	}
	a.KeyHashes = a.KeyHashes[max(0, len(a.KeyHashes)-limit):]
	a.RenewedKeys = a.RenewedKeys[max(0, len(a.RenewedKeys)-limit):]
	return a
}

// applyDeleteAdmin removes an admin. If the admin is temporary, it also removes the temporary admins that the
// admin added. Such admins exist only since log format 5.
func (s *State) applyDeleteAdmin(name string, format uint32) Result {
	admins, _, had := s.admins.Delete([]byte(name))
	switch {
	case !had:
		return Result{Err: ErrNotFound}
	case s.lastAdmin(name):
		return Result{Err: ErrLastAdmin}
	}
	s.admins = admins
	c := Changes{Admins: true}
	if format >= adminKeysFormat {
		c.Tokens = s.endTokens(&logv1.Admin{Name: name})
	}
	for a := range values(admins) {
		if a.GetAddedByLogin() != "" && a.GetAddedBy() == name {
			c.Tokens = s.applyDeleteAdmin(a.GetName(), format).Changed.Tokens || c.Tokens
		}
	}
	return Result{Changed: c}
}

// endTokens deletes an admin's join tokens if the admin's current permissions would not allow creating them.
// It reports whether it deleted any tokens.
func (s *State) endTokens(a *logv1.Admin) (ended bool) {
	tokens := s.tokens.Txn()
	for t := range values(s.tokens) {
		if t.GetCreatedBy() == "admin/"+a.GetName() && !mayEnroll(a, t) {
			tokens.Delete([]byte(t.GetId()))
			ended = true
		}
	}
	s.tokens = tokens.Commit()
	return ended
}

// mayEnroll reports whether the admin is permitted to create the given join token.
func mayEnroll(a *logv1.Admin, t *logv1.Token) bool {
	namespace := namespaceOf(t.GetWorkload())
	return a.GetRole() == adminRole || a.GetRole() == editorRole && !t.GetServer() && slices.Contains(a.GetNamespaces(), namespace)
}

// lastAdmin reports whether removing the named admin would leave the cluster without a permanent account that
// has the admin role. Accounts that were created by a login do not count, because they expire.
func (s *State) lastAdmin(name string) bool {
	for a := range s.Admins() {
		if a.GetRole() == adminRole && a.GetName() != name && a.GetExpires() == nil {
			return false
		}
	}
	return true
}

// Admin returns the admin with the given name. It returns false if the admin's login has expired as of the
// last applied entry.
func (s *State) Admin(name string) (*logv1.Admin, bool) {
	a, ok := s.admins.Get([]byte(name))
	if !ok || loggedOut(a, s.when) {
		return nil, false
	}
	return a, true
}

// Admins returns all admins, sorted by name. It omits admins whose logins had expired at the time of the last
// applied entry.
func (s *State) Admins() iter.Seq[*logv1.Admin] {
	return func(yield func(*logv1.Admin) bool) {
		for a := range values(s.admins) {
			if !loggedOut(a, s.when) && !yield(a) {
				return
			}
		}
	}
}
