package warnings

import (
	"fmt"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/certcheck"
	"github.com/ztmesh/ztmesh/internal/zttest/mangle"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestStoredUnusableData stores certificates and keys that only earlier versions accepted. They must not reach
// proxies, must not affect anything else, and must be reported.
func TestStoredUnusableData(t *testing.T) {
	t.Parallel()
	good := mangle.CA(t, "good", nil)
	bad := mangle.Padded(good)
	endpoint := &ztv1.BundleEndpoint{Url: "https://bundle.example"}
	external := func(ca ...[]byte) *ztv1.Document_Service {
		return &ztv1.Document_Service{Service: &ztv1.Service{External: &ztv1.External{Hosts: []string{"x.example"}, Port: 443, Tls: &ztv1.ExternalTLS{Ca: mangle.PEM(ca...)}}}}
	}
	provider := func(jwks *ztv1.JWKS) *ztv1.Document_IdentityProvider {
		return &ztv1.Document_IdentityProvider{IdentityProvider: &ztv1.IdentityProvider{Jwks: jwks}}
	}
	in := func(namespace, name string) *ztv1.Metadata { return &ztv1.Metadata{Namespace: namespace, Name: name} }
	s, apply := newSnapshot(t), &logv1.Apply{}
	for _, d := range []*ztv1.Document{
		{Kind: spec.KindMesh, Metadata: in("mesh", "mesh"), Spec: &ztv1.Document_Mesh{Mesh: &ztv1.Mesh{
			TrustDomain: "shop.example", Spire: &ztv1.SPIRE{Server: "spire.example:8081"},
			Federation: []*ztv1.FederatedTrustDomain{
				{TrustDomain: "good.example", Bundle: mangle.PEM(good)},
				{TrustDomain: "inline.example", Bundle: mangle.PEM(bad)},
				{TrustDomain: "fetched.example", Endpoint: endpoint},
				{TrustDomain: "huge.example", Endpoint: endpoint},
			},
		}}},
		{Kind: spec.KindService, Metadata: in("shop", "good"), Spec: external(good)},
		{Kind: spec.KindService, Metadata: in("shop", "bad"), Spec: external(bad)},
		{Kind: spec.KindIdentityProvider, Metadata: in("mesh", "remote"), Spec: provider(&ztv1.JWKS{Uri: "https://keys.example", Ca: mangle.PEM(bad, good)})},
		{Kind: spec.KindIdentityProvider, Metadata: in("mesh", "inline"), Spec: provider(&ztv1.JWKS{Inline: `{"keys":[{"kty":"RSA"}]}`})},
	} {
		d.ApiVersion = spec.APIVersion
		doc := &spec.Document{Document: d}
		apply.Puts = append(apply.Puts, &logv1.Put{Key: keyOf(doc), Document: spec.Canonical(doc)})
	}
	commit(t, s, &logv1.Entry{Op: &logv1.Entry_Apply{Apply: apply}})
	for _, b := range []*logv1.TrustBundle{
		{TrustDomain: "shop.example", X509Authorities: [][]byte{bad}},
		{TrustDomain: "fetched.example", X509Authorities: [][]byte{bad, good}},
		{TrustDomain: "huge.example", X509Authorities: [][]byte{good}, JwtAuthorities: make([]byte, certcheck.MaxBundleSize)},
	} {
		commit(t, s, &logv1.Entry{Op: &logv1.Entry_PutBundle{PutBundle: &logv1.PutBundle{Bundle: b}}})
	}
	v := s.View

	trusted := map[string][][]byte{}
	domains, _ := view.UsableTrust(s.State, v.Index)
	for _, d := range domains {
		trusted[d.Name] = d.X509Authorities
	}
	if diff := cmp.Diff(map[string][][]byte{"shop.example": s.State.Roots(), "good.example": {good}, "fetched.example": {good}}, trusted); diff != "" {
		t.Errorf("trust (-want +got):\n%s", diff)
	}
	service, _ := v.Index.External(spec.Ref{Namespace: "shop", Name: "bad"})
	remote, _ := v.Index.Provider("remote")
	inline, _ := v.Index.Provider("inline")
	if service.CA != certcheck.NoCA || remote.CA != mangle.PEM(good) || inline.InlineKeys != certcheck.NoKeys {
		t.Errorf("proxies receive %s, %s and %s", service.CA, remote.CA, inline.InlineKeys)
	}
	var warnings []string
	for _, w := range append(unusableBundleWarnings(s), unusableFieldWarnings(s)...) {
		warnings = append(warnings, fmt.Sprint(w.Code, " ", w.Subject))
	}
	slices.Sort(warnings)
	if diff := cmp.Diff([]string{
		"unusable-bundle fetched.example", "unusable-bundle huge.example", "unusable-bundle inline.example", "unusable-bundle shop.example",
		"unusable-ca mesh/remote", "unusable-ca shop/bad", "unusable-keys mesh/inline",
	}, warnings); diff != "" {
		t.Errorf("warnings (-want +got):\n%s", diff)
	}
}
