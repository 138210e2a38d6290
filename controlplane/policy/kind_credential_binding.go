package policy

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	"github.com/ztmesh/ztmesh/internal/wire/valuebinding"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Binding describes where and how a spec sends a Credential's value. The servers store each value together with
// the Binding of the spec for which the value was set, and withhold the value wherever a later spec exceeds that Binding.
//
// The Raft log contains the JSON encoding of this type, so fields can only be added.
type Binding struct {
	Type     string   `json:"type"`
	Source   string   `json:"source"` // see CredentialSource.String
	Hosts    []string `json:"hosts"`
	TokenURL string   `json:"tokenURL,omitempty"`
	TokenCAs []string `json:"tokenCAs,omitempty"` // see BoundRoute.CAs
	// Routes has one element for each result of Index.CredentialServices, followed by one for the forward proxy if it uses
	// the Credential.
	Routes []BoundRoute `json:"routes,omitempty"`
	// Issuers lists the providers at which gateways use a loginClient Credential. The hosts alone do not identify a
	// provider, because the tenants of one server share a host.
	Issuers []string `json:"issuers,omitempty"`
	// ExpectedIssuer is set if no gateway uses a loginClient Credential yet, and only one provider fits its hosts.
	ExpectedIssuer string `json:"expectedIssuer,omitempty"`
	// Use is zero for the Credentials of gateways, and in a Binding that a server of release 624cc9fd stored. Such a
	// server ignores the field.
	Use BoundUse `json:"use,omitzero"`
}

// BoundUse describes how a value is sent to its hosts. An API may repeat another header, or a value with another
// prefix, in its response. Other token parameters and another AWS service may give the callers more rights.
type BoundUse struct {
	Header     string            `json:"header,omitempty"`
	Prefix     string            `json:"prefix,omitempty"`
	ClientID   string            `json:"clientID,omitempty"`
	Scopes     []string          `json:"scopes,omitempty"`
	Parameters map[string]string `json:"parameters,omitempty"`
	AWSService string            `json:"awsService,omitempty"`
	AWSRegion  string            `json:"awsRegion,omitempty"`
}

// Use returns the settings with which the Credential's value is sent.
func (c *Credential) Use() BoundUse {
	return BoundUse{c.Header, c.Prefix, c.OAuth.ClientID, c.OAuth.Scopes, c.OAuth.Parameters, c.AWSService, c.AWSRegion}
}

// IsZero reports whether u describes no use. Every valid header, OAuth and AWS Credential has one.
func (u BoundUse) IsZero() bool { return u.Header == "" && u.ClientID == "" && u.AWSService == "" }

// ExceededBy is like Binding.ExceededBy. Only the removal of some scopes keeps a value valid. A token request without
// scopes, or with fewer parameters, gets the provider's defaults, which may be wider.
func (u BoundUse) ExceededBy(next BoundUse) string {
	switch {
	case u.Header != next.Header:
		return "the header's name changes"
	case u.Prefix != next.Prefix:
		return "the header's prefix changes"
	case u.ClientID != next.ClientID:
		return "the OAuth client ID changes"
	case !trustsNoMore(next.Scopes, u.Scopes):
		return "other OAuth scopes are requested"
	case !maps.Equal(u.Parameters, next.Parameters):
		return "the OAuth parameters change"
	case u.AWSService != next.AWSService:
		return "the AWS service changes"
	case u.AWSRegion != next.AWSRegion:
		return "the AWS region changes"
	}
	return ""
}

// UseExceeded is like Binding.ExceededBy, but compares b only with the header, oauth or aws field of a Credential.
func UseExceeded(permitted *ztv1.Credential, b Binding) string {
	c := newCredential(spec.Ref{}, permitted)
	if c == nil {
		return "the type changes"
	}
	own := c.binding()
	own.Source, b.Hosts, b.Routes = b.Source, nil, nil
	return cmp.Or(own.ExceededBy(b), own.Use.ExceededBy(b.Use)) // ExceededBy ignores an incomplete Use
}

// binding returns the part of a Binding that depends only on the Credential document.
func (c *Credential) binding() Binding {
	return Binding{Type: c.Type, Source: c.Source.String(), Hosts: c.Hosts, TokenURL: c.OAuth.TokenURL, TokenCAs: certificateHashes(c.OAuth.CA), Use: c.Use()}
}

// BoundRoute describes how one service sends a value to its hosts.
type BoundRoute struct {
	Hosts     []string `json:"hosts"`
	Ports     []uint32 `json:"ports"`
	CAs       []string `json:"cas,omitempty"` // sorted hashes of the CA certificates; empty means the public root CAs
	Plaintext bool     `json:"plaintext,omitempty"`
	Via       string   `json:"via,omitempty"` // the gateway that alone holds the value, or empty if callers hold it
}

// Binding returns the Binding of a Credential in this spec. It returns false if the Credential does not exist.
func (ix *Index) Binding(credential spec.Ref) (Binding, bool) {
	c, ok := ix.Credential(credential)
	if !ok {
		return Binding{}, false
	}
	b := c.binding()
	for _, service := range ix.CredentialServices(credential) {
		s, _ := ix.externalService(service)
		b.Routes = append(b.Routes, routeOf(s.external))
	}
	if c.Type == spec.CredentialLoginClient {
		ix.bindLogin(&b, c)
	}
	if ix.isForwardProxyCredential(credential) {
		b.Routes = append(b.Routes, ix.ForwardProxy().route())
	}
	return b, true
}

func routeOf(e *External) BoundRoute {
	r := BoundRoute{Hosts: e.Hosts, Ports: e.Ports, CAs: certificateHashes(e.CA), Plaintext: e.Plaintext}
	if e.Via != (spec.Ref{}) {
		r.Via = e.Via.String()
	}
	return r
}

// Token returns a short text that identifies the Binding.
func (b Binding) Token() string { return shortHash(fmt.Sprintf("%#v", b)) }

// useToken returns CredentialUse.Token. The gateway is not part of the token, because only current holders get the
// value in any case.
func useToken(c *Credential, r BoundRoute) string {
	token := func(use string, hosts []string) string {
		return shortHash(fmt.Sprintf("%s %s %q %d %q %t", c.Type, use, hosts, r.Ports, r.CAs, r.Plaintext))
	}
	// The proxy's configuration has the header or the AWS scope, whereas the servers add all other settings to the value.
	return valuebinding.Join(token(c.Header, r.Hosts), r.Hosts, func(host string) string {
		if c.Type == spec.CredentialAWS {
			return token(c.AWSService+"/"+c.AWSRegion, []string{host})
		}
		return token(c.Header, []string{host})
	})
}

func shortHash(text string) string {
	sum := sha256.Sum256([]byte(text))
	return hex.EncodeToString(sum[:16])
}

// certificateHashes returns a sorted list with a hash of each certificate in a PEM text.
func certificateHashes(text string) []string {
	var out []string
	for block := range strings.SplitAfterSeq(text, "-----END CERTIFICATE-----") {
		if block = strings.Join(strings.Fields(block), ""); block != "" {
			out = append(out, shortHash(block))
		}
	}
	return sortedSet(out)
}

// ExceededBy reports whether a value that was set for b must not be used with the Binding next. The result is empty
// if the value stays valid. Otherwise it is a clause that names the first difference, such as "the token URL
// changes".
//
// A value stays valid if hosts, ports, services or CA certificates are removed, and if a gateway is added. If the
// value was set by hand, a host that no service used may be called on any port, provided that a public root CA
// verifies the server.
func (b Binding) ExceededBy(next Binding) string {
	switch {
	case b.Type != next.Type:
		return "the type changes"
	case b.isDerived() && next.isDerived() && next.Source != spec.SourceSet:
		return "" // a listener keeps its certificate while the leader reads another Secret
	case b.Source != next.Source, b.isDerived() != next.isDerived():
		return "the source changes"
	case b.TokenURL != next.TokenURL:
		return "the token URL changes"
	case !trustsNoMore(next.TokenCAs, b.TokenCAs):
		return "other CAs verify the token endpoint"
	case !b.Use.IsZero() && b.Use.ExceededBy(next.Use) != "":
		return b.Use.ExceededBy(next.Use)
	case b.Type == spec.CredentialCertificate && b.Source == spec.SourceSet:
		return "" // only the gateways of the Credential's namespace receive the key, whatever their hosts are
	}
	for _, issuer := range next.Issuers {
		if issuer != b.ExpectedIssuer && !slices.Contains(b.Issuers, issuer) {
			return "a login with the issuer " + issuer + " is added"
		}
	}
	hosts := slices.Clone(next.Hosts)
	for _, r := range next.Routes {
		hosts = append(hosts, r.Hosts...)
	}
	for _, host := range hosts {
		if !spec.HostsCover(b.Hosts, host) {
			return "the host " + host + " is added"
		}
	}
	for _, r := range next.Routes {
		for _, host := range r.Hosts {
			for _, port := range r.Ports {
				if why := b.exceededAt(host, port, r); why != "" {
					return why
				}
			}
		}
	}
	return ""
}

// isDerived reports whether b belongs to a derived Credential. No other Credential can have the host "*".
func (b Binding) isDerived() bool {
	return b.Type == spec.CredentialCertificate && slices.Contains(b.Hosts, hostpattern.Any)
}

// exceededAt is like ExceededBy for one host and port of a route.
func (b Binding) exceededAt(host string, port uint32, r BoundRoute) string {
	keep := func(list []BoundRoute, f func(BoundRoute) bool) []BoundRoute {
		return slices.DeleteFunc(slices.Clone(list), func(o BoundRoute) bool { return !f(o) })
	}
	known := keep(b.Routes, func(o BoundRoute) bool { return spec.HostsCover(o.Hosts, host) })
	if len(known) == 0 {
		if b.Source != spec.SourceSet { // the source has not authorized this route yet
			return "a service for " + host + " is added"
		}
		known = []BoundRoute{{Ports: r.Ports}}
		if len(b.Routes) > 0 && !slices.ContainsFunc(b.Routes, r.heldNoWiderThan) {
			known[0].Via = b.Routes[0].Via
		}
	}
	if known = keep(known, func(o BoundRoute) bool { return slices.Contains(o.Ports, port) }); len(known) == 0 {
		return fmt.Sprintf("port %d of %s is added", port, host)
	}
	known = keep(known, func(o BoundRoute) bool { return o.Plaintext || !r.Plaintext && trustsNoMore(r.CAs, o.CAs) })
	switch {
	case len(known) == 0 && r.Plaintext:
		return "TLS is disabled for " + host
	case len(known) == 0:
		return "other CAs verify " + host
	case !slices.ContainsFunc(known, r.heldNoWiderThan):
		return "calls to " + host + " bypass the gateway " + known[0].Via
	}
	return ""
}

// heldNoWiderThan reports whether r gives the value to no proxy that could not have obtained it under o.
func (r BoundRoute) heldNoWiderThan(o BoundRoute) bool { return o.Via == "" || o.Via == r.Via }

// trustsNoMore reports whether every CA or scope in one list is also in another. An empty list means the public root
// CAs or the default scopes.
func trustsNoMore(list, than []string) bool {
	return (len(list) == 0) == (len(than) == 0) && !slices.ContainsFunc(list, func(item string) bool { return !slices.Contains(than, item) })
}
