package policy

import (
	"fmt"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// gateway warns if the ID tokens of a gateway's login are also valid bearer tokens.
func (l *linter) gateway(g *Gateway) bool {
	if l.ix.acceptsIDTokens(g) {
		l.add(spec.WarnLoginAudience, spec.KindEdgeGateway, g.Ref, "spec.login.client",
			fmt.Sprintf("client %q is one of the audiences of provider %s, so the gateway's ID tokens are also valid bearer tokens", g.login.Client, g.login.Provider),
			"Register a separate client for the gateway. Until then, logouts omit the ID token, so the provider may ask for a confirmation or keep its session.")
	}
	l.gatewayCertificates(g)
	l.openEgress(g)
	return true
}

// provider is like gateway, for the owners of the provider.
func (l *linter) provider(ref spec.Ref) {
	l.ix.Gateways(func(g *Gateway) bool {
		if l.ix.acceptsIDTokens(g) && g.login.Provider == ref.Name {
			l.add(spec.WarnLoginAudience, spec.KindIdentityProvider, ref, "spec.audiences",
				fmt.Sprintf("audience %q is the login client of gateway %s, so that gateway's ID tokens are also valid bearer tokens", g.login.Client, g.Ref),
				"Remove the audience, or give the gateway a separate client. Until then, admins cannot log in with a token file for this audience.")
		}
		return true
	})
}

func (ix *Index) acceptsIDTokens(g *Gateway) bool {
	if g.login == nil {
		return false
	}
	p, ok := ix.Provider(g.login.Provider)
	return ok && slices.Contains(p.Audiences, g.login.Client)
}
