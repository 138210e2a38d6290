package warnings

import (
	"fmt"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/certcheck"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The codes of the warnings about stored certificates and keys.
const (
	warnUnusableBundle = "unusable-bundle"
	warnUnusableCA     = "unusable-ca"
	warnUnusableKeys   = "unusable-keys"
)

// unusableBundleWarnings returns a warning for each stored bundle that contains a certificate or key that is withheld
// from proxies. Only earlier versions stored such data.
func unusableBundleWarnings(s *Snapshot) (out []*ztv1.Warning) {
	_, problems := view.UsableTrust(s.State, s.View.Index)
	for _, p := range problems {
		w := &ztv1.Warning{
			Code: warnUnusableBundle, Subject: p.TrustDomain,
			Message: fmt.Sprintf("proxies trust only the valid certificates in the bundle of %s: %v", p.TrustDomain, p.Err),
			Hint:    "ask the trust domain's operators for a corrected bundle; if the bundle is in the Mesh document, replace it there",
		}
		if p.Dropped {
			w.Message = fmt.Sprintf("proxies do not trust %s, because its bundle is unusable: %v", p.TrustDomain, p.Err)
		}
		if p.TrustDomain == s.State.TrustDomain() {
			w.Hint = "remove the invalid certificate from SPIRE's bundle"
		}
		out = append(out, w)
	}
	return out
}

// unusableFieldWarnings is like unusableBundleWarnings for the fields of documents.
func unusableFieldWarnings(s *Snapshot) (out []*ztv1.Warning) {
	field := func(code, kind string, ref spec.Ref, path string, problem error) {
		if problem != nil {
			out = append(out, about(&ztv1.Warning{
				Code: code, Subject: ref.String(),
				Message: fmt.Sprintf("proxies ignore the invalid entries in %s of %s %s: %v", path, kind, ref, problem),
				Hint:    "correct the field and apply the document again; until then, only its valid entries verify anything",
			}, ref.String()))
		}
	}
	s.View.Index.UnusableCAs(func(service spec.Ref, problem error) {
		field(warnUnusableCA, spec.KindService, service, "tls.ca", problem)
	})
	for d := range s.View.OfKind(spec.KindMesh) {
		if ca := d.GetMesh().GetTracing().GetCa(); ca != "" {
			_, err := certcheck.CAs(ca)
			field(warnUnusableCA, spec.KindMesh, d.Ref(), "tracing.ca", err)
		}
	}
	for d := range s.View.OfKind(spec.KindIdentityProvider) {
		jwks := d.GetIdentityProvider().GetJwks()
		if jwks.GetCa() != "" {
			_, err := certcheck.CAs(jwks.GetCa())
			field(warnUnusableCA, spec.KindIdentityProvider, d.Ref(), "jwks.ca", err)
		}
		if jwks.GetInline() != "" {
			_, err := certcheck.KeySet(jwks.GetInline())
			field(warnUnusableKeys, spec.KindIdentityProvider, d.Ref(), "jwks.inline", err)
		}
	}
	return out
}
