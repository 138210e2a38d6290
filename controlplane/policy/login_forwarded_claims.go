package policy

import (
	"maps"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// This file decides which workloads receive a provider's forwarded claims, and which login tokens carry whole lists.

// forwarding holds the part of a provider's forward field whose effect differs between workloads.
type forwarding struct {
	lists      []ClaimHeader // the forwarded list claims; sorted by header
	groups     []string      // the path of the groupsClaim; nil if there is none
	namespaces []string      // nil means all namespaces; sorted
}

func newForwarding(claims map[string]Claim, d *ztv1.Forward) *forwarding {
	f := &forwarding{namespaces: sortedSet(d.GetNamespaces())}
	for _, header := range slices.Sorted(maps.Keys(d.GetHeaders())) {
		if name := d.GetHeaders()[header]; name != subjectClaim.Name && claims[name].Kind == ListClaim {
			f.lists = append(f.lists, ClaimHeader{Header: strings.ToLower(header), Path: claims[name].Path})
		}
	}
	if c := claims[d.GetGroupsClaim()]; c.Kind == ListClaim {
		f.groups = c.Path
	}
	return f
}

func (f *forwarding) reaches(namespace string) bool {
	return f.namespaces == nil || slices.Contains(f.namespaces, namespace)
}

// reachesAll reports whether the namespaces of a route and of all its backends may receive the claims. The proxies of all
// backends get the same login token.
func (f *forwarding) reachesAll(r *route) bool {
	return f.reaches(r.ref.Namespace) && !slices.ContainsFunc(r.services, func(s spec.Ref) bool { return s != (spec.Ref{}) && !f.reaches(s.Namespace) })
}

// apply sets the headers that a workload receives in that workload's copy of the provider.
func (f *forwarding) apply(p *Provider, w *Workload) {
	if !f.reaches(w.Ref.Namespace) {
		p.Headers = nil
		return
	}
	if p.Enforced {
		p.Lists = f.lists
	}
	switch {
	case w.oauth2Proxy == "":
	case p.Name != w.oauth2Provider:
		p.Lists = slices.DeleteFunc(slices.Clone(p.Lists), func(h ClaimHeader) bool { return strings.HasPrefix(h.Header, w.oauth2Proxy+"-") })
	case f.groups != nil:
		groups := ClaimHeader{Header: w.oauth2Proxy + "-groups", Path: f.groups}
		p.Lists = append(slices.DeleteFunc(slices.Clone(p.Lists), func(h ClaimHeader) bool { return h.Header == groups.Header }), groups)
	}
}

// forwardedClaims returns the value of Site.Forwarded.
func (ix *Index) forwardedClaims(gateway spec.Ref, r *route) (out []string) {
	p, ok := ix.providers.Get([]byte(ix.loginProvider(gateway)))
	if !ok || !p.forwarding.reachesAll(r) {
		return nil
	}
	for _, c := range ix.forwardedLists(r, p) {
		out = append(out, logintoken.ListKey(c.Path))
	}
	for _, c := range p.Claims {
		if p.forwards(c) {
			out = append(out, logintoken.ListKey(c.Path))
		}
	}
	return sortedSet(out)
}

// forwardedLists returns the list claims that the backends of a route receive from a provider, sorted by name. The route may be nil.
func (ix *Index) forwardedLists(r *route, p *Provider) (out []Claim) {
	if r == nil || p.forwarding.lists == nil && p.forwarding.groups == nil || !p.forwarding.reachesAll(r) {
		return nil
	}
	backends := map[spec.Ref]bool{}
	for _, at := range ix.backendPorts(r) {
		for _, member := range ix.Resolve(at.service) {
			if !ix.IsGateway(member) { // its providers depend on its routes
				backends[member] = true
			}
		}
	}
	var received []ClaimHeader
	for backend := range backends {
		c, _ := ix.entered(backend)
		for _, at := range ix.providersOf(c) {
			if at.Name == p.Name {
				received = append(received, at.Lists...)
			}
		}
	}
	for _, name := range slices.Sorted(maps.Keys(p.Claims)) {
		c := p.Claims[name]
		if c.Kind == ListClaim && slices.ContainsFunc(received, func(h ClaimHeader) bool { return slices.Equal(h.Path, c.Path) }) {
			out = append(out, c)
		}
	}
	return out
}

// WithWhole returns a copy of a token's claims in which the claim has all of the strings that it has in a provider's claims.
func (c Claim) WithWhole(token, claims map[string]any) map[string]any {
	values := c.ValuesIn(claims)
	if values == nil {
		return token
	}
	return withValue(token, c.Path, anyList(values))
}

// withValue returns a copy of a JSON object, which may be nil, that has a value at a path.
func withValue(object map[string]any, path []string, value any) map[string]any {
	out := map[string]any{}
	if maps.Copy(out, object); len(path) > 1 {
		inner, _ := object[path[0]].(map[string]any)
		value = withValue(inner, path[1:], value)
	}
	out[path[0]] = value
	return out
}
