package identity

import (
	"crypto"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"strings"
)

const noncePrefix = "ztmesh-"

// LoginNonce returns a nonce that is derived from an admin's public key. The admin's client asks the identity
// provider to include the nonce in the ID token. Servers then accept that token only for a login with the
// same key (see NonceAllows). The token is therefore useless to anyone who lacks the private key, such as a
// thief or another cluster that received the token.
func LoginNonce(key crypto.PublicKey) (string, error) {
	der, err := x509.MarshalPKIXPublicKey(key)
	if err != nil {
		return "", err
	}
	h := sha256.Sum256(der)
	return nonceOf(h[:]), nil
}

func nonceOf(keyHash []byte) string {
	return noncePrefix + base64.RawURLEncoding.EncodeToString(keyHash)
}

// NonceAllows reports whether an ID token's nonce permits a login with the given key. keyHash is the SHA-256
// of the key's SubjectPublicKeyInfo. A nonce from LoginNonce permits only the key that it was derived from.
// Any other nonce, including an empty one, permits every key, because ID tokens that other programs obtain
// are not bound to a key.
func NonceAllows(nonce string, keyHash []byte) bool {
	return !strings.HasPrefix(nonce, noncePrefix) || nonce == nonceOf(keyHash)
}
