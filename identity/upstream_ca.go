package identity

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/identity/atrest"
	"github.com/ztmesh/ztmesh/internal/certcheck"
)

// ErrKeyElsewhere is returned by OpenRoot when an upstream CA holds the root's key.
var ErrKeyElsewhere = errors.New("the cluster's root key is held by an upstream CA")

// keyElsewhere is a placeholder for a root key that an upstream CA holds. The cluster encrypts the
// placeholder and stores it in place of the encrypted root key. The cluster cannot simply store nothing,
// because servers read the header of this ciphertext to learn which key-encryption key is active.
const keyElsewhere = "upstream"

// SealKeyElsewhere returns the encrypted placeholder for a root key that an upstream CA holds.
func SealKeyElsewhere(trustDomain string, kek atrest.KEK) ([]byte, error) {
	return kek.Seal(rootPurpose, trustDomain, []byte(keyElsewhere))
}

// LogRequest records an issuance before an upstream CA is asked to sign the certificate. The record omits the
// certificate's serial number, because the upstream CA has not chosen that number yet.
func (s Signing) LogRequest(root *x509.Certificate, pub crypto.PublicKey, p Principal, life time.Duration) error {
	td, err := RootTrustDomain(root)
	if err != nil {
		return err
	}
	certified, err := keyHash(pub)
	if err != nil {
		return err
	}
	kind, now := string(p.Role), s.Now().UTC().Truncate(time.Second)
	if p.Role == Server {
		kind = "intermediate"
	}
	err = s.Log(Issuance{
		Time: s.Now().UTC(), Kind: kind, Subject: p.ID(td), NotBefore: now, NotAfter: now.Add(life),
		Key: certified, Issuer: hashOf(root.RawSubjectPublicKeyInfo),
	})
	if err != nil {
		return fmt.Errorf("sign %s: record the issuance in the journal: %w", p.ID(td), err)
	}
	return nil
}

// KeyID returns the subject key identifier for an intermediate CA's public key. During a root rotation, the
// old and the new root each issue a certificate for that key. The two certificates must have the same
// identifier, so that Envoy can build a chain from a leaf to whichever root it trusts.
func KeyID(pub crypto.PublicKey) ([]byte, error) {
	k, ok := pub.(*ecdsa.PublicKey)
	if !ok {
		return nil, errors.New("not an ECDSA key")
	}
	b, err := k.Bytes()
	if err != nil {
		return nil, err
	}
	h := sha256.Sum256(b)
	return h[:20], nil
}

// LifeOf returns the maximum lifetime of a certificate that a root issues for a role.
func LifeOf(r Role) time.Duration {
	switch r {
	case Server:
		return IntermediateLife
	case Admin:
		return AdminLife
	}
	return NodeLife
}

// CheckCertified checks that certificate c is a valid result of RootCA.Certify for the given public key and
// principal. The check is needed because a misconfigured upstream CA may issue a different kind of
// certificate.
func CheckCertified(c, root *x509.Certificate, pub crypto.PublicKey, p Principal, now time.Time) error {
	if err := checkCertified(c, root, pub, p, now); err != nil {
		return err
	}
	if err := certcheck.Certificate(c.Raw); err != nil { // proxies load the certificate too
		return fmt.Errorf("the certificate %w", err)
	}
	return nil
}

func checkCertified(c, root *x509.Certificate, pub crypto.PublicKey, p Principal, now time.Time) error {
	td, err := RootTrustDomain(root)
	if err != nil {
		return err
	}
	if key, ok := c.PublicKey.(*ecdsa.PublicKey); !ok || !key.Equal(pub) {
		return errors.New("the certificate is for another key")
	}
	pool := x509.NewCertPool()
	pool.AddCert(root)
	paths, err := c.Verify(x509.VerifyOptions{Roots: pool, CurrentTime: now, KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}})
	if err != nil {
		return fmt.Errorf("the certificate does not verify against the root: %w", err)
	}
	if c.NotAfter.After(now.Add(LifeOf(p.Role) + time.Hour)) {
		return fmt.Errorf("the certificate is valid until %s, which exceeds the maximum lifetime of %s", c.NotAfter.Format(time.RFC3339), LifeOf(p.Role))
	}
	if p.Role == Server {
		return checkIntermediate(c, p.Name)
	}
	if !slices.Equal(c.ExtKeyUsage, []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}) || len(c.UnknownExtKeyUsage) > 0 {
		return errors.New("the certificate's extended key usage must be client authentication only")
	}
	if err := checkLeaf(c, x509.ExtKeyUsageClientAuth); err != nil {
		return fmt.Errorf("the certificate %w", err)
	}
	if got, err := principalOf(c, td); err != nil || got != p {
		return fmt.Errorf("the certificate must identify only %s: %w", p.ID(td), errors.Join(err, fmt.Errorf("its URI SANs are %v", c.URIs)))
	}
	return verifyPrincipal(c, paths, td, p.Role)
}

// checkIntermediate checks that certificate c allows the server to sign leaf certificates. It also checks
// that c does not allow the server to sign other CAs.
func checkIntermediate(c *x509.Certificate, server string) error {
	switch {
	case !c.IsCA || !c.BasicConstraintsValid || c.KeyUsage&x509.KeyUsageCertSign == 0:
		return errors.New("the certificate is not allowed to sign other certificates")
	case !c.MaxPathLenZero:
		return errors.New("the certificate's path length must be 0, so that it cannot sign other CAs")
	case c.Subject.CommonName != server:
		return fmt.Errorf("the certificate's common name is %q instead of %q", c.Subject.CommonName, server)
	case len(c.URIs)+len(c.DNSNames)+len(c.IPAddresses)+len(c.EmailAddresses) > 0:
		return errors.New("the certificate must not have subject alternative names")
	case len(c.ExtKeyUsage) > 0 && !(slices.Contains(c.ExtKeyUsage, x509.ExtKeyUsageClientAuth) && slices.Contains(c.ExtKeyUsage, x509.ExtKeyUsageServerAuth)):
		return errors.New("the certificate's extended key usage must allow both client and server authentication")
	}
	return nil
}
