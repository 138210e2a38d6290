package xds_test

import (
	"crypto"
	"crypto/hmac"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"math/big"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// loginFor returns a login token for a user of provider "one", modified by the name and value pairs in edit.
func (s signer) loginFor(t *testing.T, gateway, host string, edit ...any) string {
	t.Helper()
	return s.token(t, claims(append([]any{
		"iss", logintoken.Issuer("one"), "aud", logintoken.Audience(gateway, host), logintoken.UserClaim, "u", logintoken.SequenceClaim, 1,
	}, edit...)...), nil)
}

// signer holds the signing key of an identity provider.
type signer struct {
	key *rsa.PrivateKey
	kid string
}

func newSigner(t *testing.T, kid string) signer {
	t.Helper()
	key, err := rsa.GenerateKey(rand.Reader, 2048)
	check(t, err)
	return signer{key, kid}
}

func (s signer) jwks() string {
	b64 := base64.RawURLEncoding.EncodeToString
	return fmt.Sprintf(`{"keys":[{"kty":"RSA","alg":"RS256","use":"sig","kid":%q,"n":%q,"e":%q}]}`,
		s.kid, b64(s.key.N.Bytes()), b64(big.NewInt(int64(s.key.E)).Bytes()))
}

// claims returns the claims of a valid JWT from provider one, modified by the name and value pairs in edit.
func claims(edit ...any) map[string]any {
	c := map[string]any{"iss": "https://one.example", "aud": "orders", "sub": "alice", "exp": time.Now().Add(time.Hour).Unix()}
	for i := 0; i < len(edit); i += 2 {
		c[edit[i].(string)] = edit[i+1]
		if edit[i+1] == nil {
			delete(c, edit[i].(string))
		}
	}
	return c
}

// token returns a signed JWT. payload is either a map of claims or a string to use verbatim. The entries of
// header override fields of the default JWT header.
func (s signer) token(t *testing.T, payload any, header map[string]any) string {
	t.Helper()
	h := map[string]any{"alg": "RS256", "typ": "JWT", "kid": s.kid}
	for k, v := range header {
		h[k] = v
	}
	text, ok := payload.(string)
	if !ok {
		b, err := json.Marshal(payload)
		check(t, err)
		text = string(b)
	}
	hb, err := json.Marshal(h)
	check(t, err)
	b64 := base64.RawURLEncoding.EncodeToString
	signed := b64(hb) + "." + b64([]byte(text))
	sum := sha256.Sum256([]byte(signed))
	switch h["alg"] {
	case "none":
		return signed + "."
	case "HS256": // uses the public key as a shared secret
		der, err := x509.MarshalPKIXPublicKey(&s.key.PublicKey)
		check(t, err)
		mac := hmac.New(sha256.New, pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: der}))
		mac.Write([]byte(signed))
		return signed + "." + b64(mac.Sum(nil))
	}
	sig, err := rsa.SignPKCS1v15(rand.Reader, s.key, crypto.SHA256, sum[:])
	check(t, err)
	return signed + "." + b64(sig)
}
