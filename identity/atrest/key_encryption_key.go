package atrest

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/internal/disk/textfile"
	"github.com/ztmesh/ztmesh/internal/secret"
)

// ErrSealed is returned when data cannot be decrypted. The data is either damaged, or was encrypted with a
// different key, purpose or trust domain. If the key that encrypted the data is not available, the error
// message names that key and lists the available keys.
var ErrSealed = errors.New("the data is damaged or was encrypted with another key")

const (
	keySize   = 32           // AES-256
	kekPrefix = "ztkek1:"    // each line of a key file is this prefix followed by 64 hex digits
	sealMagic = "ztseal\x02" // version 2: magic, 8-byte key ID, 12-byte nonce, AES-256-GCM ciphertext
	keyIDSize = 8
	maxKEKs   = 8
)

// KEK is a cluster's key-encryption key. It encrypts each server's data keys and the root key, so that a copy
// of the Raft log or a backup is not enough to issue certificates.
type KEK struct{ key secret.Bytes }

// NewKEK returns a new random key.
func NewKEK() KEK { return KEK{randomKey()} }

func randomKey() secret.Bytes {
	b := make([]byte, keySize)
	rand.Read(b) // never fails since Go 1.24
	return secret.New(b)
}

// KEKFromBytes reconstructs a key from the bytes that Reveal returned on another server.
func KEKFromBytes(b []byte) (KEK, error) {
	if len(b) != keySize {
		return KEK{}, fmt.Errorf("the key-encryption key has %d bytes but must have %d", len(b), keySize)
	}
	return KEK{secret.New(b)}, nil
}

// Text returns the key as a line of a key file.
func (k KEK) Text() secret.Bytes {
	return secret.New(fmt.Appendf(nil, "%s%x\n", kekPrefix, k.key.Reveal()))
}

// ID returns the key's public identifier, which has 16 hex digits. To compute the identifier, ID derives a
// dedicated value from the key, hashes that value, and truncates the hash.
func (k KEK) ID() string {
	if k.IsZero() {
		return ""
	}
	derived, err := hkdf.Key(sha256.New, k.key.Reveal(), nil, "ztmesh key id", keySize)
	if err != nil {
		panic(err) // happens only if the length is too large for HKDF-SHA-256
	}
	sum := sha256.Sum256(derived)
	return hex.EncodeToString(sum[:keyIDSize])
}

// Reveal returns the key's 32 bytes, which are sent to a joining server.
func (k KEK) Reveal() []byte { return k.key.Reveal() }

// IsZero reports whether k holds no key.
func (k KEK) IsZero() bool { return k.key.IsZero() }

// Seal encrypts plaintext and binds it to a trust domain and a purpose, such as "root-key". Decryption
// requires the same trust domain and purpose.
func (k KEK) Seal(purpose, trustDomain string, plaintext []byte) ([]byte, error) {
	aead, err := k.aead()
	if err != nil {
		return nil, fmt.Errorf("seal: %w", err)
	}
	id, err := hex.DecodeString(k.ID())
	if err != nil {
		return nil, fmt.Errorf("seal: %w", err)
	}
	nonce := make([]byte, aead.NonceSize())
	rand.Read(nonce)
	out := slices.Concat([]byte(sealMagic), id, nonce)
	return aead.Seal(out, nonce, plaintext, additionalData(id, purpose, trustDomain)), nil
}

// open decrypts data that was sealed with this key.
func (k KEK) open(purpose, trustDomain string, sealed []byte) (secret.Bytes, error) {
	aead, err := k.aead()
	if err != nil {
		return secret.Bytes{}, fmt.Errorf("unseal: %w", err)
	}
	body := sealed[len(sealMagic):]
	id, body := body[:keyIDSize], body[keyIDSize:]
	if len(body) < aead.NonceSize() {
		return secret.Bytes{}, fmt.Errorf("unseal %s: %w", purpose, ErrSealed)
	}
	nonce, ciphertext := body[:aead.NonceSize()], body[aead.NonceSize():]
	plaintext, err := aead.Open(nil, nonce, ciphertext, additionalData(id, purpose, trustDomain))
	if err != nil {
		return secret.Bytes{}, fmt.Errorf("unseal %s: %w", purpose, ErrSealed)
	}
	return secret.New(plaintext), nil
}

func (k KEK) aead() (cipher.AEAD, error) {
	block, err := aes.NewCipher(k.key.Reveal())
	if err != nil {
		return nil, errors.New("no key-encryption key was provided")
	}
	return cipher.NewGCM(block)
}

// additionalData returns the additional data that a KEK authenticates along with the plaintext. Each part is
// length-prefixed, so that different inputs never produce the same bytes.
func additionalData(keyID []byte, purpose, trustDomain string) []byte {
	b := slices.Concat([]byte(sealMagic), keyID)
	for _, part := range []string{purpose, trustDomain} {
		b = binary.BigEndian.AppendUint32(b, uint32(len(part)))
		b = append(b, part...)
	}
	return b
}

// SealedBy returns the ID of the key-encryption key that encrypted the given ciphertext. It returns false if
// KEK.Seal did not produce the ciphertext.
func SealedBy(sealed []byte) (id string, ok bool) {
	body, ok := bytes.CutPrefix(sealed, []byte(sealMagic))
	if !ok || len(body) < keyIDSize {
		return "", false
	}
	return hex.EncodeToString(body[:keyIDSize]), true
}

// KEKs is a server's set of key-encryption keys. The set normally has one key. During a rotation, it also has
// the previous or the next key. The order of the keys does not matter, because the cluster's state determines
// which key is used for encryption.
type KEKs struct{ list []KEK }

// NewKEKs returns a set of keys. The list must not be empty or contain duplicates.
func NewKEKs(list ...KEK) (KEKs, error) {
	if len(list) == 0 {
		return KEKs{}, errors.New("no key-encryption key was provided")
	}
	if len(list) > maxKEKs {
		return KEKs{}, fmt.Errorf("got %d key-encryption keys; the limit is %d", len(list), maxKEKs)
	}
	seen := map[string]bool{}
	for _, k := range list {
		if k.IsZero() || seen[k.ID()] {
			return KEKs{}, errors.New("a key-encryption key is empty or listed twice")
		}
		seen[k.ID()] = true
	}
	return KEKs{slices.Clone(list)}, nil
}

// ParseKEKs parses a key file, which contains one key per line. It accepts the encodings that text editors
// commonly use, and ignores leading and trailing spaces.
func ParseKEKs(text secret.Bytes) (KEKs, error) {
	decoded, err := textfile.Decode(text.Reveal())
	if err != nil {
		return KEKs{}, err
	}
	var list []KEK
	for n, line := range strings.Split(strings.TrimSpace(string(decoded)), "\n") {
		digits, ok := strings.CutPrefix(strings.TrimSpace(line), kekPrefix)
		key, err := hex.DecodeString(digits)
		if !ok || err != nil || len(key) != keySize || digits != strings.ToLower(digits) {
			return KEKs{}, fmt.Errorf("line %d must be %s followed by 64 hex digits", n+1, kekPrefix)
		}
		list = append(list, KEK{secret.New(key)})
	}
	return NewKEKs(list...)
}

// Text returns the keys in key file format.
func (k KEKs) Text() secret.Bytes {
	var b []byte
	for _, key := range k.list {
		b = append(b, key.Text().Reveal()...)
	}
	return secret.New(b)
}

// IsZero reports whether k holds no key.
func (k KEKs) IsZero() bool { return len(k.list) == 0 }

// IDs returns the IDs of the keys, in order.
func (k KEKs) IDs() []string {
	ids := make([]string, len(k.list))
	for i, key := range k.list {
		ids[i] = key.ID()
	}
	return ids
}

// Find returns the key with the given ID.
func (k KEKs) Find(id string) (KEK, bool) {
	for _, key := range k.list {
		if key.ID() == id {
			return key, true
		}
	}
	return KEK{}, false
}

// First returns the first key, or the zero KEK if there is none.
func (k KEKs) First() KEK {
	if len(k.list) == 0 {
		return KEK{}
	}
	return k.list[0]
}

// Open decrypts data with the matching key from the set. The purpose and trust domain must be the same as
// when the data was encrypted. Open returns ErrSealed if it cannot decrypt the data.
func (k KEKs) Open(purpose, trustDomain string, sealed []byte) (secret.Bytes, error) {
	id, ok := SealedBy(sealed)
	if !ok {
		return secret.Bytes{}, fmt.Errorf("unseal %s: unrecognized format: %w", purpose, ErrSealed)
	}
	key, ok := k.Find(id)
	if !ok {
		return secret.Bytes{}, fmt.Errorf("unseal %s: key %s is required, but the available keys are %s: %w",
			purpose, id, strings.Join(k.IDs(), ", "), ErrSealed)
	}
	return key.open(purpose, trustDomain, sealed)
}
