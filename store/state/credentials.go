package state

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// previousLifetime is how long a replaced value is kept.
const previousLifetime = 24 * time.Hour

// CredentialValue returns the record for the value of a Credential ("namespace/name"), or nil if there is none. If a
// change to the documents erased the value, the record has no value and explains why.
func (s *State) CredentialValue(credential string) *logv1.CredentialValue {
	v, _ := s.credentials.Get([]byte(credential))
	return v
}

// SealedCredentialKey returns the key that encrypts all credential values, login keys and ACME keys, encrypted with the
// key-encryption key. The result is empty until the first of these secrets is stored. Because of this indirection, a key
// rotation does not have to rewrite the secrets, and does not conflict with changes to them.
func (s *State) SealedCredentialKey() []byte { return s.credentialKey }

// DiffCredentials returns the Credentials whose values differ between two states, sorted.
func DiffCredentials(old, s *State) []string {
	return diff(old.credentials, s.credentials, sameMessage)
}

// BindingHash returns the value of CredentialCheck.BindingHash for a record, which may be nil.
func BindingHash(v *logv1.CredentialValue) []byte {
	h := sha256.Sum256(v.GetBinding())
	return h[:]
}

// applyPutCredential stores, restores or erases a value. The value's binding was computed from the documents of its namespace,
// so those documents must not have changed since.
func (s *State) applyPutCredential(op *logv1.PutCredential) Result {
	credential := op.GetValue().GetCredential()
	old := s.CredentialValue(credential)
	switch {
	case s.NamespaceRevision(namespaceOf(credential)) != op.GetBase():
		return Result{Err: fmt.Errorf("%w: the namespace of credential %s has changed", ErrRevalidate, credential)}
	case !s.hasCredential(credential):
		return Result{Err: fmt.Errorf("credential %s: %w", credential, ErrNotFound)}
	case op.Replaces != nil && op.GetReplaces() != old.GetVersion():
		return Result{Err: fmt.Errorf("%w: the value of credential %s has changed", ErrRevalidate, credential)}
	case op.GetUndo() && !s.hasPrevious(old):
		return Result{Err: fmt.Errorf("the previous value of credential %s: %w", credential, ErrNotFound)}
	case op.GetUndo():
		return s.putValue(s.undone(old, op.GetReplacedBinding()))
	case op.GetExpire() && (old.GetPrevious() == nil || s.hasPrevious(old)):
		return Result{Err: fmt.Errorf("%w: credential %s has no previous value that has expired", ErrRevalidate, credential)}
	case op.GetExpire():
		v := proto.CloneOf(old)
		v.Previous = nil
		return s.putValue(v)
	case len(op.GetValue().GetSealed()) == 0:
		s.credentials, _, _ = s.credentials.Delete([]byte(credential))
		return Result{Changed: Changes{Credentials: []string{credential}}}
	case len(op.GetValue().GetBinding()) == 0 || len(s.credentialKey)+len(op.GetSealedKey()) == 0:
		return Result{Err: fmt.Errorf("%w: a credential value requires a binding and a key", ErrInvalid)}
	}
	if len(op.GetSealedKey()) > 0 {
		if err := s.addCredentialKey(op.GetSealedKey(), op.GetKek()); err != nil {
			return Result{Err: err}
		}
	}
	v := proto.CloneOf(op.GetValue())
	if v.Version = s.index; !v.GetSetAt().IsValid() || laterThan(v.GetSetAt(), s.when) {
		v.SetAt = timestamppb.New(s.when)
	}
	v.Previous = cmp.Or(s.asPrevious(old, op.GetReplacedBinding()), old.GetPrevious())
	return s.putValue(v)
}

func (s *State) putValue(v *logv1.CredentialValue) Result {
	s.credentials, _, _ = s.credentials.Insert([]byte(v.GetCredential()), v)
	return Result{Changed: Changes{Credentials: []string{v.GetCredential()}}}
}

// hasPrevious reports whether a record, which may be nil, has a previous value that can still be restored.
func (s *State) hasPrevious(v *logv1.CredentialValue) bool {
	return laterThan(v.GetPrevious().GetUntil(), s.when)
}

// asPrevious returns the form in which a replaced value is kept, or nil if there is no value or no binding.
func (s *State) asPrevious(v *logv1.CredentialValue, binding []byte) *logv1.PreviousCredentialValue {
	if v.GetVersion() == 0 || len(binding) == 0 {
		return nil
	}
	return &logv1.PreviousCredentialValue{
		Sealed: v.GetSealed(), Binding: binding, SetAt: v.GetSetAt(), SetBy: v.GetSetBy(), Until: timestamppb.New(s.when.Add(previousLifetime)),
	}
}

// undone returns a record in which the previous value has replaced the current one. The restored value gets a new
// version, because agents never go back to an older one.
func (s *State) undone(v *logv1.CredentialValue, replacedBinding []byte) *logv1.CredentialValue {
	p := v.GetPrevious()
	return &logv1.CredentialValue{
		Credential: v.GetCredential(), Sealed: p.GetSealed(), Binding: p.GetBinding(), Version: s.index, SetAt: p.GetSetAt(), SetBy: p.GetSetBy(),
		Previous: s.asPrevious(v, replacedBinding),
	}
}

// addCredentialKey stores the key that sealed the cluster's first secret. It fails if another entry has created a key, or
// has replaced the key-encryption key that sealed this one.
func (s *State) addCredentialKey(sealed []byte, kek string) error {
	if len(s.credentialKey) > 0 || s.RetiredKey(kek) {
		return fmt.Errorf("%w: the cluster's keys have changed", ErrRevalidate)
	}
	s.credentialKey = sealed
	return nil
}

func (s *State) hasCredential(credential string) bool {
	_, ok := s.Document(refKey(credentialKind, credential))
	return ok
}

// checkCredentials applies the effects of a change to the documents on the values, and returns the Credentials whose
// records change. The documents must have been changed already.
func (s *State) checkCredentials(who string, checks []*logv1.CredentialCheck) (changed []string, err error) {
	for _, c := range checks {
		key, old := []byte(c.GetCredential()), s.CredentialValue(c.GetCredential())
		switch {
		case !bytes.Equal(c.GetBindingHash(), BindingHash(old)):
			return nil, fmt.Errorf("%w: the value of credential %s has changed", ErrRevalidate, c.GetCredential())
		case old != nil && !s.hasCredential(c.GetCredential()):
			s.credentials, _, _ = s.credentials.Delete(key)
		case old.GetVersion() > 0 && c.GetErase() != "":
			s.credentials, _, _ = s.credentials.Insert(key, &logv1.CredentialValue{
				Credential: c.GetCredential(), SetAt: timestamppb.New(s.when), SetBy: who, Erased: c.GetErase(),
			})
		case c.GetUndo() && s.hasPrevious(old):
			s.putValue(s.undone(old, nil))
		case old.GetVersion() > 0 && len(c.GetBinding()) > 0 && (c.GetSuspend() || !bytes.Equal(c.GetBinding(), old.GetBinding())):
			v := proto.CloneOf(old)
			if v.Binding = c.GetBinding(); c.GetSuspend() {
				v.SuspendedAt = timestamppb.New(s.when)
			}
			s.putValue(v)
		default:
			continue
		}
		changed = append(changed, c.GetCredential())
	}
	slices.Sort(changed)
	return changed, nil
}

// addCredentials adds the credential values that an entry changes.
func (a *about) addCredentials(e *logv1.Entry, r Result) {
	add := func(credential, detail string) {
		namespace, name, _ := strings.Cut(credential, "/")
		if a.add("CredentialValue", namespace, name); a.detail != valueErased {
			a.detail = detail
		}
	}
	for _, c := range e.GetApply().GetCredentials() {
		switch credential := c.GetCredential(); {
		case !slices.Contains(r.Changed.Credentials, credential):
		case !keepsValue(c):
			add(credential, valueErased)
		case c.GetUndo():
			add(credential, valueRestored)
		case c.GetSuspend():
			add(credential, "credential value suspended")
		}
	}
	switch op := e.GetPutCredential(); {
	case op == nil:
	case op.GetUndo():
		add(op.GetValue().GetCredential(), valueRestored)
	case op.GetExpire():
		add(op.GetValue().GetCredential(), "previous credential value erased")
	case len(op.GetValue().GetSealed()) > 0:
		add(op.GetValue().GetCredential(), "credential value set by "+op.GetValue().GetSetBy())
	default:
		add(op.GetValue().GetCredential(), valueErased)
	}
}

// Details of audit records. If an entry changes several values, its record reports an erasure in preference.
const (
	valueErased   = "credential value erased"
	valueRestored = "previous credential value restored"
)
