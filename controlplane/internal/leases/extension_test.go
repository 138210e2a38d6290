package leases

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/internal/wire/leasecall"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
)

// TestAuthorizeExtension presents tokens for anna's tunnel, an hour after it has opened. The server lags behind the leader.
func TestAuthorizeExtension(t *testing.T) {
	const host, lifetime = "wiki.wiki.mesh", 8 * time.Hour
	const invalid, otherUser, otherService = "invalid or has expired", "the issuer and the subject", "another service"
	login := func(b *bed) string { return b.login("anna", host) }
	bearer := func(b *bed) string { return b.bearer("anna") }
	signed := func(issuer, audience string, lifetime time.Duration) func(*bed) string {
		return func(b *bed) string { return b.sign("anna", issuer, audience, lifetime) }
	}
	// with returns a token that has only the given claims besides iss, aud and exp.
	with := func(issuer, audience string, claims map[string]any) func(*bed) string {
		return func(b *bed) string {
			signer := must(jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: jose.JSONWebKey{Key: b.key, KeyID: "k"}}, nil))
			return must(jwt.Signed(signer).Claims(map[string]any{"iss": issuer, "aud": audience, "exp": time.Now().Add(lifetime).Unix()}).Claims(claims).Serialize())
		}
	}
	after := func(change func(*bed), token func(*bed) string) func(*bed) string {
		return func(b *bed) string { change(b); return token(b) }
	}
	apply := func(name, body string) func(*bed) { return func(b *bed) { b.apply(map[string]string{name: body}) } }
	grant := func(users, more string) string {
		return fmt.Sprintf("{from: {gateways: [edge/public], users: {%s}}, to: {services: [wiki], ports: [ssh]}, %s}", users, more)
	}
	issuer, audience := logintoken.Issuer("corp"), logintoken.Audience("edge/public", host)
	secondSession := with(issuer, audience, map[string]any{"sub": "anna", logintoken.SessionClaim: "second", logintoken.UserClaim: "anna", logintoken.SequenceClaim: 6})
	byOID := apply("IdentityProvider mesh/corp", "{issuer: 'https://corp.example', audiences: [api], subjectClaim: oid, jwks: {inline: '$KEYS'}}")
	hasOID := func(sub, oid string) func(*bed) string {
		return with("https://corp.example", "api", map[string]any{"sub": sub, "oid": oid})
	}
	recent := apply("Grant wiki/ssh", grant("provider: corp, maxAge: 5m", ""))
	authenticated := func(ago time.Duration) func(*bed) string {
		return func(b *bed) string {
			return with("https://corp.example", "api", map[string]any{"sub": "anna", "auth_time": time.Now().Add(-ago).Unix()})(b)
		}
	}
	strong := with("https://corp.example", "api", map[string]any{"sub": "anna", "acr": "mfa"})
	needsMFA := apply("Grant wiki/ssh", grant("provider: corp, acr: [mfa]", ""))
	for name, c := range map[string]struct {
		isLogin    bool
		old, newer func(*bed) string
		refusal    string
	}{
		"login":             {true, login, login, ""},
		"another session":   {true, login, secondSession, ""},
		"another user":      {true, login, func(b *bed) string { return b.login("ben", host) }, otherUser},
		"another provider":  {true, login, signed(logintoken.Issuer("other"), audience, lifetime), otherUser},
		"another service":   {true, login, func(b *bed) string { return b.login("anna", "v1.wiki.mesh") }, otherService},
		"another gateway":   {true, login, signed(issuer, logintoken.Audience("edge/other", host), lifetime), otherService},
		"CLI token":         {true, login, signed(issuer, logintoken.CLIAudience("edge/public"), lifetime), otherService},
		"bearer for login":  {true, login, bearer, invalid},
		"expired login":     {true, login, signed(issuer, audience, -time.Second), invalid},
		"shorter login":     {true, login, signed(issuer, audience, time.Hour), "does not outlast"},
		"forged login":      {true, login, func(b *bed) string { return login(b) + "A" }, invalid},
		"no token":          {true, login, func(*bed) string { return "" }, invalid},
		"new login ended":   {true, login, after(func(b *bed) { b.endLogin("edge/public", "second", 6) }, secondSession), invalid},
		"old login ended":   {true, login, after(func(b *bed) { b.endLogin("edge/public", "anna-session", 5) }, secondSession), "already lost"},
		"blocked":           {true, login, after(apply("Block mesh/b", "{users: {provider: corp, subjects: [anna]}, reason: r}"), login), "already lost"},
		"limited Grant":     {true, login, after(apply("Grant wiki/ssh", grant("provider: corp", "until: '2000-01-01T02:00:00Z'")), login), ""},
		"bearer":            {false, bearer, bearer, ""},
		"login for bearer":  {false, bearer, login, invalid},
		"another bearer":    {false, bearer, func(b *bed) string { return b.bearer("ben") }, otherUser},
		"another issuer":    {false, bearer, after(apply("Grant wiki/other", grant("provider: other", "")), signed("https://other.example", "api", lifetime)), otherUser},
		"another audience":  {false, bearer, signed("https://corp.example", "other", lifetime), invalid},
		"within clock skew": {false, bearer, signed("https://corp.example", "api", -time.Second), invalid},
		"no subject":        {false, with("https://corp.example", "api", map[string]any{}), with("https://corp.example", "api", map[string]any{}), otherUser},
		"same oid":          {false, after(byOID, hasOID("a", "anna")), hasOID("b", "anna"), ""},
		"another oid":       {false, after(byOID, hasOID("a", "anna")), hasOID("a", "ben"), otherUser},
		"recent":            {false, after(recent, bearer), authenticated(time.Minute), ""},
		"not recent":        {false, after(recent, bearer), authenticated(time.Hour), "no grant allows"},
		"weaker":            {false, after(needsMFA, strong), bearer, "no grant allows"},
		"briefer access":    {false, after(needsMFA, strong), after(apply("Grant wiki/brief", grant("provider: corp", "until: '2000-01-01T02:00:00Z'")), bearer), "ends sooner"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				b := newBed(t)
				b.lagging = true
				lease := &edgev1.Lease{Started: timestamppb.Now(), Service: "wiki/wiki", Port: "ssh", Kind: leasecall.Tunnel}
				if c.isLogin {
					lease.LoginToken = c.old(b)
				} else {
					lease.BearerToken = c.old(b)
				}
				time.Sleep(time.Hour)
				token := c.newer(b)
				resp := must(b.AuthorizeExtension(t.Context(), public, &edgev1.AuthorizeExtensionRequest{Lease: lease, Token: token}))
				if c.refusal != "" {
					if !strings.Contains(resp.GetRefusal(), c.refusal) || resp.GetLease() != nil {
						t.Errorf("got the refusal %q and the lease %v, want only the refusal %q", resp.GetRefusal(), resp.GetLease(), c.refusal)
					}
					return
				}
				got := resp.GetLease()
				if got.GetLoginToken()+got.GetBearerToken() != token || !resp.GetExpires().AsTime().Equal(time.Now().Add(lifetime)) {
					t.Fatalf("got the refusal %q and the expiration %v, want a lease with the new token", resp.GetRefusal(), resp.GetExpires())
				}
				a, want := b.connect(public, &edgev1.HoldLeasesRequest{}), ""
				if until := resp.GetVerdict().GetUntil(); until != nil {
					want = "ssh=grant@" + until.AsTime().Format(time.TimeOnly)
				}
				a.open(map[string]*edgev1.Lease{"ssh": got})
				a.want(want)
			})
		})
	}
}
