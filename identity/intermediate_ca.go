package identity

import (
	"bytes"
	"crypto"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/instanceblock"
)

// Authority is one server's certificate authority. It uses the server's intermediate CA to issue workload
// certificates and the server's own certificate. The intermediate's private key never leaves the server.
type Authority struct {
	trustDomain, server string
	signing             Signing

	mu           sync.Mutex // guards the fields below; never held while signing
	intermediate *KeyPair
	// roots[i] is the root that issued certificate i in the intermediate's chain. The first root is the
	// active signing root. The other roots are older, and are kept for clients that do not trust the new root
	// yet.
	roots []*x509.Certificate
}

// NewAuthority returns the certificate authority for a server. The intermediate must have been issued to that
// server by the given root. During a root rotation, several roots certify the intermediate's key. Pass the
// additional roots as the variadic arguments, as described for [Authority.Replace].
func NewAuthority(root *x509.Certificate, intermediate *KeyPair, server string, s Signing, others ...*x509.Certificate) (*Authority, error) {
	td, err := RootTrustDomain(root)
	if err != nil {
		return nil, fmt.Errorf("authority: %w", err)
	}
	a := &Authority{trustDomain: td, server: server, signing: s}
	return a, a.Replace(root, intermediate, others...)
}

// Replace installs a new intermediate CA. Certificates issued by the previous intermediate stay valid.
//
// During a root rotation, each root certifies the intermediate's key, so the intermediate's chain has one
// certificate per root. The root parameter is the issuer of the first certificate in that chain. The variadic
// parameter lists the issuers of the remaining certificates. Replace drops any remaining certificate whose
// issuer is not listed.
func (a *Authority) Replace(root *x509.Certificate, intermediate *KeyPair, others ...*x509.Certificate) error {
	td, err := RootTrustDomain(root)
	switch {
	case err != nil:
		return fmt.Errorf("authority: %w", err)
	case td != a.trustDomain:
		return fmt.Errorf("authority: the root belongs to a different trust domain, %q", td)
	}
	c := intermediate.Leaf()
	if err := c.CheckSignatureFrom(root); err != nil {
		return fmt.Errorf("authority: the intermediate is not signed by the root: %w", err)
	}
	if !c.IsCA || c.Subject.CommonName != a.server {
		return errors.New("authority: the intermediate was not issued to this server")
	}
	chain, roots := []*x509.Certificate{c}, []*x509.Certificate{root}
	for _, also := range intermediate.Chain[1:] {
		i := slices.IndexFunc(others, func(r *x509.Certificate) bool { return !r.Equal(root) && also.CheckSignatureFrom(r) == nil })
		if i >= 0 && bytes.Equal(also.RawSubjectPublicKeyInfo, c.RawSubjectPublicKeyInfo) && also.Subject.CommonName == a.server {
			chain, roots = append(chain, also), append(roots, others[i])
		}
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.roots, a.intermediate = roots, &KeyPair{Chain: chain, Key: intermediate.Key}
	return nil
}

// Intermediate returns the current intermediate.
func (a *Authority) Intermediate() *KeyPair {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.intermediate
}

// Roots returns the roots that signed the current intermediate. Workload certificates chain to the first
// root.
func (a *Authority) Roots() []*x509.Certificate {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.roots
}

// TrustDomain returns the trust domain that the authority issues certificates for.
func (a *Authority) TrustDomain() string { return a.trustDomain }

// IssueWorkload is like IssueInstance, but leaves the certificate's subject empty.
//
// Deprecated: Use [Authority.IssueInstance], because no Block on an instance can deny these certificates.
func (a *Authority) IssueWorkload(pub crypto.PublicKey, uri string, ttl time.Duration) ([]*x509.Certificate, error) {
	return a.IssueInstance(pub, uri, "", ttl)
}

// IssueInstance issues a workload certificate (an X.509-SVID) for the given public key and SPIFFE ID. The ttl
// parameter is the certificate's lifetime, and must not exceed 24 hours. The certificate never outlives the
// intermediate. The returned chain contains the leaf and the intermediate.
//
// The certificate's subject names the instance with the given ID, so that a Block can deny that instance alone. If the ID is
// empty, so is the subject.
func (a *Authority) IssueInstance(pub crypto.PublicKey, uri, instance string, ttl time.Duration) ([]*x509.Certificate, error) {
	namespace, name, err := ParseWorkloadID(uri, a.trustDomain)
	if err != nil {
		return nil, fmt.Errorf("issue: %w", err)
	}
	var subject pkix.Name
	if instance != "" {
		subject.SerialNumber = instanceblock.Mark(namespace+"/"+name, instance)
	}
	if ttl <= 0 || ttl > MaxWorkloadLife {
		return nil, fmt.Errorf("issue %s: the lifetime must be positive and at most 24h, not %v", uri, ttl)
	}
	leaf, intermediate, _, err := a.issue("workload", uri, subject, pub, ttl)
	if err != nil {
		return nil, err
	}
	return []*x509.Certificate{leaf, intermediate[0]}, nil
}

// IssueServer issues a certificate for this server's public key. The certificate expires at the same time as
// the intermediate.
//
// The returned chain contains the leaf, the intermediate's certificates and their roots. The roots are
// included for clients that know only the hash of the root's key (a Pin).
//
// During a root rotation, the intermediate has one certificate per root, and Envoy tries only the first one.
// The certificate from the oldest root therefore comes first, because every client still trusts that root.
func (a *Authority) IssueServer(pub crypto.PublicKey) ([]*x509.Certificate, error) {
	leaf, intermediate, roots, err := a.issue(string(Server), ServerID(a.trustDomain, a.server), pkix.Name{}, pub, ServerLife)
	if err != nil {
		return nil, err
	}
	return serverChain(leaf, intermediate, roots), nil
}

// serverChain returns a server's chain in the order that IssueServer describes.
func serverChain(leaf *x509.Certificate, intermediate, roots []*x509.Certificate) []*x509.Certificate {
	chain := []*x509.Certificate{leaf}
	for _, certificates := range [][]*x509.Certificate{intermediate, roots} {
		for _, c := range slices.Backward(certificates) {
			chain = append(chain, c)
		}
	}
	return chain
}

func (a *Authority) issue(kind, uri string, subject pkix.Name, pub crypto.PublicKey, life time.Duration) (leaf *x509.Certificate, intermediate, roots []*x509.Certificate, err error) {
	template, err := leafTemplate(uri, x509.ExtKeyUsageClientAuth, x509.ExtKeyUsageServerAuth)
	if err != nil {
		return nil, nil, nil, fmt.Errorf("issue: %w", err)
	}
	template.Subject = subject
	a.mu.Lock()
	pair, roots := a.intermediate, a.roots
	a.mu.Unlock()
	leaf, err = a.signing.sign(kind, uri, template, pub, life, issuer{pair.Leaf(), pair.Key})
	return leaf, pair.Chain, roots, err
}

// MakeSVID generates a key and issues a certificate for a workload that has no agent. The control plane sends
// the key and the certificate to the workload's proxy as an SDS secret on the ADS stream.
func (a *Authority) MakeSVID(uri string, ttl time.Duration) (*KeyPair, error) {
	return a.MakeInstanceSVID(uri, "", ttl)
}

// MakeInstanceSVID is like MakeSVID, but names an instance as IssueInstance does.
func (a *Authority) MakeInstanceSVID(uri, instance string, ttl time.Duration) (*KeyPair, error) {
	return makePair(func(pub crypto.PublicKey) ([]*x509.Certificate, error) {
		return a.IssueInstance(pub, uri, instance, ttl)
	})
}

// MakeServer generates a key and issues this server's certificate for it.
func (a *Authority) MakeServer() (*KeyPair, error) { return makePair(a.IssueServer) }

// MakeNamedServer generates a key and issues a certificate that contains this server's SPIFFE ID and the given DNS
// names and IP addresses. The certificate is for clients that verify a host name, and cannot authenticate a client. If
// it has host names, [ClientConfig] rejects it. The caller must omit the hosts that a CA's name constraints forbid.
func (a *Authority) MakeNamedServer(hosts []string, life time.Duration) (*KeyPair, error) {
	uri := ServerID(a.trustDomain, a.server)
	template, err := leafTemplate(uri, x509.ExtKeyUsageServerAuth)
	if err != nil {
		return nil, fmt.Errorf("issue: %w", err)
	}
	addHosts(template, hosts...)
	a.mu.Lock()
	by, roots := a.intermediate, a.roots
	a.mu.Unlock()
	subject := strings.Join(append([]string{uri}, hosts...), " ") // older versions reject a journal line with a new field
	return makePair(func(pub crypto.PublicKey) ([]*x509.Certificate, error) {
		leaf, err := a.signing.sign("admin-port", subject, template, pub, life, issuer{by.Leaf(), by.Key})
		return serverChain(leaf, by.Chain, roots), err
	})
}

// addHosts adds DNS names and IP addresses to a certificate template.
func addHosts(template *x509.Certificate, hosts ...string) {
	for _, host := range hosts {
		if ip := net.ParseIP(host); ip != nil {
			template.IPAddresses = append(template.IPAddresses, ip)
		} else {
			template.DNSNames = append(template.DNSNames, host)
		}
	}
}

// MakeWebhook generates a key and issues a certificate for the admission webhook. The certificate names a
// host or an IP address, because Kubernetes API servers do not understand SPIFFE IDs. Without a SPIFFE ID,
// the certificate is not accepted anywhere in the mesh. During a root rotation, the returned chain includes
// the intermediate's certificate from each root, so an API server can verify the chain with any of the roots.
func (a *Authority) MakeWebhook(host string, life time.Duration) (*KeyPair, error) {
	template := &x509.Certificate{KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}, BasicConstraintsValid: true}
	addHosts(template, host)
	by := a.Intermediate()
	return makePair(func(pub crypto.PublicKey) ([]*x509.Certificate, error) {
		leaf, err := a.signing.sign("webhook", host, template, pub, life, issuer{by.Leaf(), by.Key})
		return append([]*x509.Certificate{leaf}, by.Chain...), err
	})
}

func makePair(issue func(crypto.PublicKey) ([]*x509.Certificate, error)) (*KeyPair, error) {
	key, err := NewKey()
	if err != nil {
		return nil, err
	}
	chain, err := issue(key.Public())
	if err != nil {
		return nil, err
	}
	return NewKeyPair(key, chain)
}
