package identity

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"fmt"
	"time"
)

// SignStatement signs a digest on behalf of this server, for a purpose such as "backup". It signs with the
// intermediate's key, and returns the signature and the intermediate's certificate.
func (a *Authority) SignStatement(purpose string, digest [sha256.Size]byte) (sig []byte, by *x509.Certificate, err error) {
	pair := a.Intermediate()
	sum := statement(purpose, digest)
	sig, err = pair.Key.Sign(rand.Reader, sum[:], crypto.SHA256)
	return sig, pair.Leaf(), err
}

// VerifyStatement verifies a signature created by SignStatement and returns the ID of the server that signed.
// The signer's certificate must have been issued by root and must be valid at the given time.
func VerifyStatement(purpose string, digest [sha256.Size]byte, sig []byte, by, root *x509.Certificate, at time.Time) (server string, err error) {
	if _, err := RootTrustDomain(root); err != nil {
		return "", err
	}
	if err := by.CheckSignatureFrom(root); err != nil {
		return "", fmt.Errorf("the signer's certificate was not issued by this root: %w", err)
	}
	if !by.IsCA || at.Before(by.NotBefore) || at.After(by.NotAfter) {
		return "", errors.New("the signer's certificate either is not a server's intermediate certificate or was not valid at the time of signing")
	}
	key, ok := by.PublicKey.(*ecdsa.PublicKey)
	sum := statement(purpose, digest)
	if !ok || !ecdsa.VerifyASN1(key, sum[:], sig) {
		return "", errors.New("the signature is invalid")
	}
	return by.Subject.CommonName, nil
}

// The statement function returns the hash that SignStatement signs. The same key also signs certificates. The
// hashed data therefore starts with a fixed prefix that no certificate can start with, so that a statement's
// signature is never valid for a certificate.
func statement(purpose string, digest [sha256.Size]byte) [sha256.Size]byte {
	return sha256.Sum256(append([]byte("ztmesh statement\x00"+purpose+"\x00"), digest[:]...))
}
