package identity

import (
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"
)

// maxChain is the maximum length of a peer's certificate chain. The limit allows for the leaf, the
// intermediate, the root, and a second root during a root rotation.
const maxChain = 4

// RoleError is returned when a peer's certificate is valid, but the peer's role is not accepted.
type RoleError struct {
	Peer Principal
	Want []Role
}

func (e *RoleError) Error() string {
	return fmt.Sprintf("TLS: the peer is %s, but the accepted roles are %v", e.Peer, e.Want)
}

// verifyServer verifies that chain belongs to a control plane server.
func verifyServer(chain []*x509.Certificate, trustDomain string, roots *x509.CertPool, now time.Time) error {
	paths, err := verifiedPaths(chain, roots, now, x509.ExtKeyUsageServerAuth)
	if err != nil {
		return peerError(err)
	}
	return verifyPrincipal(chain[0], paths, trustDomain, Server)
}

// verifyClient verifies that a client has one of the given roles. The paths parameter holds the chains that
// crypto/tls has already verified in this handshake, and may be nil.
func verifyClient(chain []*x509.Certificate, paths [][]*x509.Certificate, trustDomain string, roots *x509.CertPool, now time.Time, roles ...Role) error {
	const usage = x509.ExtKeyUsageClientAuth
	var err error
	if paths == nil {
		paths, err = verifiedPaths(chain, roots, now, usage)
	} else {
		err = errors.Join(checkLength(chain), checkLeaf(chain[0], usage))
	}
	if err != nil {
		return peerError(err)
	}
	return verifyPrincipal(chain[0], paths, trustDomain, roles...)
}

// peerError wraps an error about the peer's certificate. The message must match pinnedtext.BadCertificate,
// which decides whether a server records the failed handshake.
func peerError(err error) error {
	return fmt.Errorf("TLS: cannot verify the peer's certificate: %w", err)
}

// VerifySVID verifies a workload's certificate chain, leaf first, and returns its SPIFFE ID. Agents call it
// to check a certificate from a server before passing the certificate to a proxy.
func VerifySVID(chain []*x509.Certificate, trustDomain string, roots []*x509.Certificate, now time.Time) (uri string, err error) {
	pool, err := (&rootPool{trustDomain: trustDomain}).get(roots)
	if err != nil {
		return "", err
	}
	for _, usage := range []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth, x509.ExtKeyUsageServerAuth} {
		if _, err := verifiedPaths(chain, pool, now, usage); err != nil {
			return "", err
		}
	}
	if uri, err = URI(chain[0]); err != nil {
		return "", err
	}
	_, _, err = ParseWorkloadID(uri, trustDomain)
	return uri, err
}

// VerifyEndedNode verifies a node certificate that may have expired, and returns its instance ID and
// expiration time. To allow for an expired certificate, it checks that the chain was valid at the moment of
// expiration, and ignores the current time.
func VerifyEndedNode(chain []*x509.Certificate, trustDomain string, roots []*x509.Certificate) (instance string, end time.Time, err error) {
	if err := checkLength(chain); err != nil {
		return "", end, err
	}
	pool, err := (&rootPool{trustDomain: trustDomain}).get(roots)
	if err != nil {
		return "", end, err
	}
	end = chain[0].NotAfter
	if err := verifyClient(chain, nil, trustDomain, pool, end, Node); err != nil {
		return "", end, err
	}
	p, err := principalOf(chain[0], trustDomain)
	return p.Name, end, err
}

// verifyPrincipal verifies the identity of a control plane peer. It is the last step of every peer
// verification, and has these requirements:
//   - The certificate's only SAN is a SPIFFE ID in control.<trust domain>.
//   - The SPIFFE ID has one of the given roles.
//   - At least one verified certificate path passes through the expected issuer for that role.
//
// The certificate's subject is ignored.
func verifyPrincipal(leaf *x509.Certificate, paths [][]*x509.Certificate, trustDomain string, roles ...Role) error {
	p, err := principalOf(leaf, trustDomain)
	if err != nil {
		return peerError(err)
	}
	if !slices.Contains(roles, p.Role) {
		return &RoleError{p, roles}
	}
	if !slices.ContainsFunc(paths, func(path []*x509.Certificate) bool { return hasRightIssuer(path, p) }) {
		return peerError(fmt.Errorf("the certificate was not signed by the CA that issues %s certificates", p.Role))
	}
	return nil
}

func checkLength(chain []*x509.Certificate) error {
	if len(chain) == 0 || len(chain) > maxChain {
		return fmt.Errorf("the chain has %d certificates but must have 1 to %d", len(chain), maxChain)
	}
	return nil
}

// verifiedPaths returns every valid path from the first certificate in chain to a root in the pool. The first
// certificate must be a leaf with the given usage.
func verifiedPaths(chain []*x509.Certificate, roots *x509.CertPool, now time.Time, usage x509.ExtKeyUsage) ([][]*x509.Certificate, error) {
	if err := checkLength(chain); err != nil {
		return nil, err
	}
	intermediates := x509.NewCertPool()
	for _, c := range chain[1:] {
		intermediates.AddCert(c)
	}
	paths, err := chain[0].Verify(x509.VerifyOptions{
		Roots: roots, Intermediates: intermediates, CurrentTime: now, KeyUsages: []x509.ExtKeyUsage{usage},
	})
	if err != nil {
		return nil, err
	}
	return paths, checkLeaf(chain[0], usage)
}

// hasRightIssuer reports whether a verified path has the expected issuer for p's role. The root signs node
// and admin certificates directly, and a server certificate must be signed by that server's own intermediate.
// A stolen intermediate therefore cannot be used to impersonate an admin or another server.
func hasRightIssuer(path []*x509.Certificate, p Principal) bool {
	if p.Role == Server {
		return len(path) == 3 && path[1].Subject.CommonName == p.Name
	}
	return len(path) == 2
}

// checkLeaf checks that c is a leaf certificate that explicitly lists the given extended key usage. The check
// is stricter than RFC 5280. Under that RFC, a certificate that lists no usage, or lists "any", is valid for
// every usage.
func checkLeaf(c *x509.Certificate, usage x509.ExtKeyUsage) error {
	switch {
	case c.IsCA || c.KeyUsage&(x509.KeyUsageCertSign|x509.KeyUsageCRLSign) != 0:
		return errors.New("a leaf certificate must not be a CA certificate")
	case c.KeyUsage&x509.KeyUsageDigitalSignature == 0:
		return errors.New("the certificate lacks the digital signature key usage")
	case !slices.Contains(c.ExtKeyUsage, usage) || slices.Contains(c.ExtKeyUsage, x509.ExtKeyUsageAny):
		return errors.New("the certificate lacks the extended key usage for its side of the connection (client or server authentication)")
	}
	return nil
}

func principalOf(c *x509.Certificate, trustDomain string) (Principal, error) {
	uri, err := URI(c)
	if err != nil {
		return Principal{}, err
	}
	return ParseControlID(uri, trustDomain)
}

// rootPool caches the certificate pool for the most recent set of roots, because validating a root costs as
// much as verifying a peer. It is safe for concurrent use.
type rootPool struct {
	trustDomain string
	last        atomic.Pointer[pooledRoots]
}

// pooledRoots is an immutable set of roots and their certificate pool.
type pooledRoots struct {
	roots []*x509.Certificate
	pool  *x509.CertPool
}

// The get method returns a certificate pool for the given roots, and reuses the cached pool if the roots are
// unchanged. It returns an error unless each root is a CA certificate for the trust domain. That validation
// is needed because crypto/x509 trusts every certificate in a pool, even a leaf certificate (CVE-2024-2048).
func (p *rootPool) get(roots []*x509.Certificate) (*x509.CertPool, error) {
	if len(roots) == 0 {
		return nil, ErrNoTrust
	}
	if last := p.last.Load(); last != nil && slices.EqualFunc(last.roots, roots, (*x509.Certificate).Equal) {
		return last.pool, nil
	}
	pool := x509.NewCertPool()
	for _, r := range roots {
		td, err := RootTrustDomain(r)
		if err != nil {
			return nil, err
		}
		if td != p.trustDomain {
			return nil, fmt.Errorf("trust anchor: the certificate belongs to trust domain %q instead of %q", td, p.trustDomain)
		}
		pool.AddCert(r)
	}
	p.last.Store(&pooledRoots{slices.Clone(roots), pool})
	return pool, nil
}
