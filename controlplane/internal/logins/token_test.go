package logins

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

const wikiSite = `
{apiVersion: ztmesh.dev/v1alpha1, kind: IdentityProvider, metadata: {namespace: mesh, name: corp},
 spec: {issuer: "https://id.example", audiences: [wiki], jwks: {uri: "https://id.example/keys"}, claims: [{name: groups, kind: list}]}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Credential, metadata: {namespace: edge, name: wild}, spec: {hosts: ["*.corp.example"], certificate: {}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: EdgeGateway, metadata: {namespace: edge, name: public},
 spec: {listeners: [{host: "*.corp.example", namespaces: [wiki], certificate: wild}], login: {provider: corp, host: login.corp.example, client: edge}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: wiki, name: wiki}, spec: {serves: [{name: http, port: 8080, protocol: http}]}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: EdgeRoute, metadata: {namespace: wiki, name: wiki},
 spec: {gateways: [edge/public], hosts: [wiki.corp.example], rules: [{to: [{service: wiki}]}]}}
`

// TestTokenSize issues tokens for a user with 200 groups, each of which has a grant.
func TestTokenSize(t *testing.T) {
	key, _ := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	s, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: jose.JSONWebKey{Key: key, KeyID: "12345678"}}, nil)
	if err != nil {
		t.Fatal(err)
	}
	site, problems := spec.Parse([]spec.File{{Name: "wiki.yaml", Content: []byte(wikiSite)}})
	if problems != nil {
		t.Fatal(problems)
	}
	ownPath := func(i int, g *ztv1.Grant) { g.To.Paths = []string{fmt.Sprint("/", i)} }
	for name, c := range map[string]struct {
		change func(int, *ztv1.Grant)
		want   []int // the groups in the token; nil if it is too large
	}{
		"equal grants": {func(int, *ztv1.Grant) {}, []int{0}},
		"two effects":  {func(i int, g *ztv1.Grant) { ownPath(i/100, g) }, []int{0, 100}},
		"one grant covers the others": {func(i int, g *ztv1.Grant) {
			if i != 70 {
				ownPath(i, g)
			}
		}, []int{70}},
		"the last expiration": {func(i int, g *ztv1.Grant) { g.Until = &timestamppb.Timestamp{Seconds: 4e9 + int64(i%151)} }, []int{150}},
		"a shadow grant or a stronger login covers nothing": {func(i int, g *ztv1.Grant) {
			switch i {
			case 0:
				g.Mode = "shadow"
			case 1:
				g.From.Users.Acr = []string{"mfa"}
			default:
				ownPath(0, g)
			}
		}, []int{0, 1, 2}},
		"all different": {ownPath, nil},
	} {
		t.Run(name, func(t *testing.T) {
			group := func(i int) string { return fmt.Sprintf("6f1c2a9e-0000-4000-8000-%012d", i) }
			docs := slices.Clone(site)
			var groups, want []any
			for i := range 200 {
				users := &ztv1.Users{Provider: "corp", Claims: map[string]*ztv1.Strings{"groups": {Values: []string{group(i)}}}}
				g := &ztv1.Grant{From: &ztv1.Caller{Gateways: []string{"edge/public"}, Users: users}, To: &ztv1.Target{Services: []string{"wiki"}}}
				c.change(i, g)
				docs, groups = append(docs, &spec.Document{Document: &ztv1.Document{
					Kind: spec.KindGrant, Metadata: &ztv1.Metadata{Namespace: "wiki", Name: fmt.Sprintf("g%03d", i)}, Spec: &ztv1.Document_Grant{Grant: g},
				}}), append(groups, group(i))
			}
			for _, i := range c.want {
				want = append(want, group(i))
			}
			g, err := newGateway(view.New("corp.example").With(docs, nil), spec.Ref{Namespace: "edge", Name: "public"})
			if g == nil {
				t.Fatalf("newGateway returned no login, and the error %v", err)
			}
			token, signed, err := signer{Signer: s}.issue(g, Token{
				Gateway: "edge/public", Host: "wiki.corp.example", Provider: "corp", Subject: group(0), Email: "anna.example@corp.example", Username: "anna.example",
				SessionKey: digest(22), UserKey: digest(22), Sequence: 2e12, Expires: time.Unix(2e9, 0),
			}, map[string]any{"groups": groups, "acr": "password", "amr": []any{"pwd"}, "auth_time": 2e9})
			switch {
			case want == nil && errors.Is(err, errTooLarge):
			case err != nil || len(signed) > smallToken || !cmp.Equal(token.Claims["groups"], any(want)):
				t.Errorf("the token has %d bytes and the groups %v; error: %v", len(signed), token.Claims["groups"], err)
			}
		})
	}
}

func FuzzToken(f *testing.F) {
	f.Add(`{"iss":"ztmesh:login:corp","aud":"edge/public/wiki","exp":1,"zt_seq":1,"groups":["a"],"realm":{"roles":"a b"}}`)
	f.Add(`{"iss":"ztmesh:login:corp","aud":"ztmesh:cli:edge/public","realm":[]}`)
	f.Add("eyJhbGciOiJub25lIn0.e30.")
	f.Add("eyJhbGciOiJFUzI1NiJ9.e30.AAAA")
	f.Fuzz(func(t *testing.T, input string) {
		if _, err := Verify(state.New(), input, time.Unix(0, 0)); !errors.Is(err, ErrInvalid) {
			t.Errorf("without keys, the error is %v", err)
		}
		if token, ok := parsePayload([]byte(input)); ok {
			if diff := cmp.Diff(valuesOf(corp, token.Claims), valuesOf(corp, declaredClaims(corp, token.Claims))); diff != "" {
				t.Errorf("selecting every value changes them:\n%s", diff)
			}
		}
	})
}
