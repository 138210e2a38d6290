package logins

import (
	"cmp"
	"regexp"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/internal/oidcclient"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/store/state"
)

// This file keeps the provider's ID tokens for a gateway from being used as anything else. Whoever has one host's cookie can
// obtain such a token by logging out.

// noncePrefix marks the nonces of gateway logins. It starts like the nonces that bind an admin's token to a key, and no key
// has such a nonce, so servers of every version refuse these tokens for admin logins.
const noncePrefix = "ztmesh-gateway."

// unmarkedNonce matches the nonces of older servers.
var unmarkedNonce = regexp.MustCompile(`^[A-Z2-7]{26}$`)

// changeDelay is how long after a change to a gateway a server may still receive tokens for the former client.
const changeDelay = time.Minute

// logoutHint returns an ID token for the address of a logout, or "" if proxies would accept it as a bearer token. The
// token's own claims decide, because a provider can add audiences to the client's.
func logoutHint(p *policy.Provider, idToken string) string {
	claims := oidcclient.UnverifiedClaims(idToken)
	if claims == nil || slices.ContainsFunc(oidcclient.Values(claims, cmp.Or(p.ClientClaim, "aud")), func(a string) bool { return slices.Contains(p.Audiences, a) }) {
		return ""
	}
	return idToken
}

// clientOf returns the client for which a JWT can be an ID token, or "" if there is none.
func clientOf(claims map[string]any) string {
	audiences := oidcclient.Values(claims, "aud")
	client := cmp.Or(text(claims, "azp"), text(claims, "client_id"), text(claims, "cid"), text(claims, "appid"))
	if client == "" && len(audiences) == 1 {
		return audiences[0]
	}
	if !slices.Contains(audiences, client) {
		return ""
	}
	return client
}

// GatewayOf checks whether a verified JWT could be a gateway's ID token. It returns a description of that gateway, or ""
// if there is none. It does not rely on the nonce, because older servers did not mark it, and refreshed tokens may lack it.
func GatewayOf(st *state.State, v *view.View, t policy.Token) string {
	client := clientOf(t.Claims)
	p, ok := v.Index.Provider(t.Provider)
	if client == "" || !ok {
		return ""
	}
	usesClient := func(d *spec.Document) bool {
		login := d.GetEdgeGateway().GetLogin()
		_, exists := v.Index.Provider(login.GetProvider()) // otherwise, the provider may have been renamed
		return login.GetClient() == client && (login.GetProvider() == p.Name || !exists)
	}
	for d := range v.OfKind(spec.KindEdgeGateway) {
		if usesClient(d) {
			return "gateway " + d.Ref().String()
		}
	}
	issued, _ := t.Claims["iat"].(float64)
	former, complete := formerGateways(st, p.Name, time.Unix(int64(issued), 0).Add(-p.ClockSkew-changeDelay))
	if i := slices.IndexFunc(former, usesClient); i >= 0 {
		return "gateway " + former[i].Ref().String() + " before it was changed or deleted"
	}
	if !complete && (unmarkedNonce.MatchString(text(t.Claims, "nonce")) || st.HasRefreshClient(clientID(p.Issuer, client))) {
		return "a former gateway"
	}
	return ""
}

// formerGateways returns the versions of EdgeGateways that have been replaced or deleted since a time. It also reports
// whether the history reaches back that far, or to the creation of a provider.
func formerGateways(st *state.State, provider string, since time.Time) (out []*spec.Document, complete bool) {
	for r := range st.Revisions(0) {
		if r.GetWhen().AsTime().Before(since) {
			return out, true
		}
		for _, c := range r.GetChanges() {
			k, created := c.GetKey(), len(c.GetBefore()) == 0
			if k.GetKind() == spec.KindIdentityProvider && k.GetName() == provider {
				complete = created
			}
			if k.GetKind() != spec.KindEdgeGateway || created {
				continue
			}
			d, err := spec.Decode(c.GetBefore())
			if err != nil {
				return out, false
			}
			out = append(out, d)
		}
	}
	return out, complete
}
