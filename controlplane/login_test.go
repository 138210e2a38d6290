package controlplane_test

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// provider is an identity provider whose public keys are inlined in the spec.
type provider struct {
	t      testing.TB
	key    *ecdsa.PrivateKey
	signer jose.Signer
}

func newProvider(t testing.TB) *provider {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: key}, nil)
	if err != nil {
		t.Fatal(err)
	}
	return &provider{t, key, signer}
}

// token returns a JWT for subject with additional claims. The JWT is valid for one minute.
func (p *provider) token(subject string, more map[string]any) string {
	p.t.Helper()
	claims := map[string]any{"iss": "https://login.example", "aud": "ztmesh", "sub": subject, "exp": time.Now().Add(time.Minute).Unix()}
	for k, v := range more {
		claims[k] = v
	}
	payload, err := json.Marshal(claims)
	if err != nil {
		p.t.Fatal(err)
	}
	signed, err := p.signer.Sign(payload)
	if err != nil {
		p.t.Fatal(err)
	}
	text, err := signed.CompactSerialize()
	if err != nil {
		p.t.Fatal(err)
	}
	return text
}

// spec returns the YAML for the provider and for a Mesh with the given adminLogins entries.
func (p *provider) spec(entries ...string) string {
	p.t.Helper()
	keys, err := json.Marshal(jose.JSONWebKeySet{Keys: []jose.JSONWebKey{{Key: p.key.Public()}}})
	if err != nil {
		p.t.Fatal(err)
	}
	logins := ""
	if len(entries) > 0 {
		logins = ", adminLogins: [" + strings.Join(entries, ", ") + "]"
	}
	return fmt.Sprintf(`apiVersion: ztmesh.dev/v1alpha1
kind: IdentityProvider
metadata: {namespace: mesh, name: corp}
spec: {issuer: "https://login.example", audiences: [ztmesh, shop], loginClient: ztmesh, jwks: {inline: '%s'}, claims: [{name: groups, kind: list}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Mesh
metadata: {namespace: mesh, name: mesh}
spec: {trustDomain: %s%s}
`, keys, trustDomain, logins)
}

// login logs in at a server and returns the credential.
func (c *cluster) login(s *mesh.Server, token string) (*ztv1.LoginResponse, *identity.KeyPair, error) {
	c.t.Helper()
	key, csr := c.NewCSR()
	resp, err := c.as(s, nil).Login(c.ctx(), &ztv1.LoginRequest{Token: token, Csr: csr})
	if err != nil {
		return nil, nil, err
	}
	return resp, c.NewKeyPair(key, resp.Chain), nil
}

const (
	sreAdmins   = `{users: {provider: corp, claims: {groups: [sre]}}, role: admin, lifetime: 1h}`
	devEditors  = `{users: {provider: corp, claims: {groups: [dev]}}, role: editor, namespaces: [shop]}`
	billEditors = `{users: {provider: corp, subjects: [ben]}, role: editor, namespaces: [billing]}`
)

// TestLogin checks which permissions a login grants, and that a spec change, a Block or a logout revokes
// them.
func TestLogin(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	p := newProvider(t)
	c.Apply(p.spec(sreAdmins, devEditors, billEditors) + "---" + shop)
	follower := c.Others(c.Leader())[0]

	anna, pair, err := c.login(follower, p.token("anna", map[string]any{"groups": []string{"sre"}, "email": "Anna.Lee@corp.example"}))
	c.check(err)
	if anna.Role != "admin" || !strings.HasPrefix(anna.Name, "anna-lee-") {
		t.Errorf("anna is %v", anna)
	}
	if left := time.Until(anna.NotAfter.AsTime()); left > time.Hour || left < 50*time.Minute {
		t.Errorf("the certificate ends in %s", left)
	}
	admins, err := c.as(follower, pair).ListAdmins(c.ctx(), &ztv1.ListAdminsRequest{})
	c.check(err)
	found := false
	for _, a := range admins.Admins {
		found = found || a.Name == anna.Name && a.Login == "corp/anna" && a.Expires != nil
	}
	if !found {
		t.Errorf("the login is not in %v", admins.Admins)
	}

	ben, benPair, err := c.login(c.Leader(), p.token("ben", map[string]any{"groups": []string{"dev"}}))
	c.check(err)
	if got := ben.Role + " " + strings.Join(ben.Namespaces, ","); got != "editor billing,shop" {
		t.Errorf("ben is %s", got)
	}
	asBen := c.as(c.Leader(), benPair)
	_, err = asBen.Apply(c.ctx(), applyRequest(workload("billing", "bills")))
	c.check(err)

	// The spec revokes access to one namespace.
	c.Apply(p.spec(sreAdmins, devEditors))
	c.Until("ben has lost a namespace", func() bool {
		_, err := asBen.Apply(c.ctx(), applyRequest(workload("billing", "bills2")))
		return status.Code(err) == codes.PermissionDenied
	})
	_, err = asBen.Apply(c.ctx(), applyRequest(workload("shop", "more")))
	c.check(err)
	c.Apply(p.spec(sreAdmins))
	c.Until("ben has no rights left", func() bool {
		_, err := asBen.ListAdmins(c.ctx(), &ztv1.ListAdminsRequest{})
		return status.Code(err) == codes.PermissionDenied
	})

	// A second login by the same person has its own key, and logging out revokes only that key.
	_, second, err := c.login(c.Leader(), p.token("anna", map[string]any{"groups": []string{"sre"}, "email": "anna.lee@corp.example"}))
	c.check(err)
	_, err = c.as(c.Leader(), second).Logout(c.ctx(), &ztv1.LogoutRequest{})
	c.check(err)
	_, err = c.as(c.Leader(), second).ListAdmins(c.ctx(), &ztv1.ListAdminsRequest{})
	c.refused(codes.PermissionDenied, err)
	_, err = c.as(c.Leader(), pair).ListAdmins(c.ctx(), &ztv1.ListAdminsRequest{})
	c.check(err)

	c.Apply(p.spec(sreAdmins) + `---
apiVersion: ztmesh.dev/v1alpha1
kind: Block
metadata: {namespace: mesh, name: anna}
spec: {users: {provider: corp, subjects: [anna]}, reason: left}
`)
	c.Until("anna is blocked", func() bool {
		_, err := c.as(c.Leader(), pair).ListAdmins(c.ctx(), &ztv1.ListAdminsRequest{})
		return status.Code(err) == codes.PermissionDenied
	})
}

// TestRefusedLogins checks that a rejected login reveals nothing to the caller, and that the server that
// received the request logs the reason.
func TestRefusedLogins(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	p := newProvider(t)
	c.Apply(p.spec(sreAdmins))
	s := c.Others(c.Leader())[0]
	key, csr := c.NewCSR()
	der, err := x509.MarshalPKIXPublicKey(key.Public())
	c.check(err)
	hash := sha256.Sum256(der)
	sre := map[string]any{"groups": []string{"sre"}}
	with := func(k string, v any) map[string]any { return map[string]any{"groups": []string{"sre"}, k: v} }
	for _, refused := range []struct{ token, why string }{
		{p.token("ben", map[string]any{"groups": []string{"dev"}}), "corp/ben does not match any entry in Mesh.adminLogins"},
		{p.token("anna", with("aud", "other")), "audience"},
		{p.token("anna", with("aud", []string{"shop"})), "was not issued to the loginClient of provider corp"},
		{p.token("anna", with("exp", 1)), "expired"},
		{p.token("anna", with("iss", "https://elsewhere.example")), "no identity provider has the issuer"},
		{newProvider(t).token("anna", sre), "none of the provider's keys verifies the signature"},
		{p.token("anna", with("nonce", "ztmesh-AAAA")), "was issued for a different key"},
		{p.token("", sre), "has no sub"},
		{"x", "is not a JWT"},
	} {
		_, err := c.as(s, nil).Login(c.ctx(), &ztv1.LoginRequest{Token: refused.token, Csr: csr})
		if text := c.refused(codes.PermissionDenied, err); text != "evidence refused" {
			t.Errorf("the caller learns %q", text)
		}
		c.Until(refused.why, func() bool { return strings.Contains(c.refusals(s), refused.why) })
	}
	nonce := "ztmesh-" + base64.RawURLEncoding.EncodeToString(hash[:])
	_, err = c.as(s, nil).Login(c.ctx(), &ztv1.LoginRequest{Token: p.token("anna", with("nonce", nonce)), Csr: csr})
	c.check(err)
}

// refusals returns a server's log of rejected calls.
func (c *cluster) refusals(s *mesh.Server) string {
	c.t.Helper()
	stream, err := s.Admin().ReadRefusals(c.ctx(), &ztv1.ReadRefusalsRequest{})
	c.check(err)
	var out strings.Builder
	for {
		resp, err := stream.Recv()
		if err != nil {
			return out.String()
		}
		for _, line := range resp.Lines {
			out.Write(line)
		}
	}
}

// TestBreakGlass checks that, once admin logins are configured, the first use of a long-lived certificate is
// logged, even for a read.
func TestBreakGlass(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	uses := func() (n int) {
		t.Helper()
		resp, err := c.Admin().ListAudit(c.ctx(), &ztv1.ListAuditRequest{PageSize: 1000})
		c.check(err)
		for _, r := range resp.Records {
			for _, about := range r.Resources {
				if about.Kind == "BreakGlass" {
					n++
				}
			}
		}
		return n
	}
	if n := uses(); n != 0 {
		t.Fatalf("%d uses before there are logins", n)
	}
	p := newProvider(t)
	c.Apply(p.spec(sreAdmins))
	first := uses()
	if again := uses(); first != 1 || again != 1 {
		t.Errorf("%d uses, then %d", first, again)
	}
	_, pair, err := c.login(c.Servers[0], p.token("anna", map[string]any{"groups": []string{"sre"}}))
	c.check(err)
	_, err = c.as(c.Servers[0], pair).ListAdmins(context.Background(), &ztv1.ListAdminsRequest{})
	c.check(err)
	if n := uses(); n != 1 {
		t.Errorf("%d uses after a login", n)
	}
	if n := c.Servers[0].Metric("zt_api_break_glass_total"); n != 1 {
		t.Errorf("the metric is %v", n)
	}
}

// gatewayWithClient returns the documents of the namespace "edge". The gateway is missing if the client is empty.
func gatewayWithClient(client string) string {
	text := `---
{apiVersion: ztmesh.dev/v1alpha1, kind: Credential, metadata: {namespace: edge, name: site}, spec: {hosts: [login.corp.example], certificate: {}}}
`
	if client == "" {
		return text
	}
	return text + fmt.Sprintf(`---
{apiVersion: ztmesh.dev/v1alpha1, kind: EdgeGateway, metadata: {namespace: edge, name: public},
 spec: {listeners: [{host: login.corp.example, certificate: site}], login: {provider: corp, host: login.corp.example, client: %s}}}
`, client)
}

func TestGatewayClientAmongAudiences(t *testing.T) {
	t.Parallel()
	c, p := newCluster(t, 1, nil), newProvider(t)
	warns := func(what, text string, want bool) {
		t.Helper()
		warnings := c.Submit(text).GetWarnings()
		if got := slices.ContainsFunc(warnings, func(w *ztv1.Problem) bool { return w.GetCode() == spec.WarnLoginAudience }); got != want {
			t.Errorf("%s: got the warnings %v, want %s: %v", what, warnings, spec.WarnLoginAudience, want)
		}
	}
	rejects := func(what, text string) {
		t.Helper()
		_, err := c.Admin().Apply(c.ctx(), &ztv1.ApplyRequest{Files: []*ztv1.File{{Name: "edge.yaml", Content: []byte(text)}}})
		if details := fmt.Sprint(status.Convert(err).Details()); !strings.Contains(details, spec.CodeLoginAudience) {
			t.Errorf("%s: got %v with %s, want %s", what, err, details, spec.CodeLoginAudience)
		}
	}
	c.Apply(p.spec(sreAdmins))
	rejects("a new gateway with an audience as its client", gatewayWithClient("shop"))
	warns("a gateway with its own client", gatewayWithClient("edge"), false)
	rejects("changing the client to an audience", gatewayWithClient("ztmesh"))
	warns("adding the client to the audiences", strings.Replace(p.spec(sreAdmins), "[ztmesh, shop]", "[ztmesh, shop, edge]", 1), true)
	warns("applying the stored gateway again", gatewayWithClient("edge"), true)
	warns("changing another field", strings.Replace(gatewayWithClient("edge"), "client: edge", "client: edge, lifetime: 1h", 1), true)
	warns("removing the audience", p.spec(sreAdmins), false)
}

func TestGatewayTokenIsNoAdminLogin(t *testing.T) {
	t.Parallel()
	c, p := newCluster(t, 1, nil), newProvider(t)
	key, csr := c.NewCSR()
	bound, err := identity.LoginNonce(key.Public())
	c.check(err)
	logsIn := func(what string, want bool, claims map[string]any) {
		t.Helper()
		if claims["groups"] = []string{"sre"}; claims["iat"] == nil {
			claims["iat"] = time.Now().Unix()
		}
		if _, err := c.as(c.Leader(), nil).Login(c.ctx(), &ztv1.LoginRequest{Token: p.token("anna", claims), Csr: csr}); (err == nil) != want {
			t.Errorf("logging in with %s: got the error %v, want success: %v", what, err, want)
		}
	}
	c.Apply(strings.Replace(p.spec(sreAdmins), "loginClient: ztmesh, ", "", 1) + gatewayWithClient("shop"))
	for _, client := range []string{"shop", "edge", ""} { // the gateway is unchanged, changed and deleted
		c.Apply(gatewayWithClient(client))
		when := fmt.Sprintf(" while the gateway's client is %q", client)
		logsIn("the token of an older server's login"+when, false, map[string]any{"aud": "shop", "nonce": rand.Text()})
		logsIn("the token of a refresh"+when, false, map[string]any{"aud": "shop"})
		logsIn("a token with an added audience"+when, false, map[string]any{"aud": []string{"ztmesh", "shop"}, "azp": "shop"})
		logsIn("a token that is bound to the key"+when, true, map[string]any{"aud": "shop", "nonce": bound})
		logsIn("another client's token"+when, true, map[string]any{"nonce": rand.Text()})
		logsIn("another client's token for both audiences"+when, true, map[string]any{"aud": []string{"ztmesh", "shop"}, "azp": "ztmesh"})
	}
	c.Until("the refusal names the gateway", func() bool { return strings.Contains(c.refusals(c.Leader()), "the client of gateway edge/public") })
	logsIn("a token that was issued long after the change", true, map[string]any{"aud": "shop", "iat": time.Now().Add(time.Hour).Unix()})
}

// loginAs logs in at the first server as a member of some groups, and returns a client for the login.
func (c *cluster) loginAs(p *provider, subject string, groups ...string) ztv1.AdminServiceClient {
	c.t.Helper()
	_, pair, err := c.login(c.Servers[0], p.token(subject, map[string]any{"groups": groups, "exp": time.Now().Add(24 * time.Hour).Unix()}))
	c.check(err)
	return c.as(c.Servers[0], pair)
}

// addedBy adds an admin on behalf of another admin, and returns a client for the new admin.
func (c *cluster) addedBy(by ztv1.AdminServiceClient, name, role string) ztv1.AdminServiceClient {
	c.t.Helper()
	key, csr := c.NewCSR()
	resp, err := by.AddAdmin(c.ctx(), &ztv1.AddAdminRequest{Name: name, Role: role, Csr: csr})
	c.check(err)
	return c.as(c.Servers[0], c.NewKeyPair(key, resp.Chain))
}

func (c *cluster) hasAccess(as ztv1.AdminServiceClient) bool {
	return second(as.ListAdmins(c.ctx(), &ztv1.ListAdminsRequest{})) == nil
}

func (c *cluster) tokenIDs() (ids []string) {
	c.t.Helper()
	resp, err := c.Admin().ListTokens(c.ctx(), &ztv1.ListTokensRequest{})
	c.check(err)
	for _, t := range resp.Tokens {
		ids = append(ids, t.Id)
	}
	return ids
}

// TestNothingOutlastsALogin checks that a login's key, admins and server tokens expire with the login, even if
// the user logs in again, and that a login cannot extend the access of a permanent admin.
func TestNothingOutlastsALogin(t *testing.T) {
	t.Parallel()
	c, ahead := newClockedCluster(t)
	p := newProvider(t)
	c.Submit(p.spec(sreAdmins) + "---" + shop)
	c.addAdmin("ed", "editor", "shop", "bank")
	first := c.loginAs(p, "anna", "sre") // valid for an hour
	ahead.Store(int64(40 * time.Minute))
	later := c.loginAs(p, "anna", "sre")

	child := c.addedBy(first, "child", "admin")
	grandchild := c.addedBy(child, "grandchild", "viewer")
	server, err := first.CreateToken(c.ctx(), &ztv1.CreateTokenRequest{Server: true})
	c.check(err)
	workload, err := first.CreateToken(c.ctx(), &ztv1.CreateTokenRequest{Workload: "shop/web"})
	c.check(err)
	info, err := grandchild.GetServerInfo(c.ctx(), &ztv1.GetServerInfoRequest{})
	c.check(err)
	if you := info.You; you.Role != "viewer" || you.AddedBy != "child" || you.AddedByLogin != "corp/anna" || you.Expires == nil {
		t.Errorf("the admin that was added through a login is %v", you)
	}

	_, csr := c.NewCSR()
	for what, req := range map[string]*ztv1.AddAdminRequest{
		"a key for an admin":  {Name: "admin", Role: "admin", Csr: csr},
		"a key for an editor": {Name: "ed", Role: "editor", Namespaces: []string{"shop"}, Csr: csr},
		"a greater role":      {Name: "ed", Role: "admin"},
		"reading everything":  {Name: "ed", Role: "viewer"},
		"another namespace":   {Name: "ed", Role: "editor", Namespaces: []string{"mesh"}},
	} {
		for _, by := range []ztv1.AdminServiceClient{first, child} {
			if _, err := by.AddAdmin(c.ctx(), req); status.Code(err) != codes.PermissionDenied {
				t.Errorf("%s: %v", what, err)
			}
		}
	}
	c.check(second(first.AddAdmin(c.ctx(), &ztv1.AddAdminRequest{Name: "ed", Role: "editor", Namespaces: []string{"shop"}})))
	key, csr := c.NewCSR()
	added, err := first.AddAdmin(c.ctx(), &ztv1.AddAdminRequest{Name: "renewer", Role: "admin", Csr: csr})
	c.check(err)
	_, err = c.as(c.Servers[0], c.NewKeyPair(key, added.Chain)).RenewAdmin(c.ctx(), &ztv1.RenewAdminRequest{Csr: csr})
	c.refused(codes.FailedPrecondition, err)

	ahead.Store(int64(70 * time.Minute))
	for who, as := range map[string]ztv1.AdminServiceClient{"the first key": first, "the added admin": child, "the admin's admin": grandchild} {
		if c.hasAccess(as) {
			t.Errorf("%s has outlasted the login", who)
		}
	}
	if !c.hasAccess(later) {
		t.Error("the later login has ended too")
	}
	if got := c.tokenIDs(); slices.Contains(got, server.Info.Id) || !slices.Contains(got, workload.Info.Id) {
		t.Errorf("the valid tokens are %v, want only the workload's token %s", got, workload.Info.Id)
	}
}

// TestALoginEndsWithAllThatItCreated checks each way to end a login. The admins and join tokens that were
// created with an earlier login of the same user end too.
func TestALoginEndsWithAllThatItCreated(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	p := newProvider(t)
	for subject, end := range map[string]func(login ztv1.AdminServiceClient){
		"logout": func(login ztv1.AdminServiceClient) { c.check(second(login.Logout(c.ctx(), &ztv1.LogoutRequest{}))) },
		"logout-with-other-groups": func(login ztv1.AdminServiceClient) {
			c.check(second(c.loginAs(p, "logout-with-other-groups", "sre", "dev").Logout(c.ctx(), &ztv1.LogoutRequest{})))
		},
		"removal": func(login ztv1.AdminServiceClient) {
			info, err := login.GetServerInfo(c.ctx(), &ztv1.GetServerInfoRequest{})
			c.check(err)
			c.removeAdmin(info.You.Name)
		},
		"demotion": func(ztv1.AdminServiceClient) { c.Submit(p.spec(devEditors)) },
		"block": func(login ztv1.AdminServiceClient) {
			c.check(second(c.Admin().Block(c.ctx(), blockRequest("mesh", "b", &ztv1.Block{Users: &ztv1.BlockedUsers{Provider: "corp", Subjects: []string{"block"}}}))))
			_, err := login.Unblock(c.ctx(), &ztv1.UnblockRequest{Namespace: "mesh", Name: "b"})
			c.refused(codes.PermissionDenied, err)
		},
	} {
		c.Submit(p.spec(sreAdmins, devEditors) + "---" + shop)
		first := c.loginAs(p, subject, "sre")
		child := c.addedBy(first, subject+"-1", "admin")
		grandchild := c.addedBy(child, subject+"-2", "admin")
		for _, by := range []ztv1.AdminServiceClient{first, grandchild} {
			c.check(second(by.CreateToken(c.ctx(), &ztv1.CreateTokenRequest{Server: true})))
			c.check(second(by.CreateToken(c.ctx(), &ztv1.CreateTokenRequest{Workload: "shop/web"})))
		}
		end(c.loginAs(p, subject, "sre"))
		if c.hasAccess(child) || c.hasAccess(grandchild) {
			t.Errorf("%s: an admin that the login added still has access", subject)
		}
		c.Until(subject+" to revoke all join tokens", func() bool { return len(c.tokenIDs()) == 0 })
	}

	// A login with fewer permissions cannot revoke a join token by logging out, and neither can another user.
	c.Submit(p.spec(sreAdmins, devEditors))
	c.check(second(c.loginAs(p, "ci", "sre").CreateToken(c.ctx(), &ztv1.CreateTokenRequest{Server: true})))
	c.check(second(c.loginAs(p, "ci", "dev").Logout(c.ctx(), &ztv1.LogoutRequest{})))
	c.check(second(c.loginAs(p, "anna", "sre").Logout(c.ctx(), &ztv1.LogoutRequest{})))
	if len(c.tokenIDs()) != 1 {
		t.Error("another login's logout revoked the token")
	}
}

// TestOnlyAdminsChangeTrust checks that an editor of the namespace mesh cannot change who administers the mesh
// or whom the mesh trusts, with any kind of request, but can change everything else.
func TestOnlyAdminsChangeTrust(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	p := newProvider(t)
	before := c.Submit(p.spec(devEditors)).Revision
	const blocked = `{users: {provider: corp, subjects: [mal]}, reason: r, until: "2099-01-01T00:00:00Z"}`
	cluster := document("IdentityProvider", "mesh", "pods", `{issuer: "https://k8s.example", audiences: [zt], jwks: {uri: "https://k8s.example/keys"}}`)
	current := strings.Replace(p.spec(sreAdmins), "adminLogins:", "kubernetes: [{name: east, provider: pods}], adminLogins:", 1) +
		cluster + document("Block", "mesh", "mal", blocked)
	c.Submit(current)
	users := &ztv1.BlockedUsers{Provider: "corp", Subjects: []string{"eve"}}
	ed := c.as(c.Servers[0], c.addAdmin("ed", "editor", "mesh"))
	c.check(second(ed.Block(c.ctx(), blockRequest("mesh", "eve", &ztv1.Block{Users: users}))))

	edit := func(from, to string) string {
		t.Helper()
		if !strings.ContainsAny(from, ":/[") {
			t.Fatalf("%q can also occur in the provider's random key; include the field's name", from)
		}
		if n := strings.Count(current, from); n != 1 {
			t.Fatalf("the spec contains %q %d times, want once", from, n)
		}
		return strings.Replace(current, from, to, 1)
	}
	withField := func(field string) string { return edit("adminLogins:", field+", adminLogins:") }
	denied := func(what string, err error) {
		t.Helper()
		if status.Code(err) != codes.PermissionDenied || !strings.Contains(err.Error(), "only the admin role") {
			t.Errorf("%s: %v %v", what, err, problemsOf(err))
		}
	}
	partner, err := identity.NewRoot("ally.example", identity.Signing{Now: time.Now, Log: func(identity.Issuance) error { return nil }})
	c.check(err)
	bundle := strings.ReplaceAll(string(identity.EncodeDER([][]byte{partner.Certificate().Raw})), "\n", `\n`)
	keys := func(p *provider) string { return strings.Split(p.spec(), "'")[1] }
	for what, spec := range map[string]string{
		"a login":              edit("[sre]", "[sre, dev]"),
		"a login's lifetime":   edit("lifetime: 1h", "lifetime: 24h"),
		"the provider's keys":  edit(keys(p), keys(newProvider(t))),
		"a claim's source":     edit("kind: list", "kind: list, path: [nickname]"),
		"the login client":     edit("loginClient: ztmesh", "loginClient: shop"),
		"the cluster's keys":   edit("k8s.example/keys", "evil.example/keys"),
		"an owned namespace":   edit("provider: pods", "provider: pods, owns: [shop]"),
		"the pods' namespaces": edit("provider: pods", "provider: pods, podsBelongTo: {evil: shop}"),
		"federation":           withField(`federation: [{trustDomain: ally.example, bundle: "` + bundle + `"}]`),
		"an alias":             withField("trustDomainAliases: [old.example]"),
		"SPIRE":                withField(`spire: {server: "spire.example:8081"}`),
		"the root rotation":    withField("rootRotation: manual"),
		"the collector":        withField("tracing: {collector: https://otel.example}"),
		"expired instances":    withField("returnWithin: 24h"),
		"the routing mode":     withField("routing: name"),
		"a shorter Block":      edit(`until: "2099`, `until: "2098`),
		"a narrower Block":     edit("[mal]", "[someone]"),
	} {
		for _, req := range []*ztv1.ApplyRequest{{}, {Merge: true}, {Shadow: true}, {DryRun: true}} {
			req.Files = applyRequest(spec).Files
			denied(what, second(ed.Apply(c.ctx(), req)))
		}
	}
	denied("deleting a Block", second(ed.Apply(c.ctx(), applyRequest(edit(document("Block", "mesh", "mal", blocked), "")))))
	denied("deleting everything", second(ed.Apply(c.ctx(), &ztv1.ApplyRequest{Empties: []string{"mesh"}})))
	denied("a rollback", second(ed.Rollback(c.ctx(), &ztv1.RollbackRequest{Revision: before})))
	denied("an unblock", second(ed.Unblock(c.ctx(), &ztv1.UnblockRequest{Namespace: "mesh", Name: "eve"})))
	denied("replacing a Block", second(ed.Block(c.ctx(), blockRequest("mesh", "eve", &ztv1.Block{Users: users, Until: until(time.Minute)}))))

	for what, spec := range map[string]string{
		"settings":           withField(`svidTTL: 1h, maxConnectionAge: 1h, virtualCIDR: 240.1.0.0/16, jwtTTL: 10m, decisions: {samplePercent: 5}, acceptExternal: [a/b], accessLog: errors`),
		"a cluster's domain": edit("provider: pods}", "provider: pods, domain: east.local}, {name: west, domain: west.local}"),
		"a claim for Grants": edit("kind: list}", "kind: list}, {name: tenant}"),
		"the order of lists": edit("[ztmesh, shop]", "[shop, ztmesh]"),
		"a Block's name":     edit("name: mal", "name: renamed"),
		"the same routing":   withField("routing: address"),
		"another provider":   current + strings.NewReplacer("pods", "customers", "k8s", "customers").Replace(cluster),
	} {
		if _, err := ed.Apply(c.ctx(), applyRequest(spec)); err != nil {
			t.Errorf("%s: %v %v", what, err, problemsOf(err))
		}
	}
	c.check(second(c.Admin().Unblock(c.ctx(), &ztv1.UnblockRequest{Namespace: "mesh", Name: "eve"})))
}

// TestNewAdminOnTheServer checks that an operator on the leader's host can replace a lost admin credential.
func TestNewAdminOnTheServer(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	dir := c.Servers[0].Dir
	c.check(os.WriteFile(dir+"/new-admin", nil, 0o600))
	c.Until("a new credential", func() bool {
		x, err := client.LoadContext(dir+".admin.yaml", "")
		return err == nil && strings.HasPrefix(x.Name, "recovered-")
	})
	recovered, err := client.Open(dir+".admin.yaml", "", client.Options{})
	c.check(err)
	defer recovered.Close()
	c.check(second(recovered.RemoveAdmin(c.ctx(), &ztv1.RemoveAdminRequest{Name: "admin"}))) // requires another permanent admin
}
