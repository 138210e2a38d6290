package controlplane_test

import (
	"crypto/rand"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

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
