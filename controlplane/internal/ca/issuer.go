package ca

import (
	"context"
	"crypto"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/datadir"
	"github.com/ztmesh/ztmesh/controlplane/jwtkeys"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/wire/errinfo"
	"github.com/ztmesh/ztmesh/store/state"
)

// Clock reports whether this server's clock agrees with the rest of the cluster. cluster.Clock implements it.
type Clock interface {
	// Check returns an error while the clock is skewed.
	Check() error
}

// IssuerConfig configures an Issuer. All fields are required.
type IssuerConfig struct {
	Self   *datadir.Member
	State  func() *state.State
	Clock  Clock // no certificate is signed while the clock is skewed
	JWT    *jwtkeys.Keeper
	Logger *slog.Logger
}

// Issuer implements api.Issuer. It signs workload certificates with this server's intermediate. It signs all
// longer-lived certificates with the cluster's root key, which is decrypted only for the duration of each
// call.
type Issuer struct {
	self   *datadir.Member
	state  func() *state.State
	clock  Clock
	jwt    *jwtkeys.Keeper
	logger *slog.Logger
}

// NewIssuer returns the Issuer of a server.
func NewIssuer(cfg IssuerConfig) *Issuer {
	return &Issuer{self: cfg.Self, state: cfg.State, clock: cfg.Clock, jwt: cfg.JWT, logger: cfg.Logger}
}

// TrustDomain returns the cluster's trust domain.
func (i *Issuer) TrustDomain() string { return i.self.Authority.TrustDomain() }

// Roots returns the cluster's root certificates in DER form.
func (i *Issuer) Roots() [][]byte { return i.state().Roots() }

// Node issues the node certificate of an instance, signed by the root.
func (i *Issuer) Node(ctx context.Context, csr []byte, instance string) ([][]byte, time.Time, error) {
	return i.byRoot(ctx, csr, identity.Principal{Role: identity.Node, Name: instance}, 0)
}

// Admin issues an admin certificate, signed by the root.
func (i *Issuer) Admin(ctx context.Context, csr []byte, name string, life time.Duration) ([][]byte, time.Time, error) {
	return i.byRoot(ctx, csr, identity.Principal{Role: identity.Admin, Name: name}, life)
}

// Workload issues a workload certificate, signed by this server's intermediate.
func (i *Issuer) Workload(csr []byte, namespace, name string, ttl time.Duration) ([][]byte, time.Time, error) {
	return i.Instance(csr, namespace, name, "", ttl)
}

// Instance is like Workload, but the certificate names one instance.
func (i *Issuer) Instance(csr []byte, namespace, name, instance string, ttl time.Duration) ([][]byte, time.Time, error) {
	if err := i.clock.Check(); err != nil {
		return nil, time.Time{}, err
	}
	id := identity.WorkloadID(i.TrustDomain(), namespace, name)
	pub, err := identity.CheckCSRFor(csr, id)
	if err != nil {
		return nil, time.Time{}, apierr.ErrRequest
	}
	return encoded(i.self.Authority.IssueInstance(pub, id, instance, ttl))
}

// Intermediate issues the intermediate certificate of a server, signed by the root.
func (i *Issuer) Intermediate(ctx context.Context, csr []byte, server string) ([]byte, error) {
	chain, _, err := i.byRoot(ctx, csr, identity.Principal{Role: identity.Server, Name: server}, 0)
	if err != nil {
		return nil, err
	}
	return chain[0], nil
}

// byRoot issues a certificate for the key in csr, signed by the active root.
func (i *Issuer) byRoot(ctx context.Context, csr []byte, p identity.Principal, life time.Duration) ([][]byte, time.Time, error) {
	if err := i.clock.Check(); err != nil {
		return nil, time.Time{}, err
	}
	if _, err := identity.CheckCSRFor(csr, p.ID(i.TrustDomain())); err != nil {
		return nil, time.Time{}, apierr.ErrRequest
	}
	root, _, err := i.root()
	if err != nil {
		return nil, time.Time{}, err
	}
	c, err := root.Certify(ctx, csr, p, life)
	if _, here := root.(*identity.Root); err != nil && !here {
		i.logger.Warn("the upstream CA has not signed a certificate", "for", p.String(), "error", err)
		err = apierr.Errorf(codes.Unavailable, "the upstream CA could not sign the certificate; for details, run \"ztctl ca status\" or check the log of server %s", i.self.ID)
	}
	return encoded([]*x509.Certificate{c}, err)
}

// The root method returns a signer for the active root, which is the first root in the state. It also returns
// a signer for each old root whose key is available.
func (i *Issuer) root() (first identity.RootCA, old []identity.RootCA, err error) {
	for n, r := range signers(i.state(), i.self.Now()) {
		root, err := datadir.OpenRoot(r, i.self.Keyring.Keys(), i.self.Signing(), i.self.Upstream)
		switch {
		case n > 0 && err == nil:
			old = append(old, root)
		case n == 0 && err != nil:
			return nil, nil, err
		case n == 0:
			first = root
		}
	}
	if first == nil {
		return nil, nil, datadir.ErrNoRootKey
	}
	return first, old, nil
}

func encoded(chain []*x509.Certificate, err error) ([][]byte, time.Time, error) {
	if err != nil {
		return nil, time.Time{}, err
	}
	return identity.DER(chain), chain[0].NotAfter, nil
}

// KeyHash verifies a certificate signing request and returns the hash of its public key.
func (i *Issuer) KeyHash(csr []byte) ([]byte, error) {
	pub, err := identity.CheckCSR(csr)
	if err != nil {
		return nil, err
	}
	return KeyHash(pub)
}

// NonceAllows implements api.Issuer with identity.NonceAllows.
func (i *Issuer) NonceAllows(nonce string, keyHash []byte) bool {
	return identity.NonceAllows(nonce, keyHash)
}

// KeyHash returns the hash of a public key. The result equals api.KeyHash for a certificate with that key.
func KeyHash(pub crypto.PublicKey) ([]byte, error) {
	der, err := x509.MarshalPKIXPublicKey(pub)
	if err != nil {
		return nil, fmt.Errorf("public key: %w", err)
	}
	h := sha256.Sum256(der)
	return h[:], nil
}

// KeyFor implements api.Issuer. It provides the key-encryption key for a joining server only if the local
// server reads that key from a file. If the local server reads the key from an environment variable or a
// command, the operator must supply the key to the joining server.
func (i *Issuer) KeyFor(have []string) (id string, key []byte, err error) {
	kek, err := i.self.Keyring.ClusterKey(i.state())
	if err != nil {
		return "", nil, err
	}
	_, file := i.self.Keyring.Source.File()
	switch {
	case slices.Contains(have, kek.ID()):
		return kek.ID(), nil, nil
	case len(have) > 0:
		return "", nil, errinfo.WrongKEK.Errorf("%w: the cluster uses key-encryption key %s, but the joining server has %s",
			apierr.ErrOtherKey, kek.ID(), strings.Join(have, ", "))
	case !file:
		return "", nil, fmt.Errorf("%w: this cluster does not send its key-encryption key to joining servers; use --kek to specify the source of key %s", apierr.ErrOtherKey, kek.ID())
	}
	return kek.ID(), kek.Reveal(), nil
}

// NewToken returns a join token, its ID and the hash of its secret. If seed is set, the token is derived from the
// seed and the key-encryption key, so that a retried request gets the same token.
func (i *Issuer) NewToken(seed string) (token, id string, secretHash []byte, err error) {
	roots, err := identity.ParseDER(i.Roots())
	if err != nil || len(roots) == 0 {
		return "", "", nil, errors.Join(err, datadir.ErrNoRootKey)
	}
	pin := identity.PinOf(roots[0])
	t, err := identity.NewToken(pin)
	if seed != "" {
		kek, kerr := i.self.Keyring.ClusterKey(i.state())
		if kerr != nil {
			return "", "", nil, kerr
		}
		t, err = identity.DeriveToken(pin, kek.Reveal(), seed)
	}
	if err != nil {
		return "", "", nil, err
	}
	return t.Reveal(), t.ID, t.Hash(), nil
}

// ParseToken returns the ID of a join token and the hash of its secret.
func (i *Issuer) ParseToken(token string) (id string, secretHash []byte, err error) {
	t, err := identity.ParseToken(token)
	if err != nil {
		return "", nil, err
	}
	return t.ID, t.Hash(), nil
}

// JWT implements api.Issuer.
func (i *Issuer) JWT(ctx context.Context, namespace, name string, audiences []string, iss string, ttl time.Duration) (string, time.Time, error) {
	return i.jwt.Issue(ctx, identity.JWTClaims{
		Subject: identity.WorkloadID(i.TrustDomain(), namespace, name), Audiences: audiences, Issuer: iss, Life: ttl,
	})
}
