package client

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/identity"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TLSConfig returns a TLS configuration that presents a context's credential and accepts only the servers of
// that context's cluster. Use it to validate a context or to call the REST API. The now parameter supplies
// the current time. If the credential has expired, TLSConfig returns an [ExpiredError].
func TLSConfig(x identity.Context, now func() time.Time) (*tls.Config, error) {
	roots, err := identity.ParsePEM([]byte(x.Roots))
	if err != nil {
		return nil, fmt.Errorf("roots: %w", err)
	}
	pair, err := keyPair(x)
	if err != nil {
		return nil, fmt.Errorf("certificate: %w", err)
	}
	if !now().Before(pair.NotAfter()) {
		return nil, &ExpiredError{NotAfter: pair.NotAfter(), Login: IsLogin(x), Root: expiresWithRoot(x, pair.Leaf())}
	}
	return identity.ClientConfig(identity.Trust{
		TrustDomain: x.TrustDomain,
		Roots:       func() []*x509.Certificate { return roots },
		Certificate: func() (*tls.Certificate, error) { return pair.TLS(), nil },
		Now:         now,
	})
}

func keyPair(x identity.Context) (*identity.KeyPair, error) {
	return identity.ParseKeyPair([]byte(string(x.Key) + x.Certificate))
}

// expiresWithRoot reports whether a context's certificate was shortened to the expiration time of its root.
func expiresWithRoot(x identity.Context, leaf *x509.Certificate) bool {
	roots, _ := identity.ParsePEM([]byte(x.Roots)) // TLSConfig reports invalid roots
	return slices.ContainsFunc(roots, func(r *x509.Certificate) bool { return r.NotAfter.Equal(leaf.NotAfter) })
}

// ExpiredError reports that the certificate of a context has expired.
type ExpiredError struct {
	NotAfter time.Time // when the certificate expired
	Login    bool      // the certificate came from a login, so logging in again replaces it
	Root     bool      // the certificate expired because its root expired
}

func (e *ExpiredError) Error() string {
	if e.Login {
		return fmt.Sprintf("the login expired at %s", e.NotAfter.Local().Format("2006-01-02 15:04 MST"))
	}
	if e.Root {
		return fmt.Sprintf("the certificate expired on %s, together with the cluster's root certificate", e.NotAfter.Format(time.DateOnly))
	}
	return fmt.Sprintf("the certificate expired on %s", e.NotAfter.Format(time.DateOnly))
}

// Renew renews the credential if renewal is due. It requests a new certificate and the current roots, and
// returns the updated context. If renewal is not due, Renew returns a nil context and a nil error.
//
// Renewal is due when half of the certificate's lifetime has passed, when the cluster's roots have changed,
// or when a server has requested it. Renew relies on the headers of earlier responses, so call it after at
// least one unary call. Credentials from a login are never renewed.
//
// If the Client came from [Open], Renew also saves the updated context in the contexts file. If renewal
// succeeds but saving fails, Renew returns both the context and the error. The Client continues to use the
// old certificate, so a long-running program should create a new Client from the updated context.
func (c *Client) Renew(ctx context.Context) (*identity.Context, error) {
	x := c.context
	pair, err := keyPair(x)
	if err != nil {
		return nil, err
	}
	if h := c.conn.lastHeaders(); IsLogin(x) || !h.mustRenew && !renewalIsDue(x, pair, h.roots, c.conn.opts.Now()) {
		return nil, nil
	}
	csr, err := identity.NewCSR(pair.Key)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, renewTimeout)
	defer cancel()
	resp, err := c.RenewAdmin(ctx, &ztv1.RenewAdminRequest{Csr: csr}, NoRetry())
	if err != nil {
		return nil, err
	}
	chain, err := identity.ParseDER(resp.Chain)
	if err != nil {
		return nil, err
	}
	if _, err := identity.NewKeyPair(pair.Key, chain); err != nil {
		return nil, err
	}
	x.Roots, x.Certificate = string(identity.EncodeDER(resp.Roots)), string(identity.EncodePEM(chain))
	return &x, c.saveRenewed(x)
}

// renewTimeout limits the duration of a credential renewal. The timeout can be short, because a renewal that
// times out can be repeated later.
const renewTimeout = 5 * time.Second

// saveRenewed writes the renewed certificate and roots to the contexts file. The file is left unchanged if
// another process has replaced or removed the context since Open read the file.
func (c *Client) saveRenewed(x identity.Context) error {
	if c.contextsFile == "" {
		return nil
	}
	all, err := identity.LoadContexts(c.contextsFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	saved, ok := all.Find(x.Name)
	if !ok || saved.Certificate != c.context.Certificate {
		return nil
	}
	saved.Roots, saved.Certificate = x.Roots, x.Certificate
	all.Put(saved)
	return identity.SaveContexts(c.contextsFile, all)
}

// renewalIsDue reports whether a context needs a new certificate or new roots. The roots parameter lists the
// root IDs from a server's response, starting with the signing root.
func renewalIsDue(x identity.Context, pair *identity.KeyPair, roots []string, now time.Time) bool {
	known, err := identity.ParsePEM([]byte(x.Roots))
	if err != nil || len(roots) == 0 {
		return false // older servers do not send root IDs
	}
	var ids []string
	for _, r := range known {
		ids = append(ids, identity.PinOf(r).String())
	}
	leaf := pair.Leaf()
	signedBy := func(id string) bool {
		i := slices.Index(ids, id)
		return i >= 0 && leaf.CheckSignatureFrom(known[i]) == nil
	}
	return !slices.Equal(ids, roots) || !signedBy(roots[0]) || !now.Before(identity.RenewAt(leaf.NotBefore, leaf.NotAfter, 0))
}

// reloading returns a TLS configuration that reads the certificate and roots of context x from the contexts
// file for each new connection. A long-running Client therefore picks up a renewed credential when a server
// closes its connection. If the file has no valid credential for the same key, the initial configuration is
// used instead.
func reloading(initial *tls.Config, contextsFile string, x identity.Context, now func() time.Time) *tls.Config {
	newest := func() *tls.Config {
		saved, err := LoadContext(contextsFile, x.Name)
		if err != nil || saved.TrustDomain != x.TrustDomain || string(saved.Key) != string(x.Key) {
			return initial
		}
		config, err := TLSConfig(saved, now)
		if err != nil {
			return initial
		}
		return config
	}
	config := initial.Clone()
	config.VerifyConnection = func(cs tls.ConnectionState) error { return newest().VerifyConnection(cs) }
	config.GetClientCertificate = func(info *tls.CertificateRequestInfo) (*tls.Certificate, error) {
		return newest().GetClientCertificate(info)
	}
	return config
}
