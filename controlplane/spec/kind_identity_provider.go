package spec

import (
	"cmp"
	"net/netip"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/internal/certcheck"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// DefaultClockSkew is the default value of IdentityProvider.clockSkew.
const DefaultClockSkew = 30 * time.Second

// providerKind implements kindRules for IdentityProvider documents.
type providerKind struct{}

func (providerKind) validate(r *documentChecker, d *Document) {
	r.checkProvider(d.GetIdentityProvider())
}

func (providerKind) index(c *setChecker, d *Document) {
	c.providers[d.Ref().Name] = d
	c.requireUnique(c.issuers, d.GetIdentityProvider().GetIssuer(), d, codeIssuerTwice, "spec.issuer", "issuer")
	for _, h := range sortedKeys(d.GetIdentityProvider().GetForward().GetHeaders()) {
		c.requireUnique(c.forwarded, h, d, codeForwardTwice, keyPath("spec.forward.headers", h), "header")
	}
}

func (providerKind) check(c *setChecker, d *Document) { c.checkProvider(d, d.GetIdentityProvider()) }

func (providerKind) mentions(*mentions, *Document) {}

func (providerKind) dependents(Key, *Document, *Document) ([]Mention, []Key) { return nil, nil }

func (providerKind) canonicalize(d *ztv1.Document) {
	slices.SortStableFunc(d.GetIdentityProvider().GetClaims(), func(a, b *ztv1.Claim) int {
		return cmp.Compare(a.GetName(), b.GetName())
	})
}

func (providerKind) summary(d *Document, _ time.Time) string {
	return d.GetIdentityProvider().GetIssuer()
}

func (providerKind) trustChanges(before, after *Document) []string {
	return changedFields(before.GetIdentityProvider(), after.GetIdentityProvider(), "audiences", "issuer", "jwks", "subjectClaim")
}

func (r *documentChecker) checkProvider(p *ztv1.IdentityProvider) {
	r.rejectEmpty("spec.audiences", p.GetAudiences())
	r.checkJWKS(p.GetJwks())
	r.checkLoginClient(p)
	r.checkSubjectClaim(p)
	declared := map[string]string{"sub": "string"}
	for i, c := range p.GetClaims() {
		path := itemPath("spec.claims", i)
		_, twice := declared[c.GetName()]
		switch {
		case slices.Contains([]string{"sub", "acr", "amr"}, c.GetName()):
			r.report(codeClaimTwice, path+".name", "Remove the declaration. Grants have a dedicated field for this claim.", "claim %s is built in and must not be declared", c.GetName())
		case twice:
			r.report(codeClaimTwice, path+".name", "", "claim %s is declared twice", c.GetName())
		}
		declared[c.GetName()] = c.GetKind()
		r.rejectEmpty(path+".path", c.GetPath())
	}
	for _, name := range sortedKeys(p.GetForward().GetHeaders()) {
		path, claim := keyPath("spec.forward.headers", name), p.GetForward().GetHeaders()[name]
		if why := headerProblem(name, true); why != "" {
			r.report(codeHeader, path, "", "%s %s", quote(name), why)
		}
		r.checkForwarded(path, claim, declared)
	}
	const groupsPath = "spec.forward.groupsClaim"
	if claim := p.GetForward().GetGroupsClaim(); claim != "" && r.checkForwarded(groupsPath, claim, declared) && declared[claim] != "list" {
		r.report(codeForward, groupsPath, "Declare the claim with \"kind: list\".", "claim %s is not a list", quote(claim))
	}
	r.checkLabels("spec.forward.namespaces", p.GetForward().GetNamespaces())
}

// checkForwarded reports a forwarded claim that is not declared, and returns false in that case.
func (r *documentChecker) checkForwarded(path, claim string, declared map[string]string) bool {
	_, ok := declared[claim]
	if !ok {
		r.report(codeForward, path, didYouMean(claim, sortedKeys(declared)), "claim %s is not declared", quote(claim))
	}
	return ok
}

// forwardedList returns the name of the first header in which a provider forwards a list claim, or "" if there is none.
func forwardedList(p *ztv1.IdentityProvider) string {
	headers := p.GetForward().GetHeaders()
	for _, name := range sortedKeys(headers) {
		if slices.ContainsFunc(p.GetClaims(), func(c *ztv1.Claim) bool { return c.GetName() == headers[name] && c.GetKind() == "list" }) {
			return name
		}
	}
	return ""
}

func (r *documentChecker) checkJWKS(j *ztv1.JWKS) {
	if j == nil {
		return
	}
	const path = "spec.jwks"
	r.requireOne(codeJWKSOne, path, false, field{"uri", j.GetUri() != ""}, field{"inline", j.GetInline() != ""})
	if j.GetUri() != "" {
		if _, err := parseURL(j.GetUri()); err != nil {
			r.report(codeURL, path+".uri", "", "%v", err)
		}
	}
	if j.GetInline() != "" {
		if _, err := certcheck.KeySet(j.GetInline()); err != nil {
			r.report(codeJWKS, path+".inline", "", "%v", err)
		}
	}
	if j.GetCa() != "" {
		r.checkCA(path+".ca", j.GetCa())
		if j.GetUri() == "" || strings.HasPrefix(j.GetUri(), "http:") {
			r.report(codeNoUse, path+".ca", "", "the ca field has no effect, because the keys are not fetched over HTTPS")
		}
	}
}

// sharedClaims lists the standard claims that describe a JWT or a login instead of a user.
var sharedClaims = []string{"iss", "aud", "exp", "nbf", "iat", "jti", "acr", "amr", "auth_time"}

// checkSubjectClaim checks that a provider's subjectClaim can identify a user. A gateway's login tokens store the
// subject both in that claim and in sub, so no declared claim may expect another value in either place.
func (r *documentChecker) checkSubjectClaim(p *ztv1.IdentityProvider) {
	name := p.GetSubjectClaim()
	if name == "" || name == "sub" {
		return
	}
	if slices.Contains(sharedClaims, name) || name == p.GetAudienceClaim() || strings.HasPrefix(name, "zt_") {
		r.report(codeSubjectClaim, "spec.subjectClaim", "", "claim %s does not identify a user", name)
	}
	for i, c := range p.GetClaims() {
		if path := ClaimPath(c); path[0] == "sub" || path[0] == name && (len(path) > 1 || ClaimKind(c) != "string") {
			r.report(codeSubjectClaim, itemPath("spec.claims", i), "Remove the declaration. To select users by their subject, use users.subjects.",
				"claim %s conflicts with the subjectClaim %s", c.GetName(), name)
		}
	}
}

// checkLoginClient checks the provider settings that `ztctl login` uses.
func (r *documentChecker) checkLoginClient(p *ztv1.IdentityProvider) {
	if redirect := p.GetLoginRedirect(); redirect != "" {
		u, err := url.Parse(redirect)
		address, isAddress := netip.Addr{}, error(nil)
		if err == nil {
			address, isAddress = netip.ParseAddr(u.Hostname())
		}
		switch {
		// The name localhost is for Entra ID, whose portal rejects http://127.0.0.1 and which ignores the port of localhost.
		case err != nil || u.Scheme != "http" || u.Hostname() != "localhost" && (isAddress != nil || !address.IsLoopback()):
			r.report(codeLoginClient, "spec.loginRedirect", "", "%s must be an http URL whose host is localhost or a loopback address", quote(redirect))
		case p.GetLoginClient() == "":
			r.report(codeLoginClient, "spec.loginRedirect", "", "loginRedirect requires loginClient")
		}
	}
	if p.GetLoginClient() == "" {
		if p.GetLoginClientSecret() != "" {
			r.report(codeLoginClient, "spec.loginClientSecret", "", "loginClientSecret requires loginClient")
		}
		return
	}
	if !slices.Contains(p.GetAudiences(), p.GetLoginClient()) {
		r.report(codeLoginClient, "spec.loginClient", "", "login client %s is not listed in audiences", quote(p.GetLoginClient()))
	}
	if _, err := parseURL(p.GetIssuer()); err != nil {
		r.report(codeLoginClient, "spec.issuer", "", "the issuer must be a URL when loginClient is set: %v", err)
	}
}

// checkProvider reports http URLs and reserved addresses that no Exception allows.
func (c *setChecker) checkProvider(d *Document, p *ztv1.IdentityProvider) {
	for _, at := range []struct{ path, url string }{{"spec.issuer", p.GetIssuer()}, {"spec.jwks.uri", p.GetJwks().GetUri()}} {
		if isPlain(at.url) && !c.hasException(FindingPlaintextJWKS, d) {
			c.report(d, codePlainURL, at.path, "", "URL %s does not use HTTPS", quote(at.url))
		}
	}
	c.checkAddress(d, "spec.jwks.uri", p.GetJwks().GetUri())
}

// checkAddress reports a problem if a URL's host is a reserved address, unless an Exception for d allows the
// address.
func (c *setChecker) checkAddress(d *Document, path, address string) {
	u, err := parseURL(address)
	if err != nil {
		return
	}
	host := u.Hostname()
	addr, err := netip.ParseAddr(host)
	switch {
	case isLocalName(host) && !c.hasException(FindingReservedAddress, d):
		c.report(d, codeReservedAddress, path, "", "%s refers to the loopback address, which is reserved", host)
	case err == nil && Reserved(addr) && !c.rangeExcepted(netip.PrefixFrom(addr.Unmap(), addr.Unmap().BitLen()), d):
		c.report(d, codeReservedAddress, path, "", "%s is a reserved address", host)
	}
}

// findProvider returns the named identity provider. If the provider does not exist, findProvider reports a
// problem and returns nil.
func (c *setChecker) findProvider(d *Document, path, name string) *Document {
	p := c.providers[name]
	if p == nil && isLabel(name) {
		c.report(d, codeNoProvider, path, didYouMean(name, sortedKeys(c.providers)), "identity provider %s does not exist", name)
	}
	return p
}

func isPlain(url string) bool { return strings.HasPrefix(url, "http:") }

// ClaimPath returns the location of a claim in a JWT as a list of keys, outermost key first.
func ClaimPath(c *ztv1.Claim) []string {
	if len(c.GetPath()) > 0 {
		return c.GetPath()
	}
	return []string{c.GetName()}
}

// ClaimKind returns the kind of a claim. The default is "string". The OAuth claims `scope` and `scp` default
// to "words" instead, because they hold several scopes: `scope` as a space-separated string (RFC 8693,
// section 4.2), and `scp` as either such a string or a list, depending on the issuer.
//
// Providers must declare claims and their kinds for two reasons. First, validation can then detect misspelled
// claim names. Second, if a claim is known to be a single string, a proxy can find the matching grants with
// one map lookup, however many grants there are.
func ClaimKind(c *ztv1.Claim) string {
	path := ClaimPath(c)
	switch {
	case c.GetKind() != "":
		return c.GetKind()
	case len(path) == 1 && (path[0] == "scope" || path[0] == "scp"):
		return "words"
	}
	return "string"
}

// severalValues reports whether a claim of this kind can have more than one value in a
// token.
func severalValues(kind string) bool { return kind == "list" || kind == "words" }

// valueProblem checks a value for a claim of the given kind. It returns "" if the value is valid, and a
// description of the expected value otherwise. A number must be an integer whose magnitude is below 2^53,
// because proxies read numbers as float64 and could round larger integers.
func valueProblem(kind, value string) string {
	switch kind {
	case "boolean":
		if !slices.Contains([]string{"true", "false"}, value) {
			return "a boolean"
		}
	case "number":
		n, err := strconv.ParseInt(value, 10, 64)
		if err != nil || n <= -1<<53 || n >= 1<<53 || strconv.FormatInt(n, 10) != value {
			return "an integer below 2^53"
		}
	}
	return ""
}
