package nodeclient

import (
	"crypto/x509"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/identity"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Subject identifies the instance and workload that certificates are issued to.
type Subject struct {
	TrustDomain string
	Workload    string // namespace/name, such as "shop/web"
	Instance    string // instance ID
}

// WorkloadID returns the SPIFFE ID of the workload.
func (s Subject) WorkloadID() string {
	namespace, name, _ := strings.Cut(s.Workload, "/")
	return identity.WorkloadID(s.TrustDomain, namespace, name)
}

// Certificates holds an instance's certificates and keys, and its cluster's roots.
type Certificates struct {
	Node  *identity.KeyPair // identifies the instance to the control plane
	SVID  *identity.KeyPair // workload certificate; nil if Envoy fetches it from the control plane
	Roots []*x509.Certificate
}

// Renewed returns a copy of c that contains the newly issued certificates. It first verifies each certificate
// against the subject and the corresponding key. Pass a zero key for a certificate that was not requested.
func (c Certificates) Renewed(issued *ztv1.Issued, subject Subject, nodeKey, svidKey identity.PrivateKey, now time.Time) (Certificates, error) {
	if len(issued.GetRoots()) > 0 {
		roots, err := parseRoots(issued.GetRoots(), subject.TrustDomain)
		if err != nil {
			return c, err
		}
		c.Roots = roots
	}
	if !nodeKey.IsZero() {
		pair, err := newPair(nodeKey, issued.GetNodeChain())
		if err != nil {
			return c, fmt.Errorf("node certificate: %w", err)
		}
		if uri, err := identity.URI(pair.Leaf()); err != nil || uri != identity.NodeID(subject.TrustDomain, subject.Instance) {
			return c, errors.Join(fmt.Errorf("node certificate: unexpected identity %q", uri), err)
		}
		c.Node = pair
	}
	if !svidKey.IsZero() {
		pair, err := newPair(svidKey, issued.GetSvidChain())
		if err != nil {
			return c, fmt.Errorf("workload certificate: %w", err)
		}
		if uri, err := identity.VerifySVID(pair.Chain, subject.TrustDomain, c.Roots, now); err != nil || uri != subject.WorkloadID() {
			return c, errors.Join(fmt.Errorf("workload certificate: unexpected identity %q", uri), err)
		}
		c.SVID = pair
	}
	return c, nil
}

func parseRoots(der [][]byte, trustDomain string) ([]*x509.Certificate, error) {
	roots, err := identity.ParseDER(der)
	if err != nil {
		return nil, err
	}
	for _, r := range roots {
		if td, err := identity.RootTrustDomain(r); err != nil || td != trustDomain {
			return nil, errors.Join(fmt.Errorf("root certificate belongs to trust domain %q, not %q", td, trustDomain), err)
		}
	}
	return roots, nil
}

func newPair(key identity.PrivateKey, chain [][]byte) (*identity.KeyPair, error) {
	certs, err := identity.ParseDER(chain)
	if err != nil {
		return nil, err
	}
	return identity.NewKeyPair(key, certs)
}
