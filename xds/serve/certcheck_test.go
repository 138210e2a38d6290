package serve

import (
	"crypto/ecdsa"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/certcheck"
	"github.com/ztmesh/ztmesh/internal/zttest/mangle"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
	"github.com/ztmesh/ztmesh/xds"
)

const webID = "spiffe://test/ns/shop/sa/web"

// consumer sends certificates and keys to a real Envoy, in the resources that package xds builds.
type consumer struct {
	*mesh
	revision uint64
	leaf     tls.Certificate
	key      []byte // the leaf's private key, as PEM
}

// delivery is the configuration of a consumer.
type delivery struct {
	config *xds.Config
	chain  string            // the SVID's certificates
	trust  map[string][]byte // by trust domain
}

// A place adds a batch of inputs to one part of a configuration.
type place struct {
	name string
	add  func(d *delivery, inputs []string)
}

var (
	inBundle = place{"trust bundle", func(d *delivery, inputs []string) {
		for i, text := range inputs {
			d.trust[fmt.Sprintf("partner%d.example", i)] = []byte(text)
		}
	}}
	inExternalCA = place{"tls.ca", func(d *delivery, inputs []string) {
		for i, text := range inputs {
			d.config.Egress = append(d.config.Egress, xds.Egress{
				Service: fmt.Sprintf("shop/x%d", i), Hosts: []string{"x.example"}, Port: 443, Protocol: xds.TCP, CA: text,
			})
		}
	}}
	inKeysCA = place{"jwks.ca", func(d *delivery, inputs []string) {
		d.addProvider(xds.Provider{KeysURI: "https://keys.example/", CA: strings.Join(inputs, "")})
	}}
	inKeys = place{"jwks.inline", func(d *delivery, inputs []string) {
		for _, text := range inputs {
			d.addProvider(xds.Provider{InlineKeys: text})
		}
	}}
	inChain = place{"certificate chain", func(d *delivery, inputs []string) { d.chain += strings.Join(inputs, "") }}
	inLeaf  = place{"leaf certificate", func(d *delivery, inputs []string) { d.chain = inputs[0] }}
)

func (d *delivery) addProvider(p xds.Provider) {
	p.Name = fmt.Sprintf("p%d", len(d.config.Providers))
	p.Issuer, p.Audiences, p.ClockSkew, p.Enforced = p.Name, []string{"a"}, time.Second, true
	d.config.Providers = append(d.config.Providers, p)
}

func newConsumer(t *testing.T) *consumer {
	t.Helper()
	c := &consumer{mesh: newMesh(t, func(m *mesh) *xds.Resources { return m.web("shop/g", 0) }), revision: 1}
	c.leaf = c.ca.issue(t, webID)
	_, c.key = pemOf(t, c.leaf)
	c.acked(1)
	return c
}

// empty returns a configuration without any inputs. It has a server-first port, because such a port has a
// separate secret with the trusted roots.
func (c *consumer) empty() *delivery {
	gate := []xds.GateEntry{{ID: webID, Key: "zt.0123456789abcdef"}}
	return &delivery{
		chain: mangle.PEM(c.leaf.Certificate[0]), trust: map[string][]byte{"test": []byte(mangle.PEM(c.ca.cert.Raw))},
		config: &xds.Config{TrustDomain: "test", Workload: "shop/web", ID: webID, MaxConnectionAge: time.Minute, Inbound: []xds.Inbound{
			{Name: "http", Port: 8443, Target: "127.0.0.1:1", Protocol: xds.HTTP, Hosts: []string{"web.shop.mesh"}, Gate: gate},
			{Name: "tcp", Port: 8444, Target: "127.0.0.1:1", Protocol: xds.TCP, ServerFirst: true, Gate: gate},
		}},
	}
}

func (c *consumer) send(d *delivery) {
	c.t.Helper()
	resources, err := xds.Build(d.config, c.instance)
	if err != nil {
		c.t.Fatal(err)
	}
	home, _ := c.currentServer()
	home.SetSecrets(c.instance.ID, []*xds.Resource{xds.SVID([]byte(d.chain), c.key), xds.Bundle(d.trust), xds.Peers(d.config, "tcp", d.trust)})
	c.revision++
	c.set(c.revision, resources)
}

// accepts reports whether Envoy accepts a batch of inputs in a place. It counts NACKs instead of reading the
// proxy's status, because Envoy ACKs a rejected secret when the secret is resent.
func (c *consumer) accepts(p place, inputs ...string) bool {
	c.t.Helper()
	home, _ := c.currentServer()
	nacks := func() float64 { return home.count("zt_serve_nacks_total", "") }
	before, d := nacks(), c.empty()
	p.add(d, inputs)
	c.send(d)
	home.until("Envoy responds to "+p.name, func() bool { return home.Status()[0].AckedRevision == c.revision || nacks() > before })
	if nacks() > before {
		c.reset()
		return false
	}
	if _, err := c.envoy.Get(c.t.Context(), "/certs"); err != nil { // makes Envoy read the names and times
		c.t.Fatalf("%v\n%s", err, c.envoy.Log())
	}
	return true
}

// reset removes the inputs that Envoy has rejected. While Envoy holds an invalid bundle, it also rejects a valid
// SVID, and a rejected secret is not resent. The method therefore varies the SVID until nothing is rejected.
func (c *consumer) reset() {
	c.t.Helper()
	home, _ := c.currentServer()
	d := c.empty()
	for range 10 {
		d.chain += "\n"
		c.send(d)
		s := home.status(c.instance.ID, func(s testStatus) bool {
			return s.AckedRevision == c.revision || s.Rest != nil && s.Rest.Acked.Current
		})
		if s.AckedRevision == c.revision {
			return
		}
	}
	c.t.Fatalf("Envoy keeps rejecting a valid configuration: %+v", home.Status()[0].Nacks)
}

// mustAccept fails the test for each input that Envoy rejects in a place.
func (c *consumer) mustAccept(p place, inputs ...string) {
	c.t.Helper()
	switch {
	case len(inputs) == 0 || c.accepts(p, inputs...):
	case len(inputs) == 1:
		c.t.Errorf("the check accepts this %s, but Envoy rejects it:\n%s", p.name, inputs[0])
	default:
		c.mustAccept(p, inputs[:len(inputs)/2]...)
		c.mustAccept(p, inputs[len(inputs)/2:]...)
	}
}

// handshake connects to the proxy's HTTP port as a workload of the mesh.
func (c *consumer) handshake() error {
	dialer := &tls.Dialer{Config: &tls.Config{RootCAs: c.ca.pool, ServerName: "server", Certificates: []tls.Certificate{c.leaf}}}
	conn, err := dialer.DialContext(c.ctx, "tcp", net.JoinHostPort(c.instance.Address, "8443"))
	if err != nil {
		return err
	}
	defer conn.Close()
	// In TLS 1.3, only a response shows that the server has accepted the client's certificate.
	fmt.Fprint(conn, "GET / HTTP/1.1\r\nHost: web.shop.mesh\r\n\r\n")
	_, err = conn.Read(make([]byte, 1))
	return err
}

// TestEnvoyAcceptsCheckedInputs mutates certificates, PEM text and JWK Sets. Whatever package certcheck lets
// through, a real Envoy must accept in every place where the control plane uses such input. ZT_MUTATIONS sets the
// number of mutated inputs of each kind, and ZT_SEED selects other mutations.
func TestEnvoyAcceptsCheckedInputs(t *testing.T) {
	t.Parallel()
	total, seed := trial.Length(t, "ZT_MUTATIONS", 500, 2000), trial.Seed(t)
	batch := min(total, 2000)
	r, c, keys := rand.New(rand.NewPCG(seed, 0)), newConsumer(t), mangle.Keys(t)
	var samples [][]byte
	for _, key := range keys {
		samples = append(samples, mangle.CA(t, "root", key))
	}
	var nCAs, nChains, nLeaves, nSets int
	for done := 0; done < total && !t.Failed(); done += batch {
		cas, chains, sets := []string{certcheck.NoCA}, []string(nil), []string{certcheck.NoKeys}
		for range batch {
			der := mangle.DER(r, samples[r.IntN(len(samples))])
			if certcheck.Certificate(der) == nil {
				chains = append(chains, mangle.PEM(der))
			}
			// Use the results even if there was a problem, as the control plane does for stored documents.
			if safe, _ := certcheck.CAs(mangle.Text(r, mangle.PEM(der))); !slices.Contains(cas, safe) {
				cas = append(cas, safe)
			}
			if safe, _ := certcheck.KeySet(mangle.KeySet(r, keys)); !slices.Contains(sets, safe) {
				sets = append(sets, safe)
			}
		}
		c.mustAccept(inBundle, cas...)
		c.mustAccept(inExternalCA, cas...)
		c.mustAccept(inKeysCA, cas...)
		c.mustAccept(inChain, chains...)
		c.mustAccept(inKeys, sets...)
		for range batch / 10 { // a secret has only one leaf, so leaves cannot be batched
			der := mangle.DER(r, c.leaf.Certificate[0])
			if leaf, err := x509.ParseCertificate(der); err == nil && certcheck.Certificate(der) == nil &&
				c.leaf.PrivateKey.(*ecdsa.PrivateKey).PublicKey.Equal(leaf.PublicKey) {
				c.mustAccept(inLeaf, mangle.PEM(der))
				nLeaves++
			}
		}
		nCAs, nChains, nSets = nCAs+len(cas), nChains+len(chains), nSets+len(sets)
	}
	t.Logf("of %d inputs of each kind, Envoy received %d CAs, %d chain certificates and %d key sets; it also received %d leaves",
		total, nCAs, nChains, nSets, nLeaves)
	if !t.Failed() && min(nCAs, nChains, nSets) < total/50 {
		t.Error("too few mutated inputs pass the check for the test to be meaningful")
	}

	padded := mangle.PEM(mangle.Padded(samples[0]))
	for _, p := range []place{inBundle, inExternalCA, inKeysCA, inChain, inLeaf, inKeys} {
		if c.accepts(p, padded) {
			t.Errorf("the test does not notice when Envoy rejects a %s", p.name)
		}
	}
}

// TestLongCANames checks that other trust domains cannot break handshakes with the names of their CAs. By default,
// Envoy sends all names to each client in a list that is limited to 64 KiB.
func TestLongCANames(t *testing.T) {
	t.Parallel()
	c := newConsumer(t)
	var partners []string
	for _, letter := range []string{"a", "b", "c", "d"} {
		partners = append(partners, mangle.PEM(mangle.CA(t, strings.Repeat(letter, 20<<10), nil)))
	}
	c.mustAccept(inBundle, partners...)
	for i := range 20 { // the new secret reaches Envoy's worker shortly after the ACK
		if err := c.handshake(); err != nil {
			t.Fatalf("handshake %d: %v", i, err)
		}
	}
}

// TestFallbackBundle checks that a proxy that rejects its very first trust bundle receives the bundle's fallback
// and serves the mesh's own workloads. The proxy's status must still report the NACK.
func TestFallbackBundle(t *testing.T) {
	t.Parallel()
	var good *xds.Resource
	m := newMesh(t, func(m *mesh) *xds.Resources {
		own, partner := []byte(mangle.PEM(m.ca.cert.Raw)), []byte(mangle.PEM(mangle.Padded(mangle.CA(t, "partner", nil))))
		good = xds.Bundle(map[string][]byte{"test": own})
		m.bundle = xds.Bundle(map[string][]byte{"test": own, "bank.example": partner}).WithFallback(good)
		return m.web("shop/g", 1)
	})
	c := &consumer{mesh: m, leaf: m.ca.issue(t, "spiffe://test/ns/shop/sa/api")}
	if err := m.envoy.Await(m.ctx, func() bool { return c.handshake() == nil }); err != nil {
		t.Fatal(err)
	}
	home, _ := m.currentServer()
	s := home.status("web-1", func(s testStatus) bool { return s.Rest != nil && s.Rest.Acked.Current })
	if len(s.Nacks) != 1 || s.Nacks[0].Resource != xds.BundleSecret || s.Acked.Current || s.Trust != "" {
		t.Errorf("with the fallback: %+v", s)
	}
	home.SetSecrets("web-1", []*xds.Resource{xds.SVID(pemOf(t, m.ca.issue(t, webID))), good})
	m.acked(1)
}
