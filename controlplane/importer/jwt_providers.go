package importer

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/manual"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The claim kinds, as named in an IdentityProvider.
const (
	stringClaim = "string"
	listClaim   = "list"
	wordsClaim  = "words"
)

const (
	claimSeparator = "\x00"

	// Placeholder values for required IdentityProvider fields that the source policies do not provide. No JWT
	// matches a placeholder.
	missingAudience = "audience.invalid"
	missingKeys     = "https://keys.invalid/"
)

// provider is a JWT issuer that becomes an IdentityProvider.
type provider struct {
	at           place
	name, issuer string
	uri, inline  string // the URL of the issuer's keys, or the keys themselves
	audiences    []string
	anyAudience  bool // whether any workload accepts the issuer's JWTs regardless of their audience
	forward      bool
	clockSkew    time.Duration
	claims       map[string]dimension // keyed by the claim name that grants use
}

// addProvider returns the provider for an issuer, creating it if necessary. ok is false if the issuer is
// already registered with different keys, because ztmesh allows only one provider per issuer.
func (im *importer) addProvider(at place, name, issuer, uri, inline string, audiences []string) (p *provider, ok bool) {
	i := slices.IndexFunc(im.providers, func(p *provider) bool { return p.issuer == issuer })
	if i < 0 {
		ref := freeName(spec.MeshNamespace, name, func(r spec.Ref) bool { return im.provider(r.Name) != nil })
		i = len(im.providers)
		im.providers = append(im.providers, &provider{at: at, name: ref.Name, issuer: issuer, uri: uri, inline: inline, claims: map[string]dimension{}})
	}
	if p = im.providers[i]; p.uri != uri || p.inline != inline {
		return p, false
	}
	if len(audiences) == 0 {
		p.anyAudience, audiences = true, im.Audiences
	}
	p.audiences = union(p.audiences, audiences)
	return p, true
}

func (im *importer) provider(name string) *provider {
	if i := slices.IndexFunc(im.providers, func(p *provider) bool { return p.name == name }); i >= 0 {
		return im.providers[i]
	}
	return nil
}

// otherKeys returns a condition with an unknown result for a source policy that uses the issuer of provider p
// but specifies different keys. ztmesh cannot reproduce such a policy, because it allows only one key set per
// issuer.
func otherKeys(at place, p *provider) *cond {
	return overHTTP(unknown(at, "requests that depend on tokens from "+p.issuer,
		"the issuer is defined with different keys at "+p.at.String()+" and ztmesh allows only one key set per issuer",
		"use the same keys in both definitions of the issuer"))
}

// onUser returns a condition that is true for the given requests, which require a valid JWT. A grant can
// require a user, but it cannot exclude specific users or all requests that have a JWT. No grant can express
// the negation of this condition, so the negation grants nothing and produces a note.
func onUser(holds requests, at place) *cond {
	return overHTTP(leaf(holds, requests{notes: []Note{at.note(LeftOut, "requests that the policy allows only if they do not match this user or claim",
		"a grant can require a user but cannot exclude a user", "grant these requests to the users who should have access, or use a Block with `users`")}}))
}

// The user method returns a condition that requires a valid JWT from provider p. If the audiences list is not
// empty, the JWT must be for one of those audiences.
func (p *provider) user(audiences []string, at place) *cond {
	c := onUser(having(byProvider, p.name), at)
	if p.acceptsMoreThan(audiences) {
		return allOf(c, claim([]string{"aud"}, audiences, at, stringClaim, listClaim))
	}
	return c
}

func (p *provider) acceptsMoreThan(audiences []string) bool {
	return len(audiences) > 0 && len(common(p.audiences, audiences)) < len(p.audiences)
}

// The claim function returns a condition on the JWT claim at the given path. The claim must have one of the
// given kinds and one of the given values.
func claim(path, values []string, at place, kinds ...string) *cond {
	if slices.Equal(path, []string{"sub"}) {
		return onUser(having(bySubject, values...), at)
	}
	var holds requests
	for _, kind := range kinds {
		holds.add(having(dimension{field: claimField, name: strings.Join(path, claimSeparator), kind: kind}, values...))
	}
	return onUser(holds, at)
}

// users returns the user requirements of a term, or nil if the term does not require a JWT.
func (im *importer) users(t term) *ztv1.Users {
	if t.values[byProvider] == nil {
		return nil
	}
	u := &ztv1.Users{Provider: t.values[byProvider][0], Subjects: t.values[bySubject], Claims: map[string]*ztv1.Strings{}}
	for _, d := range sortedDimensions(t.values) {
		if d.field == claimField {
			u.Claims[im.provider(u.Provider).declare(d)] = &ztv1.Strings{Values: t.values[d]}
		}
	}
	return u
}

var notInClaimName = regexp.MustCompile(`[^A-Za-z0-9_.:/-]`)

// declare adds a claim to provider p if necessary, and returns the name that grants use for the claim. If a
// source policy accepts either a string or a list for a claim, the claim is declared twice under different
// names, because a ztmesh claim declaration has only one type.
func (p *provider) declare(d dimension) string {
	base := notInClaimName.ReplaceAllString(d.name, ".")
	if base = base[max(0, len(base)-50):]; d.kind == listClaim || base == "acr" || base == "amr" {
		base += "." + d.kind
	}
	for name, i := base, 2; ; name, i = base+"."+strconv.Itoa(i), i+1 {
		if old, taken := p.claims[name]; !taken || old == d {
			p.claims[name] = d
			return name
		}
	}
}

// usedProviders returns the providers that at least one grant refers to.
func (im *importer) usedProviders(drafts []*draft) []*provider {
	return filter(im.providers, func(p *provider) bool {
		return slices.ContainsFunc(drafts, func(d *draft) bool { return d.From.GetUsers().GetProvider() == p.name })
	})
}

func (im *importer) providerDocuments(drafts []*draft) []*spec.Document {
	var docs []*spec.Document
	for _, p := range im.usedProviders(drafts) {
		doc := p.document()
		if p.keysProblem() != "" {
			doc.GetIdentityProvider().Jwks = &ztv1.JWKS{Uri: missingKeys}
		}
		if !im.isGiven(doc) {
			docs = append(docs, doc)
		}
	}
	return docs
}

// isGiven reports whether the input already contains an IdentityProvider with the same name or issuer as doc.
// If the existing provider differs from doc, isGiven records an input error, because the two providers might
// accept different JWTs.
func (im *importer) isGiven(doc *spec.Document) bool {
	issuer := doc.GetIdentityProvider().GetIssuer()
	for _, given := range im.given {
		if p := given.GetIdentityProvider(); p == nil || given.Key() != doc.Key() && p.GetIssuer() != issuer {
			continue
		}
		if spec.YAML(given) != spec.YAML(doc) {
			im.seen["ztmesh "+given.Key().String()].root.mistake("remove the IdentityProvider from the input files, import again, and merge the two definitions manually",
				"%s differs from the IdentityProvider that the import generates for %s", given.Key(), issuer)
		}
		return true
	}
	return false
}

func (p *provider) document() *spec.Document {
	out := &ztv1.IdentityProvider{Issuer: p.issuer, Audiences: p.audiences, Jwks: &ztv1.JWKS{Uri: p.uri, Inline: p.inline}}
	if len(p.audiences) == 0 {
		out.Audiences = []string{missingAudience}
	}
	if p.forward {
		out.Forward = &ztv1.Forward{Token: true}
	}
	if p.clockSkew > 0 && p.clockSkew < spec.DefaultClockSkew {
		out.ClockSkew = durationpb.New(p.clockSkew)
	}
	for _, name := range slices.Sorted(maps.Keys(p.claims)) {
		c := &ztv1.Claim{Name: name, Kind: p.claims[name].kind}
		if p.claims[name].name != name {
			c.Path = strings.Split(p.claims[name].name, claimSeparator)
		}
		out.Claims = append(out.Claims, c)
	}
	doc := newDocument(spec.KindIdentityProvider, spec.Ref{Namespace: spec.MeshNamespace, Name: p.name})
	doc.Spec = &ztv1.Document_IdentityProvider{IdentityProvider: out}
	return doc
}

// keysProblem returns the reason why ztmesh cannot use the keys of p, or "" if it can.
func (p *provider) keysProblem() string {
	if p.uri == "" && p.inline == "" {
		return "the input contains neither the issuer's keys nor their URL"
	}
	for _, problem := range validate([]*spec.Document{p.document()}) {
		if strings.HasPrefix(problem.Path, "spec.jwks") {
			return fmt.Sprintf("the issuer's keys are not valid in ztmesh: %s: %s", problem.Code, problem.Message)
		}
	}
	return ""
}

// noteProviders adds notes about the missing settings and different behavior of the generated
// IdentityProviders.
func (im *importer) noteProviders(drafts []*draft) {
	for _, p := range im.usedProviders(drafts) {
		if why := p.keysProblem(); why != "" {
			im.note(p.at, LeftOut, "all tokens from "+p.issuer, why, "replace "+missingKeys+" in IdentityProvider "+p.name)
		}
		const why = "ztmesh always checks the audience but the source policy does not specify one"
		if len(p.audiences) == 0 {
			im.note(p.at, LeftOut, "all tokens from "+p.issuer, why, "import with --audience, or replace "+missingAudience+" in IdentityProvider "+p.name)
		} else if p.anyAudience {
			im.note(p.at, Narrowed, "tokens from "+p.issuer+" must have the audience "+strings.Join(p.audiences,
				" or "), why, "use --audience to accept other audiences")
		}
		im.note(p.at, Differs, "tokens from "+p.issuer+" must have an exp claim and must be sent as \"Authorization: Bearer TOKEN\" (Bearer "+
			"is case-insensitive); requests with other bearer tokens are denied",
			"if any grant to a workload requires a user, ztmesh verifies every token that is sent to that workload", "see "+manual.URL("docs/reference/kinds/identity-provider.md"))
	}
}

// withTokensVerified removes the draft grants that would accept JWTs that the source policies reject. A draft
// with term.verifiers set is safe only if its workload verifies JWTs and accepts only the listed providers.
// Such a draft is removed in either of these cases:
//   - No draft for the workload requires a user, so ztmesh would not verify JWTs at that workload.
//   - A draft for the workload requires a user from a provider that is not listed.
func (im *importer) withTokensVerified(drafts []*draft) []*draft {
	accepted := map[*workload][]string{}
	for _, d := range drafts {
		if u := d.From.GetUsers(); u != nil {
			accepted[d.callee] = union(accepted[d.callee], []string{u.Provider})
		}
	}
	return slices.DeleteFunc(drafts, func(d *draft) bool {
		providers := accepted[d.callee]
		if d.verifiers == nil || providers != nil && len(common(providers, d.verifiers)) == len(providers) {
			return false
		}
		im.note(d.callee.at, LeftOut, "requests without a token to "+d.callee.ref.String(),
			"a grant for these requests would also accept tokens that the source policies reject", "fix the problems in the other notes about the workload's token issuers, and import again")
		return true
	})
}
