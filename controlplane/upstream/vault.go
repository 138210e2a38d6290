package upstream

import (
	"context"
	"crypto/x509"
	"encoding/hex"
	"encoding/pem"
	"fmt"
	"math/big"
	"net/http"
	"net/url"
	"strings"
	"time"

	vaultapi "github.com/ztmesh/ztmesh/controlplane/internal/vault"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/manual"
)

// nearRootEnd is the margin for the difference between this server's clock and Vault's clock.
const nearRootEnd = time.Hour

// vault is a mount of Vault's PKI secrets engine.
type vault struct {
	*vaultapi.Client
	mount string // https://HOST:PORT/v1/MOUNT
	role  string // the Vault role that signs node and admin certificates
}

// parseVault returns the Vault CA at a URL. The query parameter role supplements those of the Vault client.
func parseVault(text string) (CA, error) {
	u, err := vaultapi.ParseURL(text)
	if err != nil {
		return nil, err
	}
	mount, isAPI := strings.CutPrefix(strings.TrimSuffix(u.Path, "/"), "/v1/")
	if !isAPI || mount == "" {
		return nil, fmt.Errorf("vault: %s must be the API URL of a PKI mount, such as https://vault.example:8200/v1/pki", u.Redacted())
	}
	v := vault{role: "ztmesh"}
	if v.Client, err = vaultapi.New(u, manual.URL("docs/operations/ca.md#use-an-upstream-ca"), map[string]*string{"role": &v.role}); err != nil {
		return nil, err
	}
	v.mount = v.API + "/" + mount
	return v, nil
}

func (vault) Kind() string { return "vault" }

// Root returns the certificate of the mount's default issuer.
func (v vault) Root(ctx context.Context) (*x509.Certificate, error) {
	var response struct{ Certificate string }
	if err := v.Call(ctx, http.MethodGet, v.mount+"/cert/ca", nil, &response); err != nil {
		return nil, err
	}
	return parseOne(response.Certificate)
}

// Check looks up the Vault token and renews it before it expires.
func (v vault) Check(ctx context.Context) error {
	if _, err := v.Root(ctx); err != nil {
		return err
	}
	_, err := v.RenewToken(ctx)
	return err
}

func (v vault) Open(root *x509.Certificate, s identity.Signing) identity.RootCA {
	return vaultRoot{v, root, s}
}

// vaultRoot signs with the key of one issuer in a Vault mount.
type vaultRoot struct {
	vault
	root    *x509.Certificate
	signing identity.Signing
}

func (r vaultRoot) Certificate() *x509.Certificate { return r.root }

func (r vaultRoot) Certify(ctx context.Context, csr []byte, p identity.Principal, life time.Duration) (*x509.Certificate, error) {
	pub, err := identity.CheckCSR(csr)
	if err != nil {
		return nil, err
	}
	if longest := identity.LifeOf(p.Role); life <= 0 || life > longest {
		life = longest
	}
	now := r.signing.Now()
	if err := checkUnexpired(r.root, now); err != nil {
		return nil, fmt.Errorf("upstream CA: %w", err)
	}
	life = min(life, r.root.NotAfter.Sub(now))
	issuer, err := r.issuer(ctx)
	if err != nil {
		return nil, fmt.Errorf("upstream CA: %w", err)
	}
	td, err := identity.RootTrustDomain(r.root)
	if err != nil {
		return nil, err
	}
	request := map[string]any{
		"csr":                  string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE REQUEST", Bytes: csr})),
		"exclude_cn_from_sans": true, "format": "pem",
	}
	// Vault rejects a certificate that would outlive its issuer, and it adds a TTL to its own clock. Near the
	// root's expiration, only an absolute time is therefore safe.
	if end := now.Add(life); r.root.NotAfter.Sub(end) < nearRootEnd {
		request["not_after"] = end.UTC().Format(time.RFC3339)
	} else {
		request["ttl"] = fmt.Sprintf("%ds", int64(life.Seconds()))
	}
	path := r.mount + "/issuer/" + url.PathEscape(issuer)
	if p.Role == identity.Server {
		id, err := identity.KeyID(pub)
		if err != nil {
			return nil, err
		}
		path += "/sign-intermediate"
		request["common_name"], request["organization"], request["max_path_length"], request["skid"] = p.Name, "ztmesh", 0, hex.EncodeToString(id)
	} else {
		path += "/sign/" + url.PathEscape(r.role)
		request["uri_sans"] = p.ID(td)
	}
	if err := r.signing.LogRequest(r.root, pub, p, life); err != nil {
		return nil, err
	}
	var response struct{ Certificate string }
	if err := r.Call(ctx, http.MethodPost, path, request, &response); err != nil {
		return nil, fmt.Errorf("upstream CA: %w", err)
	}
	c, err := parseOne(response.Certificate)
	if err == nil {
		err = identity.CheckCertified(c, r.root, pub, p, r.signing.Now())
	}
	if err != nil {
		return nil, fmt.Errorf("upstream CA: %s issued an unusable %s certificate: %w", path, p.Role, err)
	}
	return c, nil
}

// issuer returns the ID of the Vault issuer that matches the root certificate. It does not rely on the
// mount's default issuer, because during a rotation one mount can hold two roots, and the default may be the
// other root.
func (r vaultRoot) issuer(ctx context.Context) (string, error) {
	var response struct {
		Issuers map[string]struct {
			Serial string `json:"serial_number"`
		} `json:"key_info"`
	}
	// Vault also accepts the method LIST, but strict proxies reject that method.
	if err := r.Call(ctx, http.MethodGet, r.mount+"/issuers?list=true", nil, &response); err != nil {
		return "", err
	}
	for id, i := range response.Issuers {
		if i.Serial == "" {
			return "", fmt.Errorf("%s lists its issuers without serial numbers; upgrade to Vault 1.14 or later", r.mount)
		}
		if n, ok := new(big.Int).SetString(strings.ReplaceAll(i.Serial, ":", ""), 16); ok && n.Cmp(r.root.SerialNumber) == 0 {
			return id, nil
		}
	}
	return "", fmt.Errorf("%s has no issuer for the cluster's root (serial number %x)", r.mount, r.root.SerialNumber)
}

func parseOne(text string) (*x509.Certificate, error) {
	chain, err := identity.ParsePEM([]byte(text))
	if err != nil {
		return nil, err
	}
	return chain[0], nil
}
