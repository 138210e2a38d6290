// Package federation exchanges trust bundles with other trust domains. It publishes this mesh's public keys
// as a SPIFFE bundle and as OpenID Connect documents, and fetches the bundles that federated trust domains
// publish.
//
// Package view decides which identities each trust domain may vouch for.
package federation

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"reflect"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/spiffe/go-spiffe/v2/bundle/spiffebundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/store/state"
)

// Publisher is an HTTP handler that serves only the published documents. It requires no authentication.
type Publisher struct {
	State func() *state.State // returns the newest applied state
	Views *view.Cache

	mu        sync.Mutex
	state     *state.State // the state that the documents were last checked against
	published published
	documents map[string][]byte // by path
}

// cacheFor is how long clients may cache a published document. Caching delays the propagation of a change by
// up to this duration.
const cacheFor = RefreshHint / 5

func (p *Publisher) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	documents, err := p.current()
	if err != nil {
		http.Error(w, "not ready", http.StatusServiceUnavailable)
		return
	}
	document, ok := documents[r.URL.Path]
	switch {
	case !ok:
		http.NotFound(w, r)
	case r.Method != http.MethodGet && r.Method != http.MethodHead:
		w.Header().Set("Allow", "GET, HEAD")
		http.Error(w, "method not allowed", http.StatusMethodNotAllowed)
	default:
		hash := sha256.Sum256(document)
		w.Header().Set("Content-Type", "application/json")
		w.Header().Set("Cache-Control", fmt.Sprintf("public, max-age=%d", int(cacheFor.Seconds())))
		w.Header().Set("ETag", `"`+hex.EncodeToString(hash[:16])+`"`)
		http.ServeContent(w, r, "", time.Time{}, bytes.NewReader(document))
	}
}

// current returns the published documents for the newest state. The documents are regenerated only when the
// published keys change, so that client caches stay valid.
func (p *Publisher) current() (map[string][]byte, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	st := p.State()
	if st == p.state {
		return p.documents, nil
	}
	v, err := p.Views.At(st)
	if err != nil {
		return nil, err
	}
	now := publishedOf(st, v.Index)
	if p.documents == nil || !reflect.DeepEqual(now, p.published) {
		documents, err := now.documents(st.When())
		if err != nil {
			return nil, err
		}
		p.published, p.documents = now, map[string][]byte{}
		for _, d := range documents {
			path := d.Path
			if u, err := url.Parse(now.issuer); err == nil && path != BundlePath {
				path = strings.TrimSuffix(u.Path, "/") + path
			}
			p.documents[path] = d.Content
		}
	}
	p.state = st
	return p.documents, nil
}

// RefreshHint is how often consumers should fetch this mesh's bundle. A new root must be published for
// several refresh intervals before it starts signing.
const RefreshHint = 5 * time.Minute

// Paths of the published documents. The OpenID Connect paths are relative to the issuer URL.
const (
	BundlePath    = "/bundle.json"
	discoveryPath = "/.well-known/openid-configuration"
	keysPath      = "/keys.json"
)

// Document is a published JSON document and its path.
type Document struct {
	Path    string
	Content []byte
}

// published holds the inputs from which the documents are generated.
type published struct {
	domain view.TrustedDomain
	issuer string // the JWT-SVID issuer, or empty
}

func publishedOf(st *state.State, ix *policy.Index) published {
	out := published{issuer: ix.JWTSettings().Issuer}
	domains, _ := view.UsableTrust(st, ix) // "ztctl status" reports the problems
	for _, d := range domains {
		if d.Name == st.TrustDomain() {
			out.domain = d
		}
	}
	return out
}

// Documents returns the documents that the mesh publishes. The result always includes the mesh's SPIFFE
// bundle. If the Mesh document sets a JWT-SVID issuer, the result also includes the OpenID Connect documents
// for verifying JWT-SVIDs.
func Documents(st *state.State, ix *policy.Index) ([]Document, error) {
	return publishedOf(st, ix).documents(st.When())
}

// The documents method generates the published documents. The "since" parameter is the time at which the
// current keys first appeared in the state. That time serves as the bundle's sequence number, which must
// increase with every change. Unlike a counter, the time does not go backward when the cluster is restored
// from a backup.
func (p published) documents(since time.Time) ([]Document, error) {
	bundle, err := encodeBundle(p.domain, uint64(since.UnixMilli()))
	if err != nil {
		return nil, err
	}
	out := []Document{{BundlePath, bundle}}
	if p.issuer == "" {
		return out, nil
	}
	keys, algorithms, err := openIDKeys(p.domain.JWTAuthorities)
	if err != nil {
		return nil, err
	}
	discovery, err := json.MarshalIndent(map[string]any{
		"issuer":                                p.issuer,
		"jwks_uri":                              p.issuer + keysPath,
		"response_types_supported":              []string{"id_token"},
		"subject_types_supported":               []string{"public"},
		"id_token_signing_alg_values_supported": algorithms,
	}, "", "  ")
	return append(out, Document{discoveryPath, discovery}, Document{keysPath, keys}), err
}

// encodeBundle returns a SPIFFE bundle (SPIFFE Trust Domain and Bundle, section 4).
func encodeBundle(d view.TrustedDomain, sequence uint64) ([]byte, error) {
	td, err := spiffeid.TrustDomainFromString(d.Name)
	if err != nil {
		return nil, err
	}
	b := spiffebundle.New(td)
	if d.JWTAuthorities != nil {
		if b, err = spiffebundle.Parse(td, d.JWTAuthorities); err != nil {
			return nil, err
		}
	}
	for _, der := range d.X509Authorities {
		c, err := x509.ParseCertificate(der)
		if err != nil {
			return nil, fmt.Errorf("root: %w", err)
		}
		b.AddX509Authority(c)
	}
	b.SetSequenceNumber(sequence)
	b.SetRefreshHint(RefreshHint)
	return b.Marshal()
}

// openIDKeys returns the JWT-SVID public keys in the format that OpenID Connect expects, along with their
// algorithms.
func openIDKeys(authorities []byte) (keys []byte, algorithms []string, err error) {
	set := jose.JSONWebKeySet{Keys: []jose.JSONWebKey{}}
	if authorities != nil {
		if err := json.Unmarshal(authorities, &set); err != nil {
			return nil, nil, err
		}
	}
	algorithms = []string{string(jose.ES256)}
	for i := range set.Keys {
		k := &set.Keys[i]
		k.Use, k.Algorithm = view.UseOpenID, algorithm(k.Key)
		if !slices.Contains(algorithms, k.Algorithm) {
			algorithms = append(algorithms, k.Algorithm)
		}
	}
	keys, err = json.MarshalIndent(set, "", "  ")
	return keys, algorithms, err
}

// algorithm returns the JWT signature algorithm for a public key.
func algorithm(key any) string {
	switch k := key.(type) {
	case *rsa.PublicKey:
		return string(jose.RS256)
	case *ecdsa.PublicKey:
		if k.Curve.Params().BitSize == 384 {
			return string(jose.ES384)
		}
	}
	return string(jose.ES256)
}
