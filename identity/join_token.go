package identity

import (
	"context"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"strings"

	"github.com/ztmesh/ztmesh/internal/disk/textfile"
	"github.com/ztmesh/ztmesh/internal/secret"
	"github.com/ztmesh/ztmesh/internal/util/wait"
)

const (
	tokenVersion = "zt1"
	tokenIDSize  = 8
	secretSize   = 32
)

// ErrToken is returned for text that is not a join token. The error never includes the text.
var ErrToken = errors.New("not a join token of the form zt1.<id>.<secret>.<spki-sha256>")

// Pin identifies a cluster by the SHA-256 hash of the root certificate's SubjectPublicKeyInfo. A pin is not
// secret. Every function that needs a pin rejects the zero Pin.
type Pin [sha256.Size]byte

// PinOf returns the pin of a root certificate.
func PinOf(cert *x509.Certificate) Pin { return sha256.Sum256(cert.RawSubjectPublicKeyInfo) }

// String returns the pin as 64 hex digits.
func (p Pin) String() string { return hex.EncodeToString(p[:]) }

// ParsePin parses a pin in the format that String returns.
func ParsePin(s string) (Pin, error) {
	b, ok := unhex(s, sha256.Size)
	if !ok || Pin(b).IsZero() {
		return Pin{}, fmt.Errorf("invalid pin %q: expected the SHA-256 hash of a root's public key as 64 hex digits", s)
	}
	return Pin(b), nil
}

// IsZero reports whether p is the zero Pin.
func (p Pin) IsZero() bool { return p == Pin{} }

// Token is a join token, which authorizes a single enrollment. It consists of a public ID, a secret and a
// pin, which is the hash of the cluster's root public key. A client uses the pin to verify that a server
// belongs to the cluster before it sends the token.
type Token struct {
	ID     string // 16 hex digits
	Pin    Pin
	secret secret.Bytes
}

// NewToken returns a random join token with a 256-bit secret for the cluster identified by pin.
func NewToken(pin Pin) (Token, error) {
	if pin.IsZero() {
		return Token{}, fmt.Errorf("create token: %w", ErrNoTrust)
	}
	id, random := make([]byte, tokenIDSize), make([]byte, secretSize)
	rand.Read(id) // never fails since Go 1.24
	rand.Read(random)
	return Token{ID: hex.EncodeToString(id), Pin: pin, secret: secret.New(random)}, nil
}

// DeriveToken derives a join token deterministically from key and seed. The token cannot be guessed without
// the key, which must be secret and at least 256 bits long.
func DeriveToken(pin Pin, key []byte, seed string) (Token, error) {
	if pin.IsZero() || len(key) < secretSize {
		return Token{}, fmt.Errorf("derive token: %w", ErrNoTrust)
	}
	b, err := hkdf.Key(sha256.New, key, nil, "ztmesh join token\x00"+seed, tokenIDSize+secretSize)
	if err != nil {
		return Token{}, fmt.Errorf("derive token: %w", err)
	}
	return Token{ID: hex.EncodeToString(b[:tokenIDSize]), Pin: pin, secret: secret.New(b[tokenIDSize:])}, nil
}

// ParseToken parses a join token in the format that Reveal returns. It returns ErrToken for any other input.
func ParseToken(s string) (Token, error) {
	parts := strings.Split(s, ".")
	if len(parts) != 4 || parts[0] != tokenVersion {
		return Token{}, ErrToken
	}
	_, ok1 := unhex(parts[1], tokenIDSize)
	secretPart, ok2 := unhex(parts[2], secretSize)
	pin, ok3 := unhex(parts[3], sha256.Size)
	if !ok1 || !ok2 || !ok3 || Pin(pin).IsZero() {
		return Token{}, ErrToken
	}
	return Token{ID: parts[1], Pin: Pin(pin), secret: secret.New(secretPart)}, nil
}

// Reveal returns the complete token, zt1.<id>.<secret>.<spki-sha256>. This text is shown once to the token's
// creator and sent once to a server.
func (t Token) Reveal() string {
	return strings.Join([]string{tokenVersion, t.ID, hex.EncodeToString(t.secret.Reveal()), t.Pin.String()}, ".")
}

// Hash returns the SHA-256 hash of the secret. Servers store only this hash. A slow hash would add no
// security, because the secret is random and as long as the hash.
func (t Token) Hash() []byte {
	h := sha256.Sum256(t.secret.Reveal())
	return h[:]
}

// String returns the token without its secret.
func (t Token) String() string { return tokenVersion + "." + t.ID + "." + secret.Redacted }

func (t Token) GoString() string { return t.String() }

func (t Token) Format(f fmt.State, _ rune) { _, _ = f.Write([]byte(t.String())) }

func (t Token) LogValue() slog.Value { return slog.StringValue(t.String()) }

func (t Token) MarshalText() ([]byte, error) { return []byte(t.String()), nil }

// unhex decodes lowercase hex that represents exactly n bytes.
func unhex(s string, n int) ([]byte, bool) {
	b, err := hex.DecodeString(s)
	return b, err == nil && len(b) == n && hex.EncodeToString(b) == s
}

// ReadToken reads a join token from the file at the given path. If the path is "-", it reads from the given
// reader instead. It stops waiting when ctx is done. Its errors never quote a token.
func ReadToken(ctx context.Context, path string, input io.Reader) (Token, error) {
	if _, err := ParseToken(path); err == nil {
		return Token{}, errors.New("token file: got a token instead of a file name; write the token to a file with mode 0600 and pass that file's path")
	}
	text, err := wait.Until(ctx, func() ([]byte, error) {
		if path == "-" {
			return textfile.ReadFrom(input)
		}
		return textfile.Read(path)
	})
	if err != nil {
		return Token{}, fmt.Errorf("token file: %w", err)
	}
	t, err := ParseToken(strings.TrimSpace(string(text)))
	if err != nil {
		return Token{}, fmt.Errorf("token file %s: %w", path, err)
	}
	return t, nil
}
