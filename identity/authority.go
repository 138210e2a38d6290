package identity

import (
	"bytes"
	"crypto"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"time"
)

// Authority issues certificates for workloads and for one server, with the intermediate of that
// server. The key of the intermediate never leaves the server.
type Authority struct {
	trustDomain, server string
	signing             Signing

	mu           sync.Mutex // guards the following; never held while signing
	intermediate *KeyPair
	// roots have signed the certificates of intermediate, in the same order. The first one is the root that
	// signs; the others are old ones that some clients still know alone.
	roots []*x509.Certificate
}

// NewAuthority returns the authority of a server. Its intermediate must be signed by root for that
// server. See Replace for others.
func NewAuthority(root *x509.Certificate, intermediate *KeyPair, server string, s Signing, others ...*x509.Certificate) (*Authority, error) {
	td, err := RootTrustDomain(root)
	if err != nil {
		return nil, fmt.Errorf("authority: %w", err)
	}
	a := &Authority{trustDomain: td, server: server, signing: s}
	return a, a.Replace(root, intermediate, others...)
}

// Replace replaces the intermediate. Certificates of the old one stay valid. While the cluster replaces its root,
// the key of the intermediate has a certificate by each root: the chain of intermediate has those by others after
// the one by root. Certificates by unknown roots are left out.
func (a *Authority) Replace(root *x509.Certificate, intermediate *KeyPair, others ...*x509.Certificate) error {
	td, err := RootTrustDomain(root)
	switch {
	case err != nil:
		return fmt.Errorf("authority: %w", err)
	case td != a.trustDomain:
		return fmt.Errorf("authority: the root is for trust domain %q", td)
	}
	c := intermediate.Leaf()
	if err := c.CheckSignatureFrom(root); err != nil {
		return fmt.Errorf("authority: the intermediate is not signed by the root: %w", err)
	}
	if !c.IsCA || c.Subject.CommonName != a.server {
		return errors.New("authority: the intermediate is not that of this server")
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

// Roots returns the roots that have signed the current intermediate. What it signs for workloads is by the first.
func (a *Authority) Roots() []*x509.Certificate {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.roots
}

// TrustDomain returns the trust domain of the certificates.
func (a *Authority) TrustDomain() string { return a.trustDomain }

// IssueWorkload issues a certificate (SVID) for a public key of the workload with the SPIFFE ID
// uri. It is valid for ttl, which is at most 24 h, and never longer than the intermediate. The
// chain is the leaf and the intermediate.
func (a *Authority) IssueWorkload(pub crypto.PublicKey, uri string, ttl time.Duration) ([]*x509.Certificate, error) {
	if _, _, err := ParseWorkloadID(uri, a.trustDomain); err != nil {
		return nil, fmt.Errorf("issue: %w", err)
	}
	if ttl <= 0 || ttl > MaxWorkloadLife {
		return nil, fmt.Errorf("issue %s: a validity of %v is not within 24h", uri, ttl)
	}
	leaf, intermediate, _, err := a.issue("workload", uri, pub, ttl)
	if err != nil {
		return nil, err
	}
	return []*x509.Certificate{leaf, intermediate[0]}, nil
}

// IssueServer issues a certificate for a public key of this server. It is valid as long as the
// intermediate. The chain is the leaf, the certificates of the intermediate and their roots, because clients
// that have only a pin need the root. The oldest root's come first: Envoy tries only the first certificate of the
// intermediate, and every client still knows that root.
func (a *Authority) IssueServer(pub crypto.PublicKey) ([]*x509.Certificate, error) {
	leaf, intermediate, roots, err := a.issue(string(Server), ServerID(a.trustDomain, a.server), pub, ServerLife)
	if err != nil {
		return nil, err
	}
	chain := []*x509.Certificate{leaf}
	for _, certificates := range [][]*x509.Certificate{intermediate, roots} {
		for _, c := range slices.Backward(certificates) {
			chain = append(chain, c)
		}
	}
	return chain, nil
}

func (a *Authority) issue(kind, uri string, pub crypto.PublicKey, life time.Duration) (leaf *x509.Certificate, intermediate, roots []*x509.Certificate, err error) {
	template, err := leafTemplate(uri, x509.ExtKeyUsageClientAuth, x509.ExtKeyUsageServerAuth)
	if err != nil {
		return nil, nil, nil, fmt.Errorf("issue: %w", err)
	}
	a.mu.Lock()
	pair, roots := a.intermediate, a.roots
	a.mu.Unlock()
	leaf, err = a.signing.sign(kind, uri, template, pub, life, issuer{pair.Leaf(), pair.Key})
	return leaf, pair.Chain, roots, err
}

// MakeSVID creates a key and issues a certificate for it, for a workload without an agent. Its
// Envoy gets both from the control plane, by SDS over its ADS stream.
func (a *Authority) MakeSVID(uri string, ttl time.Duration) (*KeyPair, error) {
	return makePair(func(pub crypto.PublicKey) ([]*x509.Certificate, error) { return a.IssueWorkload(pub, uri, ttl) })
}

// MakeServer creates a key and issues a certificate for it, for this server.
func (a *Authority) MakeServer() (*KeyPair, error) { return makePair(a.IssueServer) }

// MakeWebhook creates a key and issues a certificate for a host name or address, for Kubernetes' API servers, which
// know no SPIFFE IDs. It has none, so nobody in the mesh accepts it. Every root of the intermediate verifies its chain.
func (a *Authority) MakeWebhook(host string, life time.Duration) (*KeyPair, error) {
	template := &x509.Certificate{KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}, BasicConstraintsValid: true}
	if ip := net.ParseIP(host); ip != nil {
		template.IPAddresses = []net.IP{ip}
	} else {
		template.DNSNames = []string{host}
	}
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
