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

// Validity of certificates. The root signs nodes and administrators, because their certificates live longer
// than an intermediate. That of a node lasts longer than a host that is off for two weeks, which then needs no
// new token. Intermediates stay short-lived, because a stolen one can sign workloads until it expires.
const (
	RootLife         = 10 * 365 * 24 * time.Hour
	IntermediateLife = 7 * 24 * time.Hour
	ServerLife       = IntermediateLife // ends with the intermediate that signed it
	NodeLife         = 30 * 24 * time.Hour
	AdminLife        = 365 * 24 * time.Hour
	MaxWorkloadLife  = 24 * time.Hour // Mesh.svidTTL may not be longer

	// Backdate is how long before its issue a certificate becomes valid, because clocks differ.
	Backdate = time.Minute
)

// Signing is what every signature needs. Both fields are required.
type Signing struct {
	Now func() time.Time
	// Log writes the intent to sign to disk, as (*Journal).Append does. It is called before each
	// signature. If it fails, nothing is signed.
	Log func(Issuance) error
}

// Issuance is the intent to sign one certificate or JWT-SVID.
type Issuance struct {
	Time      time.Time `json:"time"`
	Kind      string    `json:"kind"`                // root, intermediate, workload, server, node, admin, webhook or jwt
	Subject   string    `json:"subject"`             // the URI SAN; for an intermediate the ID of its server
	Audiences []string  `json:"audiences,omitempty"` // of a JWT-SVID
	Serial    string    `json:"serial"`              // hex; of a JWT-SVID its `jti`; empty: an upstream CA chooses it
	NotBefore time.Time `json:"notBefore"`
	NotAfter  time.Time `json:"notAfter"`
	Key       string    `json:"key"`    // SHA-256 of the SubjectPublicKeyInfo that is certified, hex; empty for a JWT-SVID
	Issuer    string    `json:"issuer"` // the same for the key that signs
}

// issuer is a certificate authority: a certificate and its key.
type issuer struct {
	cert *x509.Certificate
	key  PrivateKey
}

// sign adds serial and validity to the template t, logs the intent and signs. The certificate never
// outlives its issuer.
func (s Signing) sign(kind, subject string, t *x509.Certificate, pub crypto.PublicKey, life time.Duration, by issuer) (*x509.Certificate, error) {
	if s.Now == nil || s.Log == nil {
		return nil, errors.New("sign: no clock or no intent log")
	}
	if err := checkPublicKey(pub); err != nil {
		return nil, fmt.Errorf("sign %s: %w", subject, err)
	}
	now := s.Now()
	t.SerialNumber = newSerial()
	t.NotBefore, t.NotAfter = now.Add(-Backdate).UTC(), now.Add(life).UTC()
	if by.cert != t { // not the root itself
		if now.Before(by.cert.NotBefore) || !now.Before(by.cert.NotAfter) {
			return nil, fmt.Errorf("sign %s: the issuer is valid from %v until %v", subject, by.cert.NotBefore, by.cert.NotAfter)
		}
		if t.NotBefore.Before(by.cert.NotBefore) {
			t.NotBefore = by.cert.NotBefore
		}
		if t.NotAfter.After(by.cert.NotAfter) {
			t.NotAfter = by.cert.NotAfter
		}
	}
	// X.509 has whole seconds. They are rounded here, so that the journal has the same times.
	t.NotBefore, t.NotAfter = t.NotBefore.Truncate(time.Second), t.NotAfter.Truncate(time.Second)
	certified, err := keyHash(pub)
	if err != nil {
		return nil, fmt.Errorf("sign %s: %w", subject, err)
	}
	signer := certified // the root's own certificate
	if by.cert != t {
		signer = hashOf(by.cert.RawSubjectPublicKeyInfo)
	}
	err = s.Log(Issuance{
		Time: now.UTC(), Kind: kind, Subject: subject, Serial: t.SerialNumber.Text(16),
		NotBefore: t.NotBefore, NotAfter: t.NotAfter, Key: certified, Issuer: signer,
	})
	if err != nil {
		return nil, fmt.Errorf("sign %s: log the intent: %w", subject, err)
	}
	der, err := x509.CreateCertificate(rand.Reader, t, by.cert, pub, by.key)
	if err != nil {
		return nil, fmt.Errorf("sign %s: %w", subject, err)
	}
	failpoint.Hit("identity.sign.signed")
	return x509.ParseCertificate(der)
}

// leafTemplate returns a template for a certificate that cannot sign others, with one URI SAN.
// The subject is empty, so that no verifier reads a name from it. RFC 5280 4.2.1.6 then
// requires a critical SAN, which crypto/x509 adds.
func leafTemplate(uri string, usage ...x509.ExtKeyUsage) (*x509.Certificate, error) {
	u, err := url.Parse(uri)
	if err != nil || u.String() != uri {
		return nil, fmt.Errorf("SPIFFE ID %q: not a URI", uri)
	}
	return &x509.Certificate{
		URIs:                  []*url.URL{u},
		KeyUsage:              x509.KeyUsageDigitalSignature,
		ExtKeyUsage:           usage,
		BasicConstraintsValid: true,
	}, nil
}

// authorityTemplate returns a template for a certificate that signs others.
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

// newSerial returns a random serial number of 128 bits. The first bit is set, so that the number is
// positive (RFC 5280 4.1.2.2) and always has the same length.
func newSerial() *big.Int {
	b := make([]byte, 16)
	rand.Read(b) // never fails (Go 1.24)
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
