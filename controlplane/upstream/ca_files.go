package upstream

import (
	"context"
	"crypto/x509"
	"fmt"
	"os"
	"time"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
)

// The files type is a CA whose certificate and key are stored on disk.
type files struct{ cert, key string }

func (files) Kind() string { return "file" }

func (f files) Root(context.Context) (*x509.Certificate, error) {
	pem, err := os.ReadFile(f.cert)
	if err != nil {
		return nil, err
	}
	chain, err := identity.ParsePEM(pem)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", f.cert, err)
	}
	if len(chain) != 1 {
		return nil, fmt.Errorf("%s contains %d certificates but must contain only the root", f.cert, len(chain))
	}
	return chain[0], nil
}

func (f files) Open(root *x509.Certificate, s identity.Signing) identity.RootCA {
	return fileRoot{f, root, s}
}

func (f files) Check(ctx context.Context) error {
	root, err := f.Root(ctx)
	if err != nil {
		return err
	}
	_, err = fileRoot{f, root, identity.Signing{}}.open()
	return err
}

// fileRoot signs with a key from a file. It reads the file for each signature to avoid keeping the key in
// memory.
// Once the key file holds a new root's key, the old root cannot sign, so the rotation must follow at once.
type fileRoot struct {
	files
	root    *x509.Certificate
	signing identity.Signing
}

func (r fileRoot) Certificate() *x509.Certificate { return r.root }

func (r fileRoot) Certify(ctx context.Context, csr []byte, p identity.Principal, life time.Duration) (*x509.Certificate, error) {
	root, err := r.open()
	if err != nil {
		return nil, fmt.Errorf("upstream CA: %w", err)
	}
	return root.Certify(ctx, csr, p, life)
}

func (r fileRoot) open() (*identity.Root, error) {
	pem, err := privatefile.Read(r.key)
	if err != nil {
		return nil, err
	}
	key, err := identity.ParseKey(pem)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", r.key, err)
	}
	root, err := identity.RootOf(r.root, key, r.signing)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", r.key, err)
	}
	return root, nil
}
