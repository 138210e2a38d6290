package datadir

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/upstream"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/identity/atrest"
	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
	"github.com/ztmesh/ztmesh/internal/manual"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// OpenRoot returns a signer for a root. The "by" parameter is this server's upstream CA, or nil if none is
// configured. If an upstream CA holds the root's key but none is configured, OpenRoot returns
// identity.ErrKeyElsewhere.
func OpenRoot(r *logv1.Root, keys atrest.KEKs, s identity.Signing, by upstream.CA) (identity.RootCA, error) {
	cert, err := x509.ParseCertificate(r.GetCertificate())
	if err != nil {
		return nil, fmt.Errorf("root: %w", err)
	}
	root, err := identity.OpenRoot(cert, r.GetSealedKey(), keys, s)
	switch {
	case err == nil:
		return root, nil
	case !errors.Is(err, identity.ErrKeyElsewhere):
		return nil, err
	case by == nil:
		return nil, fmt.Errorf("%w; specify that CA with --upstream-ca, as on the other servers", err)
	}
	return by.Open(cert, s), nil
}

// clusterRoots holds the cluster's roots. The first is the active signing root.
type clusterRoots struct {
	list         []*logv1.Root
	certificates []*x509.Certificate
}

func newClusterRoots(list []*logv1.Root) (*clusterRoots, error) {
	r := &clusterRoots{list: list}
	for _, root := range list {
		cert, err := x509.ParseCertificate(root.GetCertificate())
		if err != nil {
			return nil, fmt.Errorf("root: %w", err)
		}
		r.certificates = append(r.certificates, cert)
	}
	if len(list) == 0 {
		return nil, errors.New("the cluster has no root certificate")
	}
	return r, nil
}

// SaveRoots writes the cluster's root certificates and, if available, the first root's sealed key.
func (d Dir) SaveRoots(list []*logv1.Root) error {
	roots, err := newClusterRoots(list)
	if err != nil {
		return err
	}
	if sealed := list[0].GetSealedKey(); len(sealed) > 0 {
		if err := privatefile.Write(d.SealedRoot(), sealed); err != nil {
			return err
		}
	}
	return privatefile.Write(d.RootsFile(), identity.EncodePEM(roots.certificates))
}

// loadRoots reads the files written by SaveRoots.
func (d Dir) loadRoots() (*clusterRoots, error) {
	pem, err := os.ReadFile(d.RootsFile())
	if err != nil {
		return nil, err
	}
	certificates, err := identity.ParsePEM(pem)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", d.RootsFile(), err)
	}
	r := &clusterRoots{certificates: certificates}
	for _, c := range certificates {
		r.list = append(r.list, &logv1.Root{Certificate: c.Raw})
	}
	r.list[0].SealedKey, err = os.ReadFile(d.SealedRoot())
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	return r, nil
}

// Roots returns the root certificates that this server trusts. The first is the active signing root.
func (m *Member) Roots() []*x509.Certificate { return m.roots.Load().certificates }

// SetRoots replaces the roots that this server trusts, and saves a copy outside the Raft log for the next
// start.
func (m *Member) SetRoots(list []*logv1.Root) error {
	roots, err := newClusterRoots(list)
	if err != nil {
		return err
	}
	m.roots.Store(roots)
	return m.Dir.SaveRoots(list)
}

// ErrNoRootKey is returned when a server has joined the cluster but never received the sealed root key.
var ErrNoRootKey = errors.New("this server has not received the cluster's root key yet")

// OpenRoot returns a signer for the cluster's first root, using the copy that is stored outside the Raft log.
func (m *Member) OpenRoot() (identity.RootCA, error) {
	first := m.roots.Load().list[0]
	if len(first.GetSealedKey()) == 0 {
		return nil, ErrNoRootKey
	}
	return OpenRoot(first, m.Keyring.Keys(), m.Signing(), m.Upstream)
}

// ErrRootExpired is returned when a server cannot work because the cluster's signing root has expired.
var ErrRootExpired = errors.New("the cluster's root certificate expired")

// CheckRoot returns ErrRootExpired, with instructions, if the signing root has expired.
func (m *Member) CheckRoot() error {
	end := m.Roots()[0].NotAfter
	if m.Now().Before(end) {
		return nil
	}
	return fmt.Errorf("%w at %s, and this host's clock shows %s. If other servers are running with a newer root, add this server "+
		"to their cluster with \"ztd join --replace\". Otherwise, stop all servers, and replace the root on one of them ("+manual.URL("docs/operations/ca.md")+"): ztd recover --data-dir %s",
		ErrRootExpired, end.UTC().Format(time.RFC3339), m.Now().UTC().Format(time.RFC3339), string(m.Dir))
}

// DropExpiredRoots reissues this server's certificate without the old roots that have expired, if there are
// any. It keeps the intermediate, so it does not need a root's key.
func (m *Member) DropExpiredRoots() error {
	m.saving.Lock()
	defer m.saving.Unlock()
	now, roots := m.Now(), m.Authority.Roots()
	valid := slices.DeleteFunc(slices.Clone(roots[1:]), func(r *x509.Certificate) bool { return !now.Before(r.NotAfter) })
	if len(valid) == len(roots[1:]) {
		return nil
	}
	if err := m.Authority.Replace(roots[0], m.Authority.Intermediate(), valid...); err != nil {
		return err
	}
	return m.renewCertificate()
}

// signedBy returns the root that signed a server's intermediate, or nil.
func signedBy(roots []*x509.Certificate, intermediate *x509.Certificate) *x509.Certificate {
	for _, r := range roots {
		if intermediate.CheckSignatureFrom(r) == nil {
			return r
		}
	}
	return nil
}

// NewIntermediate generates a key for a server and requests a certificate for the key from the active root
// and from each of the old roots in the "others" parameter. It fails if the active root does not issue a
// certificate. An old root that does not issue a certificate is skipped.
func NewIntermediate(ctx context.Context, root identity.RootCA, server string, others ...identity.RootCA) (*identity.KeyPair, error) {
	key, err := identity.NewKey()
	if err != nil {
		return nil, err
	}
	csr, err := identity.NewCSR(key)
	if err != nil {
		return nil, err
	}
	p := identity.Principal{Role: identity.Server, Name: server}
	cert, err := root.Certify(ctx, csr, p, 0)
	if err != nil {
		return nil, err
	}
	chain := []*x509.Certificate{cert}
	for _, old := range others {
		if cert, err := old.Certify(ctx, csr, p, 0); err == nil {
			chain = append(chain, cert)
		}
	}
	return identity.NewKeyPair(key, chain)
}
