package identity

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"sync/atomic"
	"time"

	"github.com/ztmesh/ztmesh/identity/atrest"
	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
	"github.com/ztmesh/ztmesh/internal/secret"
)

// PrivateKey is an ECDSA key that prints as [redacted]. Like secret.Bytes, it stores the key in a closure so
// that reflection cannot print it.
type PrivateKey struct {
	secret.Hidden
	get func() *ecdsa.PrivateKey
}

func newPrivateKey(k *ecdsa.PrivateKey) PrivateKey {
	return PrivateKey{get: func() *ecdsa.PrivateKey { return k }}
}

// NewKey returns a new P-256 key.
func NewKey() (PrivateKey, error) {
	k, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return PrivateKey{}, fmt.Errorf("generate key: %w", err)
	}
	return newPrivateKey(k), nil
}

// Public returns the public key.
func (k PrivateKey) Public() crypto.PublicKey { return &k.get().PublicKey }

// Sign implements crypto.Signer, so that crypto/tls and crypto/x509 can use the key without reading
// it.
func (k PrivateKey) Sign(rand io.Reader, digest []byte, opts crypto.SignerOpts) ([]byte, error) {
	if k.get == nil {
		return nil, errors.New("sign: the private key is empty")
	}
	return k.get().Sign(rand, digest, opts)
}

// IsZero reports whether k holds no key.
func (k PrivateKey) IsZero() bool { return k.get == nil }

// PEM returns the key as PEM-encoded PKCS #8.
func (k PrivateKey) PEM() (secret.Bytes, error) {
	der, err := k.der()
	if err != nil {
		return secret.Bytes{}, err
	}
	return secret.New(pem.EncodeToMemory(&pem.Block{Type: pemKey, Bytes: der})), nil
}

func (k PrivateKey) der() ([]byte, error) {
	if k.get == nil {
		return nil, errors.New("encode key: the private key is empty")
	}
	der, err := x509.MarshalPKCS8PrivateKey(k.get())
	if err != nil {
		return nil, errors.New("encode key: unsupported key type") // err is dropped because it may quote the key
	}
	return der, nil
}

func parseKey(der []byte) (PrivateKey, error) {
	k, err := x509.ParsePKCS8PrivateKey(der)
	if err != nil {
		return PrivateKey{}, errors.New("parse key: the key is not in PKCS #8 format")
	}
	e, ok := k.(*ecdsa.PrivateKey)
	if !ok {
		return PrivateKey{}, errors.New("parse key: not an ECDSA key")
	}
	return newPrivateKey(e), checkPublicKey(&e.PublicKey)
}

// ParseKey parses a single PEM-encoded private key.
func ParseKey(b []byte) (PrivateKey, error) {
	block, rest := pem.Decode(b)
	if block == nil || block.Type != pemKey || len(bytes.TrimSpace(rest)) > 0 {
		return PrivateKey{}, errors.New("parse key: expected exactly one PEM-encoded private key")
	}
	return parseKey(block.Bytes)
}

// KeyPair is a private key and its certificate chain, leaf first. A KeyPair must not be modified.
type KeyPair struct {
	Chain []*x509.Certificate
	Key   PrivateKey
}

// NewKeyPair returns a key pair. The first certificate in chain must match key.
func NewKeyPair(key PrivateKey, chain []*x509.Certificate) (*KeyPair, error) {
	if len(chain) == 0 {
		return nil, errors.New("key pair: the certificate chain is empty")
	}
	if key.IsZero() || !key.get().PublicKey.Equal(chain[0].PublicKey) {
		return nil, errors.New("key pair: the certificate does not match the private key")
	}
	return &KeyPair{Chain: chain, Key: key}, nil
}

// Leaf returns the first certificate in the chain, which certifies the key.
func (p *KeyPair) Leaf() *x509.Certificate { return p.Chain[0] }

// NotAfter returns the earliest expiration time of any certificate in the chain.
func (p *KeyPair) NotAfter() time.Time {
	end := p.Chain[0].NotAfter
	for _, c := range p.Chain[1:] {
		if c.NotAfter.Before(end) {
			end = c.NotAfter
		}
	}
	return end
}

// TLS returns the key pair as a tls.Certificate.
func (p *KeyPair) TLS() *tls.Certificate {
	return &tls.Certificate{Certificate: DER(p.Chain), PrivateKey: p.Key, Leaf: p.Chain[0]}
}

// PEM returns the key and the chain in the format that ParseKeyPair reads.
func (p *KeyPair) PEM() (secret.Bytes, error) {
	key, err := p.Key.PEM()
	if err != nil {
		return secret.Bytes{}, err
	}
	return secret.New(append(key.Reveal(), EncodePEM(p.Chain)...)), nil
}

// Save writes the key and the chain to one PEM file with mode 0600. It replaces the file atomically, so a
// reader never sees a mismatched key and certificate.
func (p *KeyPair) Save(path string) error {
	pem, err := p.PEM()
	if err != nil {
		return err
	}
	if err := privatefile.Write(path, pem.Reveal()); err != nil {
		return fmt.Errorf("save key pair: %w", err)
	}
	return nil
}

// LoadKeyPair reads a file written by Save. It rejects a file that users other than the owner can read.
func LoadKeyPair(path string) (*KeyPair, error) {
	b, err := privatefile.Read(path)
	if err != nil {
		return nil, fmt.Errorf("load key pair: %w", err)
	}
	p, err := ParseKeyPair(b)
	if err != nil {
		return nil, fmt.Errorf("load key pair: %s: %w", path, err)
	}
	return p, nil
}

// SaveSealed is like Save, but encrypts the file with a server's data keys.
func (p *KeyPair) SaveSealed(path string, keys *atrest.DataKeys) error {
	pem, err := p.PEM()
	if err != nil {
		return err
	}
	if err := privatefile.Write(path, keys.Seal(nil, pem.Reveal(), []byte(keyPairPurpose))); err != nil {
		return fmt.Errorf("save key pair: %w", err)
	}
	return nil
}

// LoadSealedKeyPair reads a file written by SaveSealed.
func LoadSealedKeyPair(path string, keys *atrest.DataKeys) (*KeyPair, error) {
	sealed, err := privatefile.Read(path)
	if err != nil {
		return nil, fmt.Errorf("load key pair: %w", err)
	}
	pem, err := keys.Open(sealed, []byte(keyPairPurpose))
	if err != nil {
		return nil, fmt.Errorf("load key pair: %s: %w", path, err)
	}
	p, err := ParseKeyPair(pem)
	if err != nil {
		return nil, fmt.Errorf("load key pair: %s: %w", path, err)
	}
	return p, nil
}

// keyPairPurpose is the additional authenticated data for an encrypted key pair.
const keyPairPurpose = "key pair"

// ParseKeyPair parses a PEM-encoded PKCS #8 key followed by its certificate chain, leaf first.
func ParseKeyPair(b []byte) (*KeyPair, error) {
	block, rest := pem.Decode(b)
	if block == nil || block.Type != pemKey {
		return nil, errors.New("the first PEM block is not a private key")
	}
	key, err := parseKey(block.Bytes)
	if err != nil {
		return nil, err
	}
	chain, err := ParsePEM(rest)
	if err != nil {
		return nil, err
	}
	return NewKeyPair(key, chain)
}

// ActiveKeyPair holds the key pair that a process currently presents to its peers. It is safe for concurrent
// use.
type ActiveKeyPair struct{ pair atomic.Pointer[KeyPair] }

// Set replaces the key pair for new connections.
func (a *ActiveKeyPair) Set(p *KeyPair) { a.pair.Store(p) }

// Get returns the key pair, or nil before the first Set.
func (a *ActiveKeyPair) Get() *KeyPair { return a.pair.Load() }

// Certificate implements Trust.Certificate.
func (a *ActiveKeyPair) Certificate() (*tls.Certificate, error) {
	p := a.Get()
	if p == nil {
		return nil, errors.New("TLS: no certificate is available yet")
	}
	return p.TLS(), nil
}
