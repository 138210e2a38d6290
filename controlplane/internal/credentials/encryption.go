package credentials

import (
	"errors"
	"fmt"
	"sync"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity/atrest"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// keyPurpose binds the ciphertext of the credential key to its use.
const keyPurpose = "credential-key"

// valuePurpose binds the ciphertext of a value to its Credential, so that it cannot be opened as another one.
func valuePurpose(credential string) Purpose { return Purpose{"credential " + credential} }

// Keyring seals and opens values and other secrets with the cluster's credential key. It is safe for concurrent use.
type Keyring struct {
	keks func() atrest.KEKs

	mu sync.Mutex
	// The key never changes, so it stays usable while this server waits for a new key-encryption key.
	key atrest.KEK
}

// NewKeyring returns a Keyring that gets this server's key-encryption keys from a function.
func NewKeyring(keks func() atrest.KEKs) *Keyring { return &Keyring{keks: keks} }

// Seal sets the sealed value of an operation. If the cluster has no credential key yet, Seal adds a new key to the
// operation.
func (k *Keyring) Seal(st *state.State, op *logv1.PutCredential, value []byte) error {
	s, err := k.Sealer(st)
	if err != nil {
		return err
	}
	op.SealedKey, op.Kek = s.created.GetSealed(), s.created.GetKek()
	op.Value.Sealed, err = s.Seal(valuePurpose(op.Value.Credential), value)
	return err
}

// newKey generates a credential key, and seals it with the key-encryption key that st uses.
func (k *Keyring) newKey(st *state.State) (key atrest.KEK, stored *logv1.CredentialKey, err error) {
	stored = &logv1.CredentialKey{}
	stored.Kek, _ = atrest.SealedBy(st.SealedRootKey())
	kek, ok := k.keks().Find(stored.Kek)
	if !ok {
		return key, nil, errors.New("this server does not have the cluster's key-encryption key")
	}
	key = atrest.NewKEK()
	stored.Sealed, err = kek.Seal(keyPurpose, st.TrustDomain(), key.Reveal())
	return key, stored, err
}

// Open decrypts a stored value.
func (k *Keyring) Open(st *state.State, v *logv1.CredentialValue) ([]byte, error) {
	return k.OpenSecret(st, valuePurpose(v.GetCredential()), v.GetSealed())
}

// Header returns the complete header value of a header Credential, and the value's version. Both are zero if the
// Credential has no usable value.
func (k *Keyring) Header(st *state.State, ix *policy.Index, credential spec.Ref) (value []byte, version uint64, err error) {
	c, _ := ix.Credential(credential)
	stored := Usable(st, ix, credential)
	if stored == nil || c.Type != spec.CredentialHeader {
		return nil, 0, nil
	}
	if value, err = k.Open(st, stored); err != nil {
		return nil, 0, err
	}
	return header(c, value), stored.GetVersion(), nil
}

// ClientCertificate returns the chain followed by the key of a clientCertificate Credential, and the value's version.
// Both are zero if the Credential has no usable value.
func (k *Keyring) ClientCertificate(st *state.State, ix *policy.Index, credential spec.Ref) (value []byte, version uint64, err error) {
	c, _ := ix.Credential(credential)
	stored := Usable(st, ix, credential)
	if stored == nil || c.Type != spec.CredentialClientCertificate {
		return nil, 0, nil
	}
	if value, err = k.Open(st, stored); err != nil {
		return nil, 0, err
	}
	return value, stored.GetVersion(), nil
}

// ProxyAuthorization returns the header value that authenticates to the Mesh's forward proxy, or nil if there is none.
func (k *Keyring) ProxyAuthorization(st *state.State, ix *policy.Index) ([]byte, error) {
	use, ok := ix.ForwardProxyCredential()
	if !ok || !Sends(st, ix, use) {
		return nil, nil
	}
	value, _, err := k.Header(st, ix, use.Credential)
	return value, err
}

func (k *Keyring) credentialKey(st *state.State) (atrest.KEK, error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if !k.key.IsZero() {
		return k.key, nil
	}
	raw, err := k.keks().Open(keyPurpose, st.TrustDomain(), st.SealedCredentialKey())
	if err != nil {
		return atrest.KEK{}, fmt.Errorf("decrypt the credential key: %w", err)
	}
	k.key, err = atrest.KEKFromBytes(raw.Reveal())
	return k.key, err
}

// ResealKey returns the cluster's credential key, sealed with another key-encryption key. It returns nil if the cluster
// has no credential key.
func ResealKey(st *state.State, keys atrest.KEKs, to atrest.KEK) ([]byte, error) {
	if len(st.SealedCredentialKey()) == 0 {
		return nil, nil
	}
	raw, err := keys.Open(keyPurpose, st.TrustDomain(), st.SealedCredentialKey())
	if err != nil {
		return nil, fmt.Errorf("decrypt the credential key: %w", err)
	}
	return to.Seal(keyPurpose, st.TrustDomain(), raw.Reveal())
}

// A Purpose is the associated data of a sealed secret. A secret can be opened only for the Purpose that it was sealed
// for, so a ciphertext is useless in any other record.
type Purpose struct{ text string }

// NewPurpose returns the Purpose for one secret of a kind, such as "refresh-token". The names identify the secret.
// Different arguments never have the same Purpose, and no Purpose matches the value of a Credential.
func NewPurpose(kind string, names ...string) Purpose {
	text := "secret"
	for _, part := range append([]string{kind}, names...) {
		text += fmt.Sprintf(" %d:%s", len(part), part)
	}
	return Purpose{text}
}

// LoginKeyPurpose returns the Purpose of LoginKey.SealedKey.
func LoginKeyPurpose(id string) Purpose { return NewPurpose("login-key", id) }

// ACMEAccountPurpose returns the Purpose of ACMEAccount.SealedKey.
func ACMEAccountPurpose(gateway, directory string) Purpose {
	return NewPurpose("acme-account", gateway, directory)
}

// ACMECertificatePurpose returns the Purpose of ACMECertificate.SealedKey.
func ACMECertificatePurpose(gateway, host string) Purpose {
	return NewPurpose("acme-certificate", gateway, host)
}

// A Sealer seals the secrets of one log entry.
type Sealer struct {
	key         atrest.KEK
	trustDomain string
	created     *logv1.CredentialKey // nil if the cluster has a credential key
}

// Sealer returns a Sealer for an entry that is based on st. If the cluster has no credential key yet, the Sealer
// generates one, which Sealer.Entry adds to the entry. If another entry creates the key first, the entry is rejected with
// state.ErrRevalidate, and its secrets must be sealed again with a new Sealer.
func (k *Keyring) Sealer(st *state.State) (s *Sealer, err error) {
	s = &Sealer{trustDomain: st.TrustDomain()}
	if len(st.SealedCredentialKey()) > 0 {
		s.key, err = k.credentialKey(st)
	} else {
		s.key, s.created, err = k.newKey(st)
	}
	if err != nil {
		return nil, err
	}
	return s, nil
}

// Seal encrypts a secret.
func (s *Sealer) Seal(p Purpose, secret []byte) ([]byte, error) {
	return s.key.Seal(p.text, s.trustDomain, secret)
}

// Entry completes and returns an entry whose operation contains the sealed secrets.
func (s *Sealer) Entry(e *logv1.Entry) *logv1.Entry {
	e.CredentialKey = s.created
	return e
}

// SealSecret encrypts a secret that is stored outside the log. It fails if the cluster has no credential key yet. A
// cluster that has login keys also has a credential key.
func (k *Keyring) SealSecret(st *state.State, p Purpose, secret []byte) ([]byte, error) {
	if len(st.SealedCredentialKey()) == 0 {
		return nil, errors.New("the cluster has no credential key yet")
	}
	s, err := k.Sealer(st)
	if err != nil {
		return nil, err
	}
	return s.Seal(p, secret)
}

// OpenSecret decrypts the result of Sealer.Seal or Keyring.SealSecret.
func (k *Keyring) OpenSecret(st *state.State, p Purpose, sealed []byte) ([]byte, error) {
	key, err := k.credentialKey(st)
	if err != nil {
		return nil, err
	}
	keys, err := atrest.NewKEKs(key)
	if err != nil {
		return nil, err
	}
	secret, err := keys.Open(p.text, st.TrustDomain(), sealed)
	return secret.Reveal(), err
}
