package identity

import (
	"bytes"
	"context"
	"crypto"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/identity/atrest"
)

const (
	organization = "ztmesh"
	rootPurpose  = "root-key"
)

// RootCA signs certificates with a cluster's root key. The [Root] type implements it with a key that the
// cluster stores. An upstream CA implements it with a key that stays outside the cluster.
type RootCA interface {
	// Certificate returns the root certificate.
	Certificate() *x509.Certificate
	// Certify issues a certificate to a principal. The public key comes from a DER-encoded PKCS #10 request.
	// Nodes and admins receive a client certificate, and servers receive an intermediate. The life parameter
	// is the certificate's lifetime, which is capped at the maximum for the role. A lifetime of 0 selects
	// that maximum.
	Certify(ctx context.Context, csr []byte, p Principal, life time.Duration) (*x509.Certificate, error)
}

// Root is a cluster's root CA with its decrypted key. A server stores only the encrypted key, and calls
// OpenRoot for each operation that needs the key.
type Root struct {
	trustDomain string
	issuer      issuer
	signing     Signing
}

// NewRoot creates the root CA for a trust domain. The root is a self-signed P-256 certificate that is valid
// for 10 years and allows one level of intermediates. Name constraints restrict the root to <trust domain>
// and control.<trust domain>. The constraints are omitted if the trust domain contains "_", because Envoy
// rejects name constraints with that character.
func NewRoot(td string, s Signing) (*Root, error) { return newRoot(td, s) }

// AutomaticSigner is the signer name that requests a root from NewAutomaticRoot. API clients cannot use it.
const AutomaticSigner = "automatic"

// automaticUnit is the organizational unit in the subject of a root that NewAutomaticRoot created.
const automaticUnit = "automatic rotation"

// NewAutomaticRoot is like NewRoot, but marks the root as the result of an automatic rotation. The mark is
// part of the certificate, so that it is preserved by servers of every version and is visible to clients.
func NewAutomaticRoot(td string, s Signing) (*Root, error) { return newRoot(td, s, automaticUnit) }

// IsAutomaticRoot reports whether NewAutomaticRoot created a root certificate.
func IsAutomaticRoot(cert *x509.Certificate) bool {
	return slices.Contains(cert.Subject.OrganizationalUnit, automaticUnit)
}

func newRoot(td string, s Signing, units ...string) (*Root, error) {
	if err := ValidTrustDomain(td); err != nil {
		return nil, err
	}
	key, err := NewKey()
	if err != nil {
		return nil, err
	}
	uri := "spiffe://" + td
	t := authorityTemplate(pkix.Name{Organization: []string{organization}, OrganizationalUnit: units, CommonName: td + " root"}, 1)
	t.URIs = []*url.URL{{Scheme: "spiffe", Host: td}} // X509-SVID 3.2: a signing certificate carries its trust domain's ID
	if !strings.Contains(td, "_") {                   // Envoy rejects every chain with a "_" in a name constraint
		t.PermittedURIDomains = []string{td, ControlDomain(td)}
	}
	t.PermittedDNSDomainsCritical = true // marks all name constraints as critical, not only the DNS constraints
	cert, err := s.sign("root", uri, t, key.Public(), RootLife, issuer{t, key})
	if err != nil {
		return nil, err
	}
	return &Root{td, issuer{cert, key}, s}, nil
}

// OpenRoot decrypts a root's key and returns the root. It returns these errors:
//   - atrest.ErrSealed if none of the key-encryption keys can decrypt the root's key
//   - ErrKeyElsewhere if an upstream CA holds the root's key
//   - another error if the root's key does not match the certificate
func OpenRoot(cert *x509.Certificate, sealed []byte, keys atrest.KEKs, s Signing) (*Root, error) {
	td, err := RootTrustDomain(cert)
	if err != nil {
		return nil, fmt.Errorf("open root: %w", err)
	}
	der, err := keys.Open(rootPurpose, td, sealed)
	if err != nil {
		return nil, fmt.Errorf("open root: %w", err)
	}
	if string(der.Reveal()) == keyElsewhere {
		return nil, ErrKeyElsewhere
	}
	key, err := parseKey(der.Reveal())
	if err != nil {
		return nil, fmt.Errorf("open root: %w", err)
	}
	return RootOf(cert, key, s)
}

// RootOf returns a Root for a root certificate and its private key.
func RootOf(cert *x509.Certificate, key PrivateKey, s Signing) (*Root, error) {
	td, err := RootTrustDomain(cert)
	if err != nil {
		return nil, fmt.Errorf("open root: %w", err)
	}
	if !key.get().PublicKey.Equal(cert.PublicKey) {
		return nil, errors.New("open root: the certificate does not match the private key")
	}
	return &Root{td, issuer{cert, key}, s}, nil
}

// Seal returns the root key, encrypted with kek.
func (r *Root) Seal(kek atrest.KEK) ([]byte, error) {
	der, err := r.issuer.key.der()
	if err != nil {
		return nil, err
	}
	return kek.Seal(rootPurpose, r.trustDomain, der)
}

// ResealRootKey re-encrypts a sealed root key with another key-encryption key. It verifies that the result
// can be decrypted before returning it, because there may be no other copy of the root key.
func ResealRootKey(td string, sealed []byte, keys atrest.KEKs, to atrest.KEK) ([]byte, error) {
	key, err := keys.Open(rootPurpose, td, sealed)
	if err != nil {
		return nil, fmt.Errorf("root key: %w", err)
	}
	if sealed, err = to.Seal(rootPurpose, td, key.Reveal()); err != nil {
		return nil, err
	}
	only, err := atrest.NewKEKs(to)
	if err != nil {
		return nil, err
	}
	if again, err := only.Open(rootPurpose, td, sealed); err != nil || !bytes.Equal(again.Reveal(), key.Reveal()) {
		return nil, errors.Join(errors.New("the re-encrypted root key cannot be decrypted"), err)
	}
	return sealed, nil
}

// Certificate returns the self-signed certificate, which is the trust anchor of the cluster.
func (r *Root) Certificate() *x509.Certificate { return r.issuer.cert }

// TrustDomain returns the trust domain of the cluster.
func (r *Root) TrustDomain() string { return r.trustDomain }

// Certify implements RootCA.
func (r *Root) Certify(_ context.Context, csr []byte, p Principal, life time.Duration) (*x509.Certificate, error) {
	pub, err := CheckCSRFor(csr, p.ID(r.trustDomain))
	if err != nil {
		return nil, err
	}
	if p.Role == Server {
		return r.SignIntermediate(pub, p.Name)
	}
	return r.issueClient(p, pub, life)
}

// SignIntermediate issues a server's intermediate certificate, which is valid for 7 days. The intermediate
// cannot sign other CAs, and it has no SPIFFE ID. Its common name is the server ID. Verifiers compare that
// name with the ID in a server certificate, so one server's intermediate cannot be used to impersonate
// another server.
func (r *Root) SignIntermediate(pub crypto.PublicKey, serverID string) (cert *x509.Certificate, err error) {
	uri := ServerID(r.trustDomain, serverID)
	if _, err := ParseControlID(uri, r.trustDomain); err != nil {
		return nil, fmt.Errorf("sign intermediate: %w", err)
	}
	t := authorityTemplate(pkix.Name{Organization: []string{organization}, CommonName: serverID}, 0)
	if t.SubjectKeyId, err = KeyID(pub); err != nil {
		return nil, fmt.Errorf("sign intermediate: %w", err)
	}
	return r.signing.sign("intermediate", uri, t, pub, IntermediateLife, r.issuer)
}

// IssueNode issues a client certificate for an enrolled instance, valid for 30 days. The chain contains only
// the leaf, because the root signs it directly.
//
// Deprecated: Use [Root.Certify].
func (r *Root) IssueNode(pub crypto.PublicKey, instance string) ([]*x509.Certificate, error) {
	c, err := r.issueClient(Principal{Node, instance}, pub, 0)
	if err != nil {
		return nil, err
	}
	return []*x509.Certificate{c}, nil
}

// IssueAdmin issues a client certificate for an admin, valid for 365 days. The admin's permissions are kept
// in the store, not in the certificate.
func (r *Root) IssueAdmin(pub crypto.PublicKey, name string) ([]*x509.Certificate, error) {
	c, err := r.issueClient(Principal{Admin, name}, pub, 0)
	if err != nil {
		return nil, err
	}
	return []*x509.Certificate{c}, nil
}

func (r *Root) issueClient(p Principal, pub crypto.PublicKey, life time.Duration) (*x509.Certificate, error) {
	uri, longest := p.ID(r.trustDomain), LifeOf(p.Role)
	if life <= 0 || life > longest {
		life = longest
	}
	if _, err := ParseControlID(uri, r.trustDomain); err != nil {
		return nil, fmt.Errorf("issue: %w", err)
	}
	t, err := leafTemplate(uri, x509.ExtKeyUsageClientAuth)
	if err != nil {
		return nil, fmt.Errorf("issue: %w", err)
	}
	return r.signing.sign(string(p.Role), uri, t, pub, life, r.issuer)
}

// RootTrustDomain returns the trust domain of a root certificate. It returns an error unless cert is a
// self-signed CA certificate for exactly one trust domain.
func RootTrustDomain(cert *x509.Certificate) (string, error) {
	if cert == nil || !cert.IsCA || !cert.BasicConstraintsValid || cert.KeyUsage&x509.KeyUsageCertSign == 0 {
		return "", errors.New("trust anchor: not a certificate authority")
	}
	if err := cert.CheckSignatureFrom(cert); err != nil {
		return "", fmt.Errorf("trust anchor: not self-signed: %w", err)
	}
	if len(cert.URIs) != 1 || cert.URIs[0].Scheme != "spiffe" || cert.URIs[0].String() != "spiffe://"+cert.URIs[0].Host {
		return "", errors.New("trust anchor: the certificate must name exactly one trust domain")
	}
	td := cert.URIs[0].Host
	return td, ValidTrustDomain(td)
}
