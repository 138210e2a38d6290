package identity

import (
	"crypto"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/hex"
	"errors"
	"fmt"
	"math/big"
	"net/url"
	"time"

	"github.com/ztmesh/ztmesh/internal/failpoint"
)

// Signing holds the clock and the issuance log that every signing operation needs. Both fields are required.
type Signing struct {
	Now func() time.Time
	// Log durably records an issuance, as (*Journal).Append does. Log is called before each signature is
	// created. If Log returns an error, nothing is signed.
	Log func(Issuance) error
}

// Issuance describes a certificate or JWT-SVID that is about to be signed.
type Issuance struct {
	Time      time.Time `json:"time"`
	Kind      string    `json:"kind"`                // root, intermediate, workload, server, node, admin, admin-port, webhook or jwt
	Subject   string    `json:"subject"`             // the SANs, or the server's ID for an intermediate
	Audiences []string  `json:"audiences,omitempty"` // set only for a JWT-SVID
	Serial    string    `json:"serial"`              // hex serial number or JWT `jti`; empty if an upstream CA chooses it
	NotBefore time.Time `json:"notBefore"`
	NotAfter  time.Time `json:"notAfter"`
	Key       string    `json:"key"`    // hex SHA-256 of the certified SubjectPublicKeyInfo; empty for a JWT-SVID
	Issuer    string    `json:"issuer"` // hex SHA-256 of the signing key's SubjectPublicKeyInfo
}

// issuer is a certificate authority: a certificate and its key.
type issuer struct {
	cert *x509.Certificate
	key  PrivateKey
}

// sign sets the serial number and validity period in the template t, logs the issuance and signs the
// certificate. The certificate never outlives its issuer.
func (s Signing) sign(kind, subject string, t *x509.Certificate, pub crypto.PublicKey, life time.Duration, by issuer) (*x509.Certificate, error) {
	if s.Now == nil || s.Log == nil {
		return nil, errors.New("sign: Signing.Now and Signing.Log are required")
	}
	if err := checkPublicKey(pub); err != nil {
		return nil, fmt.Errorf("sign %s: %w", subject, err)
	}
	now := s.Now()
	t.SerialNumber = newSerial()
	t.NotBefore, t.NotAfter = now.Add(-Backdate).UTC(), now.Add(life).UTC()
	if by.cert != t { // the certificate is not a self-signed root
		if now.Before(by.cert.NotBefore) || !now.Before(by.cert.NotAfter) {
			return nil, fmt.Errorf("sign %s: the issuer is valid only from %v until %v", subject, by.cert.NotBefore, by.cert.NotAfter)
		}
		if t.NotBefore.Before(by.cert.NotBefore) {
			t.NotBefore = by.cert.NotBefore
		}
		if t.NotAfter.After(by.cert.NotAfter) {
			t.NotAfter = by.cert.NotAfter
		}
	}
	// X.509 stores whole seconds. Truncate the times here, so that the journal matches the certificate.
	t.NotBefore, t.NotAfter = t.NotBefore.Truncate(time.Second), t.NotAfter.Truncate(time.Second)
	certified, err := keyHash(pub)
	if err != nil {
		return nil, fmt.Errorf("sign %s: %w", subject, err)
	}
	signer := certified // a root signs its own certificate
	if by.cert != t {
		signer = hashOf(by.cert.RawSubjectPublicKeyInfo)
	}
	err = s.Log(Issuance{
		Time: now.UTC(), Kind: kind, Subject: subject, Serial: t.SerialNumber.Text(16),
		NotBefore: t.NotBefore, NotAfter: t.NotAfter, Key: certified, Issuer: signer,
	})
	if err != nil {
		return nil, fmt.Errorf("sign %s: record the issuance in the journal: %w", subject, err)
	}
	der, err := x509.CreateCertificate(rand.Reader, t, by.cert, pub, by.key)
	if err != nil {
		return nil, fmt.Errorf("sign %s: %w", subject, err)
	}
	failpoint.Hit("identity.sign.signed")
	return x509.ParseCertificate(der)
}

// leafTemplate returns a template for a non-CA certificate with one URI SAN. The subject is empty, so that no
// verifier can take a name from the subject. Unless the caller sets a subject, RFC 5280 section 4.2.1.6 requires the SAN
// extension to be critical, and crypto/x509 marks it as critical automatically.
// Envoy does not check the extended key usage of a client certificate, so a usage cannot keep a certificate out of the mesh.
func leafTemplate(uri string, usage ...x509.ExtKeyUsage) (*x509.Certificate, error) {
	u, err := url.Parse(uri)
	if err != nil || u.String() != uri {
		return nil, fmt.Errorf("SPIFFE ID %q is not a URI", uri)
	}
	return &x509.Certificate{
		URIs:                  []*url.URL{u},
		KeyUsage:              x509.KeyUsageDigitalSignature,
		ExtKeyUsage:           usage,
		BasicConstraintsValid: true,
	}, nil
}

// authorityTemplate returns a template for a CA certificate.
func authorityTemplate(name pkix.Name, pathLen int) *x509.Certificate {
	return &x509.Certificate{
		Subject:               name,
		KeyUsage:              x509.KeyUsageCertSign | x509.KeyUsageCRLSign,
		BasicConstraintsValid: true,
		IsCA:                  true,
		MaxPathLen:            pathLen,
		MaxPathLenZero:        pathLen == 0,
	}
}

// newSerial returns a random, positive 128-bit serial number. RFC 5280 section 4.1.2.2 requires a positive
// number. The top bit is always set, so the number is never zero and always has the same length.
func newSerial() *big.Int {
	b := make([]byte, 16)
	rand.Read(b) // never fails since Go 1.24
	return new(big.Int).SetBit(new(big.Int).SetBytes(b), 127, 1)
}

func keyHash(pub crypto.PublicKey) (string, error) {
	der, err := x509.MarshalPKIXPublicKey(pub)
	if err != nil {
		return "", err
	}
	return hashOf(der), nil
}

func hashOf(der []byte) string {
	h := sha256.Sum256(der)
	return hex.EncodeToString(h[:])
}
