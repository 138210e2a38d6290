package federation

import (
	"bytes"
	"cmp"
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/spiffe/go-spiffe/v2/bundle/spiffebundle"
	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/spiffetls/tlsconfig"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/fetch"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/certcheck"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// Fetching configures how the bundles of federated trust domains are fetched. The zero value selects the
// defaults.
type Fetching struct {
	// Roots holds the CA certificates used to verify endpoints that have no SPIFFE ID. The default is this
	// machine's public roots.
	Roots *x509.CertPool
	// AtLeast and AtMost limit the interval between fetches of a bundle, regardless of the publisher's
	// refresh hint. The defaults are 30 seconds and 1 hour.
	AtLeast, AtMost time.Duration
}

const (
	retryPause = time.Minute // delay after a failed fetch
	checkPause = time.Second // how often to check the Mesh for changes
)

// errOlder is returned when an endpoint serves a bundle that is older than the stored bundle.
var errOlder = errors.New("the bundle is older than the stored bundle")

// Log is the replicated log.
type Log interface {
	State() *state.State
	Propose(context.Context, *logv1.Entry) (state.Result, error)
	// WatchLeader calls fn with this server's leadership status, once at the start and again after each
	// change.
	WatchLeader(ctx context.Context, fn func(leads bool, term uint64) error) error
}

// Config configures a Follower.
type Config struct {
	Fetching Fetching
	Log      Log
	Views    *view.Cache
	Logger   *slog.Logger
	Now      func() time.Time
	Metrics  prometheus.Registerer
	// ProxyAuthorization authenticates to the Mesh's forward proxy. It may be nil.
	ProxyAuthorization fetch.Authorization
}

// Follower fetches the bundles of federated trust domains while this server is the leader. It writes changes
// to the Raft log, so that all servers send the same bundles to their proxies. While an endpoint is failing,
// its last bundle remains in use.
type Follower struct {
	cfg     Config
	fetches *prometheus.CounterVec
	fetched *prometheus.GaugeVec

	mu      sync.Mutex
	domains map[string]*followed // by trust domain; nil unless this server is the leader
}

// followed is the leader's fetch state for one endpoint.
type followed struct {
	endpoint policy.BundleEndpoint
	initial  [][]byte  // the CA certificates in the Mesh
	fetched  time.Time // zero if not fetched since this server became the leader
	next     time.Time
	failure  error // error from the last attempt
}

// New returns a Follower.
func New(cfg Config) *Follower {
	cfg.Fetching.AtLeast, cfg.Fetching.AtMost = cmp.Or(cfg.Fetching.AtLeast, 30*time.Second), cmp.Or(cfg.Fetching.AtMost, time.Hour)
	f := &Follower{
		cfg: cfg,
		fetches: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "zt_federation_fetches_total", Help: "Number of bundle fetches from federated trust domains, by result.",
		}, []string{"result"}),
		fetched: prometheus.NewGaugeVec(prometheus.GaugeOpts{
			Name: "zt_federation_fetched_timestamp_seconds",
			Help: "Time when the leader last fetched a trust domain's bundle. Until a fetch " +
				"succeeds, the value is the time of the leader's first attempt.",
		}, []string{"trust_domain"}),
	}
	cfg.Metrics.MustRegister(f.fetches, f.fetched)
	return f
}

// Run keeps the federated bundles up to date until ctx is done.
func (f *Follower) Run(ctx context.Context) error {
	var term sync.WaitGroup
	stop := func() {}
	defer func() {
		stop()
		term.Wait()
	}()
	return f.cfg.Log.WatchLeader(ctx, func(leads bool, _ uint64) error {
		stop()
		term.Wait()
		if leads {
			ctx, cancel := context.WithCancel(ctx)
			stop = cancel
			term.Go(func() { f.lead(ctx) })
		}
		return nil
	})
}

// lead polls the endpoints while this server is the leader.
func (f *Follower) lead(ctx context.Context) {
	f.setDomains(map[string]*followed{})
	defer f.setDomains(nil)
	for {
		f.check(ctx)
		if wait.Sleep(ctx, min(checkPause, f.cfg.Fetching.AtLeast)) != nil {
			return
		}
	}
}

func (f *Follower) setDomains(domains map[string]*followed) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.domains = domains
	f.fetched.Reset()
}

// check fetches the bundles that are due, and deletes the bundles of trust domains that no longer have an
// endpoint.
func (f *Follower) check(ctx context.Context) {
	st := f.cfg.Log.State()
	v, err := f.cfg.Views.At(st)
	if err != nil {
		return // the reconcile loop reports this error
	}
	ix := v.Index
	if len(ix.BundleEndpoints()) > 0 {
		ix, _ = ix.WithoutExpired(f.cfg.Now())
	}
	endpoints := ix.BundleEndpoints()
	for b := range st.Bundles() {
		td := b.GetTrustDomain()
		if td != st.TrustDomain() && !slices.ContainsFunc(endpoints, func(e policy.BundleEndpoint) bool { return e.TrustDomain == td }) {
			if err := f.put(ctx, &logv1.PutBundle{Bundle: &logv1.TrustBundle{TrustDomain: td}, Delete: true}); err != nil {
				f.cfg.Logger.Debug("bundle of a former federated trust domain not removed", "trustDomain", td, "error", err)
			}
		}
	}
	var all sync.WaitGroup
	for _, e := range f.due(ix, endpoints) {
		all.Go(func() {
			pause, err := f.update(ctx, st, ix, e)
			if ctx.Err() == nil {
				f.note(e, pause, err)
			}
		})
	}
	all.Wait()
}

// due returns the bundle endpoints that are due to be fetched. An endpoint is always due if its settings in
// the Mesh document have changed.
func (f *Follower) due(ix *policy.Index, endpoints []policy.BundleEndpoint) (out []policy.BundleEndpoint) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for td := range f.domains {
		if !slices.ContainsFunc(endpoints, func(e policy.BundleEndpoint) bool { return e.TrustDomain == td }) {
			delete(f.domains, td)
			f.fetched.DeleteLabelValues(td)
		}
	}
	now := f.cfg.Now()
	for _, e := range endpoints {
		d, initial := f.domains[e.TrustDomain], ix.Trust().Bundles[e.TrustDomain]
		switch {
		case d == nil:
			d = &followed{}
			f.domains[e.TrustDomain] = d
			f.fetched.WithLabelValues(e.TrustDomain).Set(float64(now.Unix()))
		case d.endpoint.URL != e.URL || d.endpoint.ID != e.ID || !slices.Equal(d.endpoint.Allowed, e.Allowed) ||
			!d.endpoint.Proxy.Equal(e.Proxy) || !slices.EqualFunc(d.initial, initial, bytes.Equal):
			d.next = time.Time{}
		}
		d.endpoint, d.initial = e, initial
		if !now.Before(d.next) {
			out = append(out, e)
		}
	}
	return out
}

// note records the result of a fetch.
func (f *Follower) note(e policy.BundleEndpoint, pause time.Duration, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	now, d := f.cfg.Now(), f.domains[e.TrustDomain]
	if err != nil {
		pause = retryPause
	}
	pause = min(max(pause, f.cfg.Fetching.AtLeast), f.cfg.Fetching.AtMost)
	if err != nil {
		f.fetches.WithLabelValues("failed").Inc()
		if d.failure == nil || d.failure.Error() != err.Error() {
			f.cfg.Logger.Warn("bundle of a federated trust domain not updated; the last one remains in use", "trustDomain", e.TrustDomain, "error", err)
		}
	} else {
		d.fetched = now
		f.fetches.WithLabelValues("fetched").Inc()
		f.fetched.WithLabelValues(e.TrustDomain).Set(float64(now.Unix()))
	}
	d.failure, d.next = err, now.Add(pause)
}

// update fetches a bundle and writes it to the Raft log if it has changed. It returns the bundle's refresh
// interval.
func (f *Follower) update(ctx context.Context, st *state.State, ix *policy.Index, e policy.BundleEndpoint) (time.Duration, error) {
	var known []*x509.Certificate
	var own [][]byte
	for _, d := range view.Trust(st, ix) {
		switch d.Name {
		case st.TrustDomain():
			own = d.X509Authorities
		case e.TrustDomain:
			for _, der := range d.X509Authorities {
				if c, err := x509.ParseCertificate(der); err == nil {
					known = append(known, c)
				}
			}
		}
	}
	b, pause, err := get(ctx, e, known, f.cfg.Fetching.Roots, f.cfg.ProxyAuthorization)
	if err != nil {
		return pause, err
	}
	if err := foreign(b, own); err != nil {
		return pause, err
	}
	if initial := ix.Trust().Bundles[e.TrustDomain]; len(initial) > 0 {
		b.Initial = view.HashCertificates(initial)
	}
	if last, ok := view.Followed(st, ix, e.TrustDomain); ok {
		switch {
		case sameKeys(last, b):
			return pause, nil
		case b.GetSequence() < last.GetSequence():
			return pause, fmt.Errorf("%w: its sequence number is %d, which is lower than %d", errOlder, b.GetSequence(), last.GetSequence())
		}
	}
	return pause, f.put(ctx, &logv1.PutBundle{Bundle: b})
}

func (f *Follower) put(ctx context.Context, op *logv1.PutBundle) error {
	r, err := f.cfg.Log.Propose(ctx, &logv1.Entry{Who: "federation", Method: "federation", Op: &logv1.Entry_PutBundle{PutBundle: op}})
	return cmp.Or(err, r.Err)
}

func sameKeys(a, b *logv1.TrustBundle) bool {
	return slices.EqualFunc(a.GetX509Authorities(), b.GetX509Authorities(), bytes.Equal) && bytes.Equal(a.GetJwtAuthorities(), b.GetJwtAuthorities())
}

// Status returns the fetch status of each federated bundle, sorted by trust domain. The result is empty
// unless this server is the leader.
func (f *Follower) Status() []*ztv1.FollowedBundle {
	f.mu.Lock()
	defer f.mu.Unlock()
	var out []*ztv1.FollowedBundle
	for _, td := range slices.Sorted(maps.Keys(f.domains)) {
		d := f.domains[td]
		s := &ztv1.FollowedBundle{TrustDomain: td, Url: d.endpoint.URL}
		if !d.fetched.IsZero() {
			s.Fetched = timestamppb.New(d.fetched)
		}
		if d.failure != nil {
			s.Error, s.Hint = strings.TrimPrefix(d.failure.Error(), "Get "), hint(d.endpoint, d.failure)
		}
		out = append(out, s)
	}
	return out
}

// hint returns advice for a bundle that could not be updated.
func hint(e policy.BundleEndpoint, err error) string {
	switch {
	case errors.Is(err, fetch.ErrReserved):
		return "if the address is intended, add an Exception (finding: reserved-address) for the Mesh"
	case errors.Is(err, fetch.ErrProxy):
		return "check the Mesh's forwardProxy, and that the forward proxy allows CONNECT requests to this host and port"
	case errors.Is(err, errOlder), e.ID != "" && strings.Contains(err.Error(), "x509"):
		return "ask the trust domain's operators whether they changed their bundle. If they did, " +
			"copy their current CA certificates into the bundle field of the Mesh"
	}
	return "the last fetched bundle remains in use; if the problem persists, contact the trust domain's operators"
}

// maxKeys is the maximum number of keys in a fetched bundle. Every proxy receives all of the keys, so an
// oversized bundle would burden the whole mesh.
const maxKeys = 64

// get fetches a trust bundle from an endpoint, and returns the bundle and its refresh interval. An endpoint
// with a SPIFFE ID is verified against the known CA certificates of its trust domain. Any other endpoint is
// verified against the given root pool, or against this machine's public roots if the pool is nil.
func get(ctx context.Context, e policy.BundleEndpoint, known []*x509.Certificate, roots *x509.CertPool, authorization fetch.Authorization) (*logv1.TrustBundle, time.Duration, error) {
	td, err := spiffeid.TrustDomainFromString(e.TrustDomain)
	if err != nil {
		return nil, 0, err
	}
	config := &tls.Config{MinVersion: tls.VersionTLS12, RootCAs: roots}
	if e.ID != "" {
		id, err := spiffeid.FromString(e.ID)
		if err != nil {
			return nil, 0, err
		}
		config = tlsconfig.TLSClientConfig(x509bundle.FromX509Authorities(td, known), tlsconfig.AuthorizeID(id))
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, e.URL, nil)
	if err != nil {
		return nil, 0, err
	}
	resp, err := fetch.Through(e.Proxy, authorization, config, e.Allowed).Do(req)
	if err != nil {
		return nil, 0, err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return nil, 0, fmt.Errorf("%s returned %s", e.URL, resp.Status)
	}
	b, err := spiffebundle.Read(td, resp.Body)
	if err != nil {
		return nil, 0, err
	}
	out, err := checked(b)
	hint, ok := b.RefreshHint()
	if !ok {
		hint = RefreshHint // SPIFFE Federation, section 4.1
	}
	return out, hint, err
}

// checked validates a fetched bundle and converts it to its stored form. It returns an error if the bundle
// would be unusable for proxies or applications.
func checked(b *spiffebundle.Bundle) (*logv1.TrustBundle, error) {
	own := b.TrustDomain().IDString()
	out := &logv1.TrustBundle{TrustDomain: b.TrustDomain().Name()}
	out.Sequence, _ = b.SequenceNumber()
	certificates, keys := b.X509Authorities(), b.JWTAuthorities()
	if len(certificates) == 0 {
		return nil, errors.New("the bundle has no CA certificate")
	}
	if len(certificates)+len(keys) > maxKeys {
		return nil, fmt.Errorf("the bundle has more than %d keys", maxKeys)
	}
	for _, c := range certificates {
		name := fmt.Sprintf("%.200s", c.Subject) // the publisher controls the length
		if err := certcheck.CA(c.Raw); err != nil {
			return nil, fmt.Errorf("certificate %q %w", name, err)
		}
		switch c.PublicKey.(type) {
		case *ecdsa.PublicKey, *rsa.PublicKey:
		default:
			return nil, fmt.Errorf("certificate %q has a key type that Envoy does not support", name)
		}
		for _, u := range c.URIs {
			if u.Scheme == "spiffe" && u.String() != own {
				return nil, fmt.Errorf("certificate %q has an unexpected SPIFFE ID, %.200s", name, u)
			}
		}
		out.X509Authorities = append(out.X509Authorities, c.Raw)
	}
	slices.SortFunc(out.X509Authorities, bytes.Compare) // so that reordering does not count as a change
	var err error
	if out.JwtAuthorities, err = keySet(keys); err != nil {
		return nil, err
	}
	if err := certcheck.BundleSize(out.X509Authorities, out.JwtAuthorities); err != nil {
		return nil, err
	}
	return out, nil
}

// keySet validates JWT-SVID keys and encodes them as a JWK Set. It returns nil if there are no keys.
func keySet(keys map[string]crypto.PublicKey) ([]byte, error) {
	if len(keys) == 0 {
		return nil, nil
	}
	var set jose.JSONWebKeySet
	for _, id := range slices.Sorted(maps.Keys(keys)) {
		if err := certcheck.PublicKey(keys[id]); err != nil {
			return nil, fmt.Errorf("JWT authority %.200q %w", id, err)
		}
		set.Keys = append(set.Keys, jose.JSONWebKey{Key: keys[id], KeyID: id, Use: "jwt-svid"})
	}
	return json.Marshal(set)
}

// The foreign function returns an error if a fetched bundle contains one of this mesh's own CA keys. With
// such a bundle, a certificate that this mesh issued would also verify as a certificate from the bundle's
// publisher.
func foreign(b *logv1.TrustBundle, own [][]byte) error {
	keys := map[string]bool{}
	for _, der := range own {
		if c, err := x509.ParseCertificate(der); err == nil {
			keys[string(c.RawSubjectPublicKeyInfo)] = true
		}
	}
	for _, der := range b.GetX509Authorities() {
		if c, err := x509.ParseCertificate(der); err == nil && keys[string(c.RawSubjectPublicKeyInfo)] {
			return fmt.Errorf("the bundle contains this mesh's own CA %q", c.Subject)
		}
	}
	return nil
}
