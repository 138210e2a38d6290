package publish

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"net/url"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/cmd/cli"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/shell"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/net/openid"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// trialLength is how long the Exception for a provider on a loopback address lasts.
const trialLength = 30 * 24 * time.Hour

func inMesh(name string) spec.Ref { return spec.Ref{Namespace: spec.MeshNamespace, Name: name} }

// useLogin checks the flags against the login of an existing gateway.
func (p *planner) useLogin(gateway *spec.Document) error {
	login := gateway.GetEdgeGateway().GetLogin()
	p.Provider = login.GetProvider()
	provider := p.find(spec.KindIdentityProvider, inMesh(p.Provider))
	if provider == nil {
		return cli.WithHint(fmt.Errorf("the directory lacks the IdentityProvider %s, which %s names", p.Provider, locate(gateway)), "run init on the directory that has the whole spec")
	}
	sorted := func(scopes []string) string { return strings.Join(slices.Sorted(slices.Values(scopes)), " ") }
	return cmp.Or(
		mustMatch("--provider", p.o.Provider, p.Provider, gateway), mustMatch("--client", p.o.Client, login.GetClient(), gateway),
		mustMatch("--scope", sorted(p.o.Scopes), sorted(login.GetScopes()), gateway), p.useProvider(provider),
	)
}

// useProvider checks the flags against an existing provider, and declares the claim for groups if necessary.
func (p *planner) useProvider(d *spec.Document) error {
	provider := d.GetIdentityProvider()
	if !slices.ContainsFunc(provider.GetClaims(), func(c *ztv1.Claim) bool { return c.GetName() == p.o.GroupClaim }) {
		p.appendTo(d, p.groupClaim(), "spec", "claims")
		p.Notes = append(p.Notes, fmt.Sprintf("%s did not declare the claim %q, so check that the provider sends it, or use --group-claim", d.Key(), p.o.GroupClaim))
	}
	if p.o.IssuerCA != "" && strings.TrimSpace(p.o.IssuerCA) != strings.TrimSpace(provider.GetJwks().GetCa()) {
		return cli.WithHint(fmt.Errorf("--issuer-ca differs from the field jwks.ca of %s", locate(d)), "omit the flag, or edit the document; init changes no existing value")
	}
	return cmp.Or(mustMatch("--issuer", p.o.Issuer, provider.GetIssuer(), d), mustMatch("--jwks-uri", p.o.KeysURI, provider.GetJwks().GetUri(), d))
}

func (p *planner) groupClaim() *ztv1.Claim {
	if p.o.GroupClaim == "hd" { // Google has no groups, and states the user's domain as a string
		return &ztv1.Claim{Name: p.o.GroupClaim}
	}
	// Grants compare the values literally, so "staff" misses a provider's group IDs and Keycloak's full paths, such as "/staff".
	return &ztv1.Claim{Name: p.o.GroupClaim, Kind: "list"}
}

// newLogin returns the login for a gateway that has none, and adds the documents that it needs.
func (p *planner) newLogin(host string) (*ztv1.GatewayLogin, error) {
	provider := p.find(spec.KindIdentityProvider, inMesh(p.o.Provider))
	for _, d := range p.docs {
		if p.o.Provider == "" && p.o.Issuer != "" && d.GetIdentityProvider().GetIssuer() == p.o.Issuer {
			provider = d
		}
	}
	issuer, ca := p.o.Issuer, p.o.IssuerCA
	if provider != nil {
		if err := p.useProvider(provider); err != nil {
			return nil, err
		}
		p.Provider, issuer, ca = provider.Ref().Name, provider.GetIdentityProvider().GetIssuer(), provider.GetIdentityProvider().GetJwks().GetCa()
	}
	at, err := url.Parse(issuer)
	switch {
	case issuer == "":
		return nil, cli.WithHint(fmt.Errorf("gateway %s needs a login, but --issuer is missing", p.Gateway),
			"pass the provider's URL, as in --issuer https://id.corp.example/realms/corp, or name an existing IdentityProvider with --provider")
	case err != nil || at.Hostname() == "" || at.User != nil || at.Scheme != "https" && provider == nil:
		return nil, cli.WithHint(errors.New("the issuer is not an https URL without a user"), "copy the field \"issuer\" from the provider's /.well-known/openid-configuration")
	case p.o.Client == "":
		return nil, cli.WithHint(fmt.Errorf("gateway %s needs a login, but --client is missing", p.Gateway),
			"pass the ID of the gateway's client at the provider, as in --client edge; you can register the client afterward")
	}
	found, tokenHost, err := p.discover(at, issuer, ca, provider != nil)
	if err != nil {
		return nil, err
	}
	if provider == nil {
		p.addProvider(at, found.Keys, tokenHost, host)
	}
	secret := spec.Ref{Namespace: p.Gateway.Namespace, Name: "client"}
	secret.Name = p.add(&p.Shared, spec.KindCredential, secret, &ztv1.Document{Spec: &ztv1.Document_Credential{Credential: &ztv1.Credential{
		Hosts: []string{tokenHost}, LoginClient: &ztv1.LoginClientCredential{},
	}}})
	p.After = append(p.After, Step{"Save the client's secret as client-secret.txt, and set it:", []string{
		shell.Join("ztctl", "credential", "set", secret.String(), "--from-file", "client-secret.txt"),
	}})
	login := &ztv1.GatewayLogin{Provider: p.Provider, Host: host, Client: p.o.Client, Credential: secret.Name, Scopes: p.o.Scopes}
	// Dex and Okta send groups only for this scope. Keycloak lists every scope of a realm, but rejects those that the client lacks.
	if len(login.Scopes) == 0 && p.o.GroupClaim == "groups" && slices.Contains(found.Scopes, "groups") && !strings.Contains(at.Path, "/realms/") {
		login.Scopes = []string{"profile", "email", "groups"}
	}
	return login, nil
}

// discover returns the provider's settings and the host of its token endpoint. If the address of the keys is already
// known, it does without the discovery document.
func (p *planner) discover(at *url.URL, issuer, ca string, declared bool) (found openid.Metadata, tokenHost string, err error) {
	if p.o.KeysURI == "" {
		found, err = p.o.Discover(issuer, ca)
		if token, invalid := url.Parse(found.Token); err == nil && invalid == nil && token.Hostname() != "" && found.Keys != "" {
			return found, token.Hostname(), nil
		}
		if !declared {
			return found, "", cli.WithHint(fmt.Errorf("cannot discover the provider's settings: %w", cmp.Or(err, errors.New("jwks_uri or token_endpoint is missing"))),
				"check --issuer, which must match exactly; for a private CA, add --issuer-ca FILE; to work offline, add --jwks-uri URL")
		}
	}
	p.Notes = append(p.Notes, "the provider's discovery document was not read, so the client's Credential assumes that the token endpoint is on "+at.Hostname())
	return openid.Metadata{Keys: p.o.KeysURI}, at.Hostname(), nil
}

// addProvider adds the IdentityProvider, and the other documents that it needs in the namespace "mesh".
func (p *planner) addProvider(issuer *url.URL, keys, tokenHost, loginHost string) {
	if !slices.ContainsFunc(p.docs, func(d *spec.Document) bool { return d.GetMesh() != nil }) {
		mesh, settings := &ztv1.Mesh{TrustDomain: p.o.TrustDomain}, "the trust domain "+p.o.TrustDomain
		if len(p.docs) == 0 { // an existing spec may belong to an upgraded cluster, whose routing mode must not change
			mesh.Routing = spec.RoutingAddress
			settings += " and routing by address"
		}
		p.add(&p.Shared, spec.KindMesh, inMesh("mesh"), &ztv1.Document{Spec: &ztv1.Document_Mesh{Mesh: mesh}})
		p.Notes = append(p.Notes, "the directory had no Mesh, so it gets one with "+settings+"; if the cluster has its own Mesh, use that document instead")
	}
	// The field audiences is required, but applies only to bearer tokens, and must not list the gateway's client.
	provider := &ztv1.IdentityProvider{
		Issuer: p.o.Issuer, Audiences: []string{"https://" + loginHost}, Jwks: &ztv1.JWKS{Uri: keys, Ca: p.o.IssuerCA}, Claims: []*ztv1.Claim{p.groupClaim()},
	}
	if issuer.Hostname() == "login.microsoftonline.com" { // sub differs between the applications of Entra ID
		provider.SubjectClaim = "oid"
	}
	p.Provider = p.add(&p.Shared, spec.KindIdentityProvider, inMesh(cmp.Or(p.o.Provider, "corp")), &ztv1.Document{Spec: &ztv1.Document_IdentityProvider{IdentityProvider: provider}})

	// The user has typed this address. An address that only the discovery document names gets no Exception.
	if peers := loopbackRanges(issuer.Hostname()); peers != nil && tokenHost == issuer.Hostname() {
		until := p.o.Now.Add(trialLength).Truncate(24 * time.Hour)
		p.add(&p.Shared, spec.KindException, inMesh(p.Provider), &ztv1.Document{Spec: &ztv1.Document_Exception{Exception: &ztv1.Exception{
			Finding: spec.FindingReservedAddress, Subject: p.Provider, Peers: peers, Until: timestamppb.New(until),
			Owner: "admins", Reason: "The identity provider of this trial has a loopback address.",
		}}})
		p.Notes = append(p.Notes, "the issuer has a loopback address, so an Exception allows that address until "+until.UTC().Format(time.DateOnly))
	}
}

// loopbackRanges returns the CIDR ranges of a host that is a loopback address or a name for one, or nil.
func loopbackRanges(host string) []string {
	if addr, err := netip.ParseAddr(host); err == nil && addr.IsLoopback() {
		return []string{netip.PrefixFrom(addr, addr.BitLen()).String()}
	}
	if strings.HasSuffix("."+host, ".localhost") {
		return []string{"127.0.0.1/32", "::1/128"}
	}
	return nil
}
