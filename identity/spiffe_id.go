package identity

import (
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/hex"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"golang.org/x/crypto/cryptobyte"
	"golang.org/x/crypto/cryptobyte/asn1"

	"github.com/ztmesh/ztmesh/identity/names"
)

// Role is the kind of a control plane principal. It is the first path segment of the principal's SPIFFE ID.
type Role string

const (
	Server Role = "server" // a ztd process, named by its server ID
	Admin  Role = "admin"  // a person or pipeline; the store holds its permissions
	Node   Role = "node"   // an enrolled instance, named by its instance ID
)

// Principal identifies a control plane server or one of its clients.
type Principal struct {
	Role Role
	Name string // a DNS label (RFC 1123), at most 63 bytes
}

// String returns the role and the name, such as "node/0123…".
func (p Principal) String() string { return string(p.Role) + "/" + p.Name }

const (
	controlPrefix   = "control."
	errTrustDomainf = "trust domain %q: %s"
)

// ValidTrustDomain returns an error unless td is a valid trust domain for a cluster: dot-separated labels of
// a-z, 0-9, "-" and "_". The limit is 247 bytes, so that control.<td> is also a valid trust domain. IP
// addresses are not allowed, because X.509 name constraints cannot express them.
func ValidTrustDomain(td string) error {
	if td == "" || len(td) > names.MaxTrustDomain {
		return fmt.Errorf(errTrustDomainf, td, fmt.Sprintf("must be 1 to %d bytes long", names.MaxTrustDomain))
	}
	if strings.HasPrefix(td, controlPrefix) {
		return fmt.Errorf(errTrustDomainf, td, "names that start with \"control.\" are reserved")
	}
	if _, err := netip.ParseAddr(td); err == nil {
		return fmt.Errorf(errTrustDomainf, td, "must not be an IP address")
	}
	for label := range strings.SplitSeq(td, ".") {
		if !names.Label(strings.ReplaceAll(label, "_", "-")) {
			return fmt.Errorf(errTrustDomainf, td, "must consist of dot-separated labels that use only a-z, 0-9, - and _ and that begin and end with a letter or digit")
		}
	}
	return nil
}

// ControlDomain returns the control plane's trust domain, given the trust domain of the mesh's workloads.
// Servers, admins and nodes have their identities in the control plane's trust domain. Workloads never trust
// those identities.
func ControlDomain(td string) string { return controlPrefix + td }

// WorkloadID returns spiffe://td/ns/NAMESPACE/sa/NAME. It does not validate its arguments. ParseWorkloadID
// and the functions that issue certificates validate the ID.
func WorkloadID(td, namespace, name string) string {
	return "spiffe://" + td + "/ns/" + namespace + "/sa/" + name
}

// ServerID returns spiffe://control.td/server/ID.
func ServerID(td, id string) string { return Principal{Server, id}.ID(td) }

// NodeID returns spiffe://control.td/node/INSTANCE.
func NodeID(td, instance string) string { return Principal{Node, instance}.ID(td) }

// ID returns the SPIFFE ID of p in the control domain of td.
func (p Principal) ID(td string) string {
	return "spiffe://" + ControlDomain(td) + "/" + string(p.Role) + "/" + p.Name
}

// ParseControlID parses a SPIFFE ID in the format that Principal.ID returns. The ID must be in canonical
// form. The principal's name must be a DNS label.
func ParseControlID(uri, td string) (Principal, error) {
	path, err := idPath(uri, ControlDomain(td))
	if err != nil {
		return Principal{}, err
	}
	role, name, _ := strings.Cut(strings.TrimPrefix(path, "/"), "/")
	p := Principal{Role(role), name}
	switch p.Role {
	case Server, Admin, Node:
	default:
		return Principal{}, fmt.Errorf("SPIFFE ID %q: unknown role", uri)
	}
	if !names.Label(name) {
		return Principal{}, fmt.Errorf("SPIFFE ID %q: the name is not a DNS label", uri)
	}
	return p, nil
}

// ParseWorkloadID parses a SPIFFE ID returned by WorkloadID. It is as strict as ParseControlID.
func ParseWorkloadID(uri, td string) (namespace, name string, err error) {
	path, err := idPath(uri, td)
	if err != nil {
		return "", "", err
	}
	s := strings.Split(path, "/")
	if len(s) != 5 || s[1] != "ns" || s[3] != "sa" || !names.Label(s[2]) || !names.Label(s[4]) {
		return "", "", fmt.Errorf("SPIFFE ID %q: the path must have the form /ns/<namespace>/sa/<name>", uri)
	}
	return s[2], s[4], nil
}

// idPath returns the path of a valid SPIFFE ID in the trust domain td.
func idPath(uri, td string) (string, error) {
	id, err := spiffeid.FromString(uri)
	if err != nil {
		return "", fmt.Errorf("SPIFFE ID %q: %w", uri, err)
	}
	if id.TrustDomain().Name() != td {
		return "", fmt.Errorf("SPIFFE ID %q is not in trust domain %q", uri, td)
	}
	return id.Path(), nil
}

// URI returns a certificate's SPIFFE ID, which must be the only subject alternative name (SAN). URI returns
// an error if there are multiple SANs or other SAN types, because verifiers disagree about which name
// applies. It parses the SAN extension directly, because crypto/x509 ignores unknown name types and net/url
// normalizes URIs.
func URI(cert *x509.Certificate) (string, error) {
	uriTag := asn1.Tag(6).ContextSpecific() // RFC 5280 4.2.1.6: GeneralName, [6]
	i := slices.IndexFunc(cert.Extensions, func(e pkix.Extension) bool { return e.Id.Equal(subjectAltName) })
	if i < 0 {
		return "", errors.New("certificate has no SAN")
	}
	var names, uri cryptobyte.String
	ext := cryptobyte.String(cert.Extensions[i].Value)
	if !ext.ReadASN1(&names, asn1.SEQUENCE) || !ext.Empty() ||
		!names.ReadASN1(&uri, uriTag) || !names.Empty() {
		return "", errors.New("certificate must have exactly one SAN, which must be a URI")
	}
	return string(uri), nil
}

// NewID returns a random ID of 32 hex digits for a cluster, server or instance.
func NewID() string {
	b := make([]byte, 16)
	rand.Read(b) // never fails since Go 1.24
	return hex.EncodeToString(b)
}
