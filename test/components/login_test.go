//go:build components

package components_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/net/openid"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// adminLogin logs in the user id1 through the provider's login form, as ztctl does. It returns an ID token
// that is bound to key.
func (p *provider) adminLogin(key identity.PrivateKey) string {
	p.t.Helper()
	nonce, err := identity.LoginNonce(key.Public())
	check(p.t, err)
	l := openid.Login{Issuer: p.Issuer, Client: "ztctl", Nonce: nonce, Tell: func(string) {}}
	l.Open = func(address string) error {
		resp, err := http.Get(p.fillIn(newBrowser(p.t), address, "id1").String())
		if err != nil {
			return err
		}
		return resp.Body.Close()
	}
	token, err := l.Token(p.t.Context())
	check(p.t, err)
	return token
}

// TestAdminLogin logs in an admin through a real OpenID provider, and checks that other tokens cannot be used
// to log in. While the provider is down, servers that have cached its keys must still accept logins.
func TestAdminLogin(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	op := newProvider(t, m.Loopback()+":9998")
	other := newProvider(t, m.Loopback()+":9998")
	m.Apply(fmt.Sprintf(`apiVersion: ztmesh.dev/v1alpha1
kind: IdentityProvider
metadata: {namespace: mesh, name: corp}
spec: {issuer: %q, audiences: [ztctl], loginClient: ztctl, jwks: {uri: %q}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Mesh
metadata: {namespace: mesh, name: mesh}
spec: {trustDomain: shop.example, adminLogins: [{users: {provider: corp, subjects: [id1]}, role: viewer}]}
`, op.Issuer, op.JWKSURI) + exception("plaintext-jwks", "") + exception("reserved-address", ", peers: [127.0.0.0/8]"))
	api := ztv1.NewAdminServiceClient(m.Dial(m.Servers[0].Addresses().Admin, nil))
	key, csr := m.NewCSR()
	login := func(token string) (*ztv1.LoginResponse, error) {
		return api.Login(t.Context(), &ztv1.LoginRequest{Token: token, Csr: csr})
	}
	token := op.adminLogin(key)
	resp, err := login(token)
	check(t, err)
	admins, err := ztv1.NewAdminServiceClient(m.Dial(m.Servers[0].Addresses().Admin, m.NewKeyPair(key, resp.Chain))).ListAdmins(t.Context(), &ztv1.ListAdminsRequest{})
	check(t, err)
	if !strings.Contains(fmt.Sprint(admins), "corp/id1") {
		t.Errorf("the login is not in %v", admins)
	}
	_, anotherCSR := m.NewCSR()
	if _, err := api.Login(t.Context(), &ztv1.LoginRequest{Token: token, Csr: anotherCSR}); status.Code(err) != codes.PermissionDenied {
		t.Errorf("the same token with another key: %v", err)
	}
	for what, refused := range map[string]string{
		"another audience": op.login("id1", "web").ID,
		"another issuer":   other.adminLogin(key),
		"an access token":  op.login("id1", "web").Access,
	} {
		if _, err := login(refused); status.Code(err) != codes.PermissionDenied {
			t.Errorf("%s: %v", what, err)
		}
	}
	op.Kill()
	if _, err := login(token); err != nil {
		t.Errorf("while the provider is down: %v", err)
	}
	again := newProvider(t, op.address).adminLogin(key) // the restarted provider has a new signing key
	m.Until("the server has the new key", func() bool { _, err := login(again); return err == nil })
	if _, err := login(token); status.Code(err) != codes.PermissionDenied {
		t.Errorf("a token of the old key: %v", err)
	}
}
