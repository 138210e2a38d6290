// Package upstream obtains certificates from an external CA that holds the cluster's root key. The CA is
// either a key in a file or the PKI secrets engine of HashiCorp Vault.
//
// An upstream CA signs only the certificates that a root signs: server intermediates, node certificates and
// admin certificates. Servers issue workload certificates themselves, so workload certificates do not depend
// on the upstream CA.
//
// The package implements its own Vault client, because the few HTTP calls that it needs do not justify a
// dependency on Vault's SDK.
package upstream

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/certcheck"
)

// CA is an upstream CA.
type CA interface {
	// Kind returns the CA's type as written in the configuration: "file" or "vault".
	Kind() string
	// Root returns the certificate to use as the cluster's next root.
	Root(context.Context) (*x509.Certificate, error)
	// Open returns a signer that uses the key of the given root certificate.
	Open(root *x509.Certificate, s identity.Signing) identity.RootCA
	// Check returns an error if the CA cannot sign now or will soon be unable to sign.
	Check(context.Context) error
}

// Parse parses a CA specification and returns the CA, or nil if the specification is empty. The formats are:
//
//	file:CERT,KEY   a PEM certificate and key; the key file must have mode 0600
//	vault:URL       a Vault PKI mount, such as https://vault.example:8200/v1/pki
func Parse(text string) (CA, error) {
	kind, location, _ := strings.Cut(text, ":")
	switch kind {
	case "":
		return nil, nil
	case "file":
		cert, key, ok := strings.Cut(location, ",")
		if ok && cert != "" && key != "" {
			return files{cert, key}, nil
		}
	case "vault":
		return parseVault(location)
	}
	return nil, errors.New("must be file:CERT,KEY or vault:URL")
}

// CheckRoot checks that a certificate can be the trust domain's root. It returns an error if a server or
// agent of any version would reject the certificate.
func CheckRoot(c *x509.Certificate, trustDomain string) error {
	td, err := identity.RootTrustDomain(c)
	if err == nil && td != trustDomain {
		err = fmt.Errorf("trust anchor: the certificate belongs to a different trust domain, %s", td)
	}
	if err == nil {
		if err = certcheck.CA(c.Raw); err != nil {
			err = fmt.Errorf("trust anchor: the certificate %w", err)
		}
	}
	if err == nil && c.MaxPathLenZero {
		err = errors.New("trust anchor: its path length is 0, so it cannot sign the servers' intermediate certificates")
	}
	for _, domain := range []string{trustDomain, identity.ControlDomain(trustDomain)} {
		if err == nil && len(c.PermittedURIDomains) > 0 && !slices.Contains(c.PermittedURIDomains, domain) {
			err = fmt.Errorf("trust anchor: its name constraints exclude %s", domain)
		}
	}
	if err == nil {
		return nil
	}
	return fmt.Errorf(`%w
The upstream CA needs a self-signed certificate whose only URI is spiffe://%s. To create one, run one of these commands:
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 3650 -subj "/CN=%[2]s root" \
    -addext subjectAltName=URI:spiffe://%[2]s -addext keyUsage=critical,keyCertSign,cRLSign -keyout ca.key -out ca.pem
  vault write pki/root/generate/internal common_name="%[2]s root" exclude_cn_from_sans=true uri_sans=spiffe://%[2]s key_type=ec ttl=87600h`, err, trustDomain)
}

// checkUnexpired returns an error if an upstream CA's root has expired.
func checkUnexpired(root *x509.Certificate, now time.Time) error {
	if now.Before(root.NotAfter) {
		return nil
	}
	return fmt.Errorf("its root certificate expired at %s; create a new root in the upstream CA, or remove the upstream-ca setting to use a built-in root",
		root.NotAfter.UTC().Format(time.RFC3339))
}

// Next returns the certificate to use as the cluster's next root. It first tests the CA by requesting one
// certificate of each kind, so that a misconfiguration is detected before anything depends on the CA.
func Next(ctx context.Context, ca CA, trustDomain string, s identity.Signing) (*x509.Certificate, error) {
	root, err := ca.Root(ctx)
	if err == nil {
		err = CheckRoot(root, trustDomain)
	}
	if err == nil {
		err = checkUnexpired(root, s.Now())
	}
	if err != nil {
		return nil, fmt.Errorf("upstream CA: %w", err)
	}
	key, err := identity.NewKey()
	if err != nil {
		return nil, err
	}
	csr, err := identity.NewCSR(key)
	if err != nil {
		return nil, err
	}
	for _, role := range []identity.Role{identity.Server, identity.Node, identity.Admin} {
		if _, err := ca.Open(root, s).Certify(ctx, csr, identity.Principal{Role: role, Name: identity.NewID()}, time.Hour); err != nil {
			return nil, err
		}
	}
	return root, nil
}
