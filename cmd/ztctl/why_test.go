package main

import (
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestWhyContactsProvider checks that a diagnosis notices when the identity provider's loopback address loses its Exception.
func TestWhyContactsProvider(t *testing.T) {
	t.Parallel()
	w := edgetest.New(t, edgetest.Config{Mesh: mesh.Config{Servers: 1}})
	await := func(state, text string) {
		t.Helper()
		w.Until("the login check is "+state, func() bool {
			resp, _ := w.Admin().Why(t.Context(), &ztv1.WhyRequest{Caller: edgetest.Gateway, Request: edgetest.WikiURL + "/"})
			return slices.ContainsFunc(resp.GetChecks(), func(c *ztv1.WayCheck) bool {
				return c.Part == "login" && c.State == state && strings.Contains(c.Message+c.Hint, text)
			})
		})
	}
	await("ok", "people log in")
	w.Change(map[string]string{
		"IdentityProvider mesh/corp": `{issuer: $ISSUER, audiences: [api], claims: [{name: groups, kind: list}], jwks: {inline: '{"keys": [{"kty": "EC", ` +
			`"crv": "P-256", "x": "f83OJ3D2xF1Bg8vub9tLe1gHMzV76e8Tus9uPHvRVEU", "y": "x_FEzRu9m36HLN_tue659LNpXW6pCyStikYjKIWI5a0"}]}'}}`,
		"Exception mesh/corp": "",
	})
	await("wrong", `"finding: reserved-address", "subject: mesh/corp"`)
}
