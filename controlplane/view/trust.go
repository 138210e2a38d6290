package view

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"maps"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/internal/certcheck"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// TrustedDomain holds the authorities that verify identities in one trust domain.
type TrustedDomain struct {
	Name            string
	X509Authorities [][]byte // DER-encoded CA certificates; never empty
	JWTAuthorities  []byte   // a JWK Set in JSON; nil if the trust domain has no JWT-SVIDs
}

// Trust returns the certificate authorities of each accepted trust domain, sorted by domain name. ix must
// hold the active documents of st. Use UsableTrust for the authorities that proxies and applications receive.
//
// The accepted domains are the mesh's trust domain, its former names, and federated trust domains. The
// control plane's trust domain is never included.
//
// A bundle that was fetched from a federation endpoint is trusted only for that endpoint's federated trust
// domain. It is never trusted for the mesh's own trust domain or for the mesh's former names.
func Trust(st *state.State, ix *policy.Index) []TrustedDomain {
	t, own := ix.Trust(), st.TrustDomain()
	domains := map[string]TrustedDomain{}
	for _, alias := range t.Aliases {
		domains[alias] = TrustedDomain{X509Authorities: st.Roots()}
	}
	for domain, certificates := range t.Bundles {
		domains[domain] = TrustedDomain{X509Authorities: certificates}
	}
	for _, e := range ix.BundleEndpoints() {
		if b, ok := Followed(st, ix, e.TrustDomain); ok {
			domains[e.TrustDomain] = TrustedDomain{X509Authorities: b.GetX509Authorities(), JWTAuthorities: b.GetJwtAuthorities()}
		}
	}
	delete(domains, "control."+own)
	d := TrustedDomain{X509Authorities: st.Roots(), JWTAuthorities: JWTKeySet(st, UseSPIFFE)}
	if spire, ok := st.Bundle(own); ok && ix.TrustsSPIRE() {
		d.X509Authorities = slices.Concat(d.X509Authorities, spire.GetX509Authorities())
		d.JWTAuthorities = joinKeySets(d.JWTAuthorities, spire.GetJwtAuthorities())
	}
	domains[own] = d

	var out []TrustedDomain
	for _, name := range slices.Sorted(maps.Keys(domains)) {
		if d := domains[name]; len(d.X509Authorities) > 0 { // Envoy rejects a trust domain that has no CA certificates
			d.Name = name
			out = append(out, d)
		}
	}
	return out
}

// joinKeySets merges two JWK Sets. Either may be nil.
func joinKeySets(a, b []byte) []byte {
	var joined, more struct {
		Keys []json.RawMessage `json:"keys"`
	}
	if a == nil {
		return b
	}
	if b == nil || json.Unmarshal(a, &joined) != nil || json.Unmarshal(b, &more) != nil {
		return a
	}
	joined.Keys = append(joined.Keys, more.Keys...)
	out, err := json.Marshal(joined)
	if err != nil {
		return a // unreachable: the keys are valid JSON
	}
	return out
}

// Followed returns the bundle that was fetched from a federated trust domain's endpoint. The Mesh document
// can also list initial certificates for the trust domain. Followed returns false while those initial
// certificates apply instead, which is before the first fetch and again after someone replaces them in the
// Mesh document.
func Followed(st *state.State, ix *policy.Index, trustDomain string) (*logv1.TrustBundle, bool) {
	b, ok := st.Bundle(trustDomain)
	initial := ix.Trust().Bundles[trustDomain]
	return b, ok && (len(initial) == 0 || bytes.Equal(b.GetInitial(), HashCertificates(initial)))
}

// HashCertificates returns the value of TrustBundle.initial for a list of DER-encoded certificates.
func HashCertificates(der [][]byte) []byte {
	h := sha256.New()
	for _, c := range der {
		sum := sha256.Sum256(c)
		h.Write(sum[:])
	}
	return h.Sum(nil)
}

// TrustProblem describes a trust domain whose stored bundle is partly or entirely unusable.
type TrustProblem struct {
	TrustDomain string
	Err         error // the first problem
	Dropped     bool  // nothing in the bundle is usable, so the trust domain is not trusted
}

// UsableTrust returns the part of Trust that may be sent to proxies and applications, and the problems with the
// rest. All trust domains share one Envoy secret, so a single certificate that Envoy rejects would disable every
// trust domain. Bundles are validated before they are stored, but an earlier version may have stored a bundle
// that is now invalid.
//
// UsableTrust omits each invalid certificate. It omits a whole trust domain if no certificate remains, or if the
// domain's fetched bundle is too large. It never omits the mesh's own roots.
func UsableTrust(st *state.State, ix *policy.Index) (usable []TrustedDomain, problems []TrustProblem) {
	own := st.Roots()
	check := func(der []byte) error {
		if slices.ContainsFunc(own, func(root []byte) bool { return bytes.Equal(root, der) }) {
			return nil
		}
		return certcheck.CA(der)
	}
	for _, d := range Trust(st, ix) {
		var err error
		if isFetched(st, ix, d.Name) {
			err = certcheck.BundleSize(d.X509Authorities, d.JWTAuthorities)
		}
		if err == nil {
			d.X509Authorities, err = certcheck.Filter(d.X509Authorities, check)
		} else {
			d.X509Authorities = nil
		}
		if len(d.X509Authorities) > 0 {
			usable = append(usable, d)
		}
		if err != nil {
			problems = append(problems, TrustProblem{TrustDomain: d.Name, Err: err, Dropped: len(d.X509Authorities) == 0})
		}
	}
	return usable, problems
}

// isFetched reports whether a trust domain's active bundle comes from its bundle endpoint.
func isFetched(st *state.State, ix *policy.Index, trustDomain string) bool {
	_, stored := Followed(st, ix, trustDomain)
	return stored && slices.ContainsFunc(ix.BundleEndpoints(), func(e policy.BundleEndpoint) bool { return e.TrustDomain == trustDomain })
}
