package federation

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"io"
	"log"
	"log/slog"
	"math/big"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/spiffe/go-spiffe/v2/bundle/spiffebundle"
	"github.com/spiffe/go-spiffe/v2/federation"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/zttest/mangle"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// authority is a CA with its key.
type authority struct {
	cert *x509.Certificate
	key  crypto.Signer
}

// newAuthority creates a self-signed CA. Unless trustDomain is empty, the CA has that trust domain's SPIFFE
// ID.
func newAuthority(t *testing.T, name, trustDomain string) authority {
	t.Helper()
	return authority{}.sign(t, name, trustDomain, true)
}

// sign issues a certificate. If a is the zero authority, the certificate is self-signed.
func (a authority) sign(t *testing.T, name, id string, ca bool) authority {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	c := &x509.Certificate{
		SerialNumber: big.NewInt(time.Now().UnixNano()), Subject: pkix.Name{CommonName: name},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
		BasicConstraintsValid: true, IsCA: ca, KeyUsage: x509.KeyUsageDigitalSignature,
	}
	if ca {
		c.KeyUsage = x509.KeyUsageCertSign
	}
	if id != "" {
		c.URIs = []*url.URL{spiffeid.RequireFromString("spiffe://" + id).URL()}
	}
	by := a
	if a.cert == nil {
		by = authority{c, key}
	}
	der, err := x509.CreateCertificate(rand.Reader, c, by.cert, key.Public(), by.key)
	if err != nil {
		t.Fatal(err)
	}
	if c, err = x509.ParseCertificate(der); err != nil {
		t.Fatal(err)
	}
	return authority{c, key}
}

// publisher is a go-spiffe bundle endpoint for bank.example.
type publisher struct {
	*httptest.Server
	bundle *spiffebundle.Bundle

	mu    sync.Mutex
	shows *tls.Certificate // if nil, httptest's web certificate is used
	fails bool
	asked int
}

func newPublisher(t *testing.T) *publisher {
	t.Helper()
	td := spiffeid.RequireTrustDomainFromString("bank.example")
	p := &publisher{bundle: spiffebundle.New(td)}
	h, err := federation.NewHandler(td, p.bundle)
	if err != nil {
		t.Fatal(err)
	}
	p.Server = httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		p.mu.Lock()
		p.asked++
		fails := p.fails
		p.mu.Unlock()
		if fails {
			http.Error(w, "no", http.StatusInternalServerError)
			return
		}
		h.ServeHTTP(w, r)
	}))
	p.TLS = &tls.Config{GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
		p.mu.Lock()
		defer p.mu.Unlock()
		if p.shows == nil {
			return nil, nil
		}
		return &tls.Config{Certificates: []tls.Certificate{*p.shows}}, nil
	}}
	p.Config.ErrorLog = log.New(io.Discard, "", 0) // handshakes fail on purpose
	p.StartTLS()
	t.Cleanup(p.Close)
	return p
}

// publish replaces the bundle.
func (p *publisher) publish(sequence uint64, authorities ...authority) {
	var certs []*x509.Certificate
	for _, a := range authorities {
		certs = append(certs, a.cert)
	}
	p.bundle.SetX509Authorities(certs)
	p.bundle.SetSequenceNumber(sequence)
	p.bundle.SetRefreshHint(10 * time.Minute)
}

func (p *publisher) set(change func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	change()
}

// follower is a Follower with a single-server log and a fake clock.
type follower struct {
	*Follower
	t     *testing.T
	mu    sync.Mutex
	state *state.State
	now   time.Time
}

func (f *follower) State() *state.State {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.state
}

func (f *follower) Propose(_ context.Context, e *logv1.Entry) (state.Result, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	e.Format, e.When = state.Format, timestamppb.New(f.now)
	next, r := state.Apply(f.state, f.state.Index()+1, e)
	f.state = next
	return r, nil
}

func (f *follower) WatchLeader(context.Context, func(bool, uint64) error) error {
	panic("the tests call check")
}

func newFollower(t *testing.T, p *publisher, own authority) *follower {
	t.Helper()
	f := &follower{t: t, state: state.New(), now: time.Now()}
	roots := x509.NewCertPool()
	roots.AddCert(p.Certificate())
	f.Follower = New(Config{
		Fetching: Fetching{Roots: roots}, Log: f, Views: view.NewCache(), Logger: slog.New(slog.DiscardHandler),
		Now: func() time.Time { return f.now }, Metrics: prometheus.NewRegistry(),
	})
	f.setDomains(map[string]*followed{})
	f.propose(&logv1.Entry{Op: &logv1.Entry_Init{Init: &logv1.Init{
		TrustDomain: "shop.example", ClusterId: "c", Roots: [][]byte{own.cert.Raw}, SealedRootKey: []byte("sealed"),
		Admin: &logv1.Admin{Name: "a", Role: "admin"},
	}}})
	return f
}

func (f *follower) propose(e *logv1.Entry) {
	f.t.Helper()
	if r, err := f.Propose(f.t.Context(), e); err != nil || r.Err != nil {
		f.t.Fatal(err, r.Err)
	}
}

// apply stores documents.
func (f *follower) apply(yaml string) {
	f.t.Helper()
	docs, problems := spec.Parse([]spec.File{{Name: "f", Content: []byte(yaml)}})
	if problems = append(problems, spec.Check(docs, "shop.example")...); len(problems) > 0 {
		f.t.Fatal(problems)
	}
	var puts []*logv1.Put
	for _, d := range docs {
		k := d.Key()
		puts = append(puts, &logv1.Put{Key: &logv1.Key{Kind: k.Kind, Namespace: k.Namespace, Name: k.Name}, Document: spec.Canonical(d)})
	}
	f.propose(&logv1.Entry{Op: &logv1.Entry_Apply{Apply: &logv1.Apply{ValidatedAt: f.State().Revision(), Puts: puts}}})
}

// follow configures the Mesh to fetch a bundle from p. id and initial may be empty.
func (f *follower) follow(p *publisher, id string, initial ...authority) {
	f.t.Helper()
	endpoint, bundle := `{url: "`+p.URL+`/bundle"}`, ""
	if id != "" {
		endpoint = `{url: "` + p.URL + `/bundle", spiffeID: "` + id + `"}`
	}
	for _, a := range initial {
		bundle += string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: a.cert.Raw}))
	}
	if bundle != "" {
		bundle = `, bundle: "` + strings.ReplaceAll(bundle, "\n", `\n`) + `"`
	}
	f.apply(`apiVersion: ztmesh.dev/v1alpha1
kind: Mesh
metadata: {namespace: mesh, name: mesh}
spec: {trustDomain: shop.example, federation: [{trustDomain: bank.example, endpoint: ` + endpoint + bundle + `}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: mesh, name: near}
spec: {finding: reserved-address, subject: mesh, peers: [127.0.0.0/8], owner: o, reason: r, until: "2100-01-01T00:00:00Z"}
`)
}

// want advances the clock, and then checks which of the partner's CAs are trusted and which problem is
// reported for its bundle.
func (f *follower) want(when string, after time.Duration, trusted, problem string) {
	f.t.Helper()
	f.now = f.now.Add(after)
	f.check(f.t.Context())
	st := f.State()
	v, err := f.cfg.Views.At(st)
	if err != nil {
		f.t.Fatal(err)
	}
	var names []string
	for _, d := range view.Trust(st, v.Index) {
		if d.Name == "bank.example" {
			for _, der := range d.X509Authorities {
				c, err := x509.ParseCertificate(der)
				if err != nil {
					f.t.Fatal(err)
				}
				names = append(names, c.Subject.CommonName)
			}
		}
	}
	slices.Sort(names)
	if got := strings.Join(names, " "); got != trusted {
		f.t.Errorf("%s: trusted by %q, want %q", when, got, trusted)
	}
	var s *ztv1.FollowedBundle
	if all := f.Status(); len(all) == 1 {
		s = all[0]
	}
	if got := s.GetError(); !strings.Contains(got, problem) || (got == "") != (problem == "") || (got == "") != (s.GetHint() == "") {
		f.t.Errorf("%s: the problem is %q (%s), want %q", when, got, s.GetHint(), problem)
	}
}

// TestFollow checks which fetched bundles are accepted, and that the last valid bundle stays in use after a
// rejection.
func TestFollow(t *testing.T) {
	p := newPublisher(t)
	own, one, two := newAuthority(t, "own", ""), newAuthority(t, "one", "bank.example"), newAuthority(t, "two", "")
	f := newFollower(t, p, own)
	p.publish(10, one)
	f.follow(p, "")
	f.want("at first", 0, "one", "")
	p.publish(11, one, two)
	f.want("before it is due", 9*time.Minute, "one", "")
	f.want("when it is due", time.Minute, "one two", "")
	p.publish(10, one)
	f.want("an older one", 10*time.Minute, "one two", "its sequence number is 10, which is lower than 11")
	p.publish(10, one, two)
	f.want("older, with the same keys", time.Minute, "one two", "")
	p.set(func() { p.fails = true })
	f.want("the endpoint fails", 10*time.Minute, "one two", "500 Internal Server Error")
	p.set(func() { p.fails = false })

	leaf := own.sign(t, "leaf", "", false)
	padded, err := x509.ParseCertificate(mangle.Padded(two.cert.Raw))
	if err != nil {
		t.Fatal(err)
	}
	for problem, bad := range map[string]authority{
		`"CN=two" is not valid DER`:                                                 {cert: padded},
		`this mesh's own CA "CN=own"`:                                               own,
		`"CN=other" has an unexpected SPIFFE ID, spiffe://other.example`:            newAuthority(t, "other", "other.example"),
		`"CN=forged" has an unexpected SPIFFE ID, spiffe://shop.example`:            newAuthority(t, "forged", "shop.example"),
		`"CN=leaf" is not a CA certificate`:                                         leaf,
		`this mesh's own CA "CN=renewed"`:                                           {selfSigned(t, "renewed", own.key), own.key},
		`certificate "CN=control" has an unexpected SPIFFE ID, spiffe://control.sh`: newAuthority(t, "control", "control.shop.example"),
	} {
		p.publish(12, one, bad)
		f.want("a bundle with "+problem, time.Hour, "one two", problem)
	}
	var large []authority
	for range 4 {
		large = append(large, newAuthority(t, strings.Repeat("a", 20<<10), ""))
	}
	p.publish(12, large...)
	f.want("a large one", time.Hour, "one two", "the limit is 131072")
	p.publish(13)
	f.want("an empty one", time.Hour, "one two", "the bundle has no CA certificate")

	p.publish(1, two)
	f.follow(p, "", one)
	f.want("after the Mesh has got a bundle", 0, "two", "")
	f.apply(`apiVersion: ztmesh.dev/v1alpha1
kind: Mesh
metadata: {namespace: mesh, name: mesh}
spec: {trustDomain: shop.example}
`)
	f.want("no longer federated", 0, "", "")
	if _, ok := f.State().Bundle("bank.example"); ok {
		t.Error("the bundle is still in the log")
	}
}

func selfSigned(t *testing.T, name string, key crypto.Signer) *x509.Certificate {
	t.Helper()
	c := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: name}, NotAfter: time.Now().Add(time.Hour),
		BasicConstraintsValid: true, IsCA: true, KeyUsage: x509.KeyUsageCertSign,
	}
	der, err := x509.CreateCertificate(rand.Reader, c, c, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	if c, err = x509.ParseCertificate(der); err != nil {
		t.Fatal(err)
	}
	return c
}

// TestFollowByIdentity checks an endpoint that authenticates with a SPIFFE ID from the trust domain whose
// bundle it publishes. Each fetched bundle is used to verify the endpoint on the next fetch.
func TestFollowByIdentity(t *testing.T) {
	const id = "bank.example/bundle"
	p := newPublisher(t)
	one, two, three := newAuthority(t, "one", ""), newAuthority(t, "two", ""), newAuthority(t, "three", "")
	f := newFollower(t, p, newAuthority(t, "own", ""))
	show := func(by authority, id string) {
		leaf := by.sign(t, "", id, false)
		p.set(func() { p.shows = &tls.Certificate{Certificate: [][]byte{leaf.cert.Raw}, PrivateKey: leaf.key} })
	}
	show(one, id)
	p.publish(1, one, two)
	f.follow(p, "spiffe://"+id, one)
	f.want("by the bundle of the Mesh", 0, "one two", "")
	show(two, id)
	p.publish(2, two)
	f.want("by the followed one", 10*time.Minute, "two", "")
	show(two, id+"/x")
	p.publish(3, two, three)
	f.want("another identity", 10*time.Minute, "two", "unexpected ID")
	show(one, id)
	f.want("by a CA that was removed", 10*time.Minute, "two", "x509")
	show(three, id)
	p.publish(1, three)
	f.want("an unknown CA", 10*time.Minute, "two", "x509")
	f.follow(p, "spiffe://"+id, three)
	f.want("by the new bundle of the Mesh", 0, "three", "")
}

// TestFollowChecksAddresses checks that an endpoint at a reserved address needs an Exception, even if its URL
// uses a host name.
func TestFollowChecksAddresses(t *testing.T) {
	p := newPublisher(t)
	p.publish(1, newAuthority(t, "one", ""))
	f := newFollower(t, p, newAuthority(t, "own", ""))
	f.follow(p, "")
	v, err := f.cfg.Views.At(f.State())
	if err != nil {
		t.Fatal(err)
	}
	e := v.Index.BundleEndpoints()[0]
	if want := "127.0.0.0/8"; len(e.Allowed) != 1 || e.Allowed[0].String() != want {
		t.Errorf("the Exception allows %v, want %s", e.Allowed, want)
	}
	ended, _ := v.Index.WithoutExpired(time.Date(2101, 1, 1, 0, 0, 0, 0, time.UTC))
	for _, e := range append(ended.BundleEndpoints(), policy.BundleEndpoint{TrustDomain: "bank.example", URL: p.URL}) {
		if _, _, err := get(t.Context(), e, nil, f.cfg.Fetching.Roots, nil); err == nil || !strings.Contains(hint(e, err), "add an Exception") {
			t.Errorf("without an Exception: %v", err)
		}
	}
	if p.asked > 0 {
		t.Errorf("the endpoint was asked %d times", p.asked)
	}
}
