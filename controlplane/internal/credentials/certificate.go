package credentials

import (
	"bytes"
	"encoding/pem"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/certcheck"
	"github.com/ztmesh/ztmesh/store/state"
)

// MaxCertificate is the size limit of a certificate Credential's value, in bytes.
const MaxCertificate = 64 << 10

// parseCertificate checks a certificate chain and its key, and returns the form that is stored.
func parseCertificate(c *policy.Credential, raw []byte, now time.Time) ([]byte, error) {
	if len(raw) > MaxCertificate {
		return nil, fmt.Errorf("the value is larger than %d bytes; provide only the server's certificate, its intermediates and its key", MaxCertificate)
	}
	parse, hosts := certcheck.ParseKeyPair, c.Hosts
	if c.Type == spec.CredentialClientCertificate {
		parse, hosts = certcheck.ParseClientKeyPair, nil // the hosts are those of the servers
	} else if c.Derived {
		parse, hosts = certcheck.ParseUnnamedKeyPair, nil // the Gateway API leaves the names to the clients
	}
	pair, err := parse(raw)
	if err != nil {
		return nil, err
	}
	if err := pair.ValidFor(hosts, now); err != nil {
		return nil, err
	}
	return pair.PEM(), nil
}

// Certificate identifies a certificate that a gateway presents to clients outside the mesh.
type Certificate struct {
	Gateway    spec.Ref
	Credential spec.Ref // zero for an ACME certificate
	Host       string   // set for an ACME certificate
}

// CertificateOf returns the certificate of a gateway that has the given policy.PublicCertificate.Name.
func CertificateOf(gateway spec.Ref, name string) Certificate {
	source, name, _ := strings.Cut(name, "/")
	if source == "acme" {
		return Certificate{Gateway: gateway, Host: name}
	}
	return Certificate{Gateway: gateway, Credential: spec.Ref{Namespace: gateway.Namespace, Name: name}}
}

// Stored reports whether the servers have the certificate. An expired certificate counts, because clients explain an
// expiration better than a failed handshake.
func (c Certificate) Stored(st *state.State, ix *policy.Index) bool {
	if c.Host != "" {
		return len(st.ACMECertificate(c.Gateway.String(), c.Host).GetChain()) > 0
	}
	return Usable(st, ix, c.Credential) != nil
}

// Split divides the hosts of a gateway's listeners into those for which the gateway may present a stored certificate,
// and the others.
func (c Certificate) Split(st *state.State, ix *policy.Index, hosts []string) (bound, unbound []string) {
	f := FitOf(st, ix, c.Credential)
	if f.Reason == "" {
		return hosts, nil
	}
	for _, host := range hosts {
		if spec.CertificateFits(f.Bound.Hosts, host) {
			bound = append(bound, host)
		} else {
			unbound = append(unbound, host)
		}
	}
	return bound, unbound
}

// Changed reports whether the certificate was set, replaced or erased between two states.
func (c Certificate) Changed(old, next *state.State) bool {
	if c.Host != "" {
		gateway := c.Gateway.String()
		return !bytes.Equal(old.ACMECertificate(gateway, c.Host).GetChain(), next.ACMECertificate(gateway, c.Host).GetChain())
	}
	credential := c.Credential.String()
	return old.CredentialValue(credential).GetVersion() != next.CredentialValue(credential).GetVersion()
}

// OpenCertificate returns the chain and the private key of a stored certificate, as PEM.
func (k *Keyring) OpenCertificate(st *state.State, ix *policy.Index, c Certificate) (chain, key []byte, err error) {
	if !c.Stored(st, ix) {
		return nil, nil, errors.New("the certificate is not stored")
	}
	if c.Host != "" {
		r := st.ACMECertificate(c.Gateway.String(), c.Host)
		der, err := k.OpenSecret(st, ACMECertificatePurpose(r.Gateway, r.Host), r.SealedKey)
		if err != nil {
			return nil, nil, err
		}
		return r.Chain, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}), nil
	}
	value, err := k.Open(st, st.CredentialValue(c.Credential.String()))
	chain, key = certcheck.SplitKeyPair(value)
	return chain, key, err
}

// ChallengeHolder returns the name under which ListCredentialHolders reports the instances that answer the challenges
// of an ACME account. No Credential can have such a name.
func ChallengeHolder(thumbprint string) string { return "acme:" + thumbprint }
