package identity_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"io"
	"net"
	"net/http"
	"net/url"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/peer"

	"github.com/ztmesh/ztmesh/identity"
)

// result holds the outcome at both ends of a loopback connection, after each end has read a byte from the
// other. In TLS 1.3, a client learns that its certificate was rejected only when it reads.
type result struct {
	clientErr, serverErr error
	client, server       tls.ConnectionState
	received             int // application data that the server received, in bytes
}

// connect connects a client to a server over loopback.
func connect(t *testing.T, server, client *tls.Config) result {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	var r result
	done := make(chan struct{})
	go func() {
		defer close(done)
		raw, err := l.Accept()
		if err != nil {
			r.serverErr = err
			return
		}
		defer raw.Close()
		conn := tls.Server(raw, server)
		b := make([]byte, 1)
		r.received, r.serverErr = conn.Read(b)
		r.server = conn.ConnectionState()
		if r.serverErr == nil {
			_, r.serverErr = conn.Write(b)
		}
	}()
	raw, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	conn := tls.Client(raw, client)
	if r.clientErr = conn.Handshake(); r.clientErr == nil {
		if _, r.clientErr = conn.Write([]byte{1}); r.clientErr == nil {
			_, r.clientErr = io.ReadFull(conn, make([]byte, 1))
		}
	}
	r.client = conn.ConnectionState()
	raw.Close()
	<-done
	return r
}

func (r result) err() error { return errors.Join(r.serverErr, r.clientErr) }

func must(t *testing.T) func(*tls.Config, error) *tls.Config {
	return func(c *tls.Config, err error) *tls.Config {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return c
	}
}

// TestWhoMayConnect tries each credential at each port. A certificate of one role must not be accepted for
// another (CVE-2020-7956), and a proxy must not be able to use the Raft port (CVE-2021-37219).
func TestWhoMayConnect(t *testing.T) {
	c, foreign, other := newCluster(t, trustDomain), newCluster(t, trustDomain), newCluster(t, "other.example")
	a := c.authority(t, serverA)
	svid, err := a.MakeSVID(web, time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	server := c.server(t, serverB)
	credentials := []struct {
		name    string
		pair    *identity.KeyPair
		open    string // the principal at ports 7400 and 7401, or "refused"
		cluster bool   // whether port 7402 accepts the credential
		serves  bool   // whether clients accept the credential from a server
	}{
		{name: "none", open: ""},
		{name: "server", pair: server, open: "server/" + serverB, cluster: true, serves: true},
		{name: "admin", pair: c.admin(t, "ada"), open: "admin/ada"},
		{name: "node", pair: c.node(t, instance), open: "node/" + instance},
		{name: "workload", pair: svid, open: "refused"},
		{name: "intermediate", pair: a.Intermediate(), open: "refused"},
		{name: "server of a foreign root of the same trust domain", pair: foreign.server(t, serverB), open: "refused"},
		{name: "admin of a foreign root of the same trust domain", pair: foreign.admin(t, "ada"), open: "refused"},
		{name: "server of another trust domain", pair: other.server(t, serverB), open: "refused"},
		{name: "admin of another trust domain", pair: other.admin(t, "ada"), open: "refused"},
	}
	openPort := must(t)(identity.ServerConfig(c.trust(server)))
	clusterPort := must(t)(identity.ClusterServerConfig(c.trust(server)))
	for _, cr := range credentials {
		t.Run(cr.name, func(t *testing.T) {
			r := connect(t, openPort, must(t)(identity.ClientConfig(c.trust(cr.pair))))
			got := "refused"
			if r.err() == nil {
				p, ok, err := identity.PeerPrincipal(r.server, trustDomain)
				if err != nil {
					t.Fatal(err)
				}
				if got = ""; ok {
					got = p.String()
				}
			}
			if got != cr.open || (got == "refused" && r.received > 0) {
				t.Errorf("at the open ports: got %q (%v), want %q", got, r.err(), cr.open)
			}
			for _, protocol := range []string{identity.ALPNRaft, identity.ALPNHTTP2} {
				config := must(t)(identity.ClusterClientConfig(c.trust(server), protocol))
				config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
					if cr.pair == nil {
						return &tls.Certificate{}, nil
					}
					return cr.pair.TLS(), nil
				}
				r := connect(t, clusterPort, config)
				if (r.err() == nil) != cr.cluster || (!cr.cluster && r.received > 0) {
					t.Errorf("at the cluster port with %s: got %v, want accepted: %v",
						protocol, r.err(), cr.cluster)
				}
				if cr.cluster && r.server.NegotiatedProtocol != protocol {
					t.Errorf("negotiated %q, want %q", r.server.NegotiatedProtocol, protocol)
				}
			}
			if cr.pair == nil {
				return
			}
			// Use the same credential as a server.
			imposter := openPort.Clone()
			imposter.GetConfigForClient = nil
			imposter.GetCertificate = func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return cr.pair.TLS(), nil }
			imposter.ClientAuth, imposter.VerifyConnection = tls.NoClientCert, nil
			if r := connect(t, imposter, must(t)(identity.ClientConfig(c.trust(nil)))); (r.err() == nil) != cr.serves || (!cr.serves && r.received > 0) {
				t.Errorf("as a server: got %v, want accepted: %v", r.err(), cr.serves)
			}
		})
	}
}

// TestMisusedCertificates uses certificates that the root has signed, but that this package would never
// issue. Each must be rejected as a client and as a server. See CVE-2018-16886 (CN), CVE-2022-21656 and
// CVE-2022-21657 (SAN and key usages), and CVE-2022-40716 (several SANs).
func TestMisusedCertificates(t *testing.T) {
	root := newRogue(t, trustDomain, nil)
	server, admin := identity.ServerID(trustDomain, serverA), adminID(trustDomain, "ada")
	in := root.intermediate(t, serverA)
	in = newPair(t, in.Key, in.Leaf(), root.cert())
	trust := func(p *identity.KeyPair) identity.Trust {
		return identity.Trust{
			TrustDomain: trustDomain, Now: func() time.Time { return start },
			Roots:       func() []*x509.Certificate { return []*x509.Certificate{root.cert()} },
			Certificate: func() (*tls.Certificate, error) { return p.TLS(), nil },
		}
	}
	good := signLeaf(t, in, server, nil)
	for _, tt := range []struct {
		name   string
		change func(*x509.Certificate)
	}{
		{"two URI SANs", func(c *x509.Certificate) {
			c.URIs = append(c.URIs, parseURL(t, identity.ServerID(trustDomain, serverB)))
		}},
		{"a workload's SAN too", func(c *x509.Certificate) { c.URIs = append(c.URIs, parseURL(t, web)) }},
		{"a DNS SAN too", func(c *x509.Certificate) { c.DNSNames = []string{"localhost"} }},
		{"CN instead of a SAN", func(c *x509.Certificate) { c.URIs, c.Subject = nil, pkix.Name{CommonName: server} }},
		{"CN of an admin, SAN of an unknown role", func(c *x509.Certificate) {
			c.URIs, c.Subject = []*url.URL{parseURL(t, "spiffe://control.shop.example/none/x")}, pkix.Name{CommonName: admin}
		}},
		{"SAN with only the trust domain", func(c *x509.Certificate) { c.URIs = []*url.URL{parseURL(t, "spiffe://control.shop.example")} }},
		{"expired", func(c *x509.Certificate) { c.NotBefore, c.NotAfter = start.Add(-2*time.Hour), start.Add(-time.Second) }},
		{"not yet valid", func(c *x509.Certificate) { c.NotBefore, c.NotAfter = start.Add(time.Second), start.Add(time.Hour) }},
		{"is an authority", func(c *x509.Certificate) { c.IsCA = true }},
		{"may sign certificates", func(c *x509.Certificate) { c.KeyUsage |= x509.KeyUsageCertSign }},
		{"may not sign", func(c *x509.Certificate) { c.KeyUsage = x509.KeyUsageKeyEncipherment }},
		{"for any extended usage", func(c *x509.Certificate) { c.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageAny} }},
		{"for any extended usage too", func(c *x509.Certificate) { c.ExtKeyUsage = append(c.ExtKeyUsage, x509.ExtKeyUsageAny) }},
		{"for no extended usage", func(c *x509.Certificate) { c.ExtKeyUsage = nil }},
		{"for code signing", func(c *x509.Certificate) { c.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageCodeSigning} }},
	} {
		t.Run(tt.name, func(t *testing.T) {
			bad := signLeaf(t, in, server, tt.change)
			if r := connect(t, must(t)(identity.ServerConfig(trust(good))), must(t)(identity.ClientConfig(trust(bad)))); r.err() == nil || r.received > 0 {
				t.Error("accepted as a client")
			}
			if r := connect(t, must(t)(identity.ServerConfig(trust(bad))), must(t)(identity.ClientConfig(trust(good)))); r.err() == nil || r.received > 0 {
				t.Error("accepted as a server")
			}
		})
	}
	t.Run("valid", func(t *testing.T) {
		r := connect(t, must(t)(identity.ServerConfig(trust(good))), must(t)(identity.ClientConfig(trust(good))))
		wantErr(t, r.err(), "")
	})
	clientOnly := signLeaf(t, in, server, func(c *x509.Certificate) { c.ExtKeyUsage = c.ExtKeyUsage[:1] })
	if r := connect(t, must(t)(identity.ServerConfig(trust(clientOnly))), must(t)(identity.ClientConfig(trust(good)))); r.err() == nil {
		t.Error("a certificate for clients only is accepted as a server")
	}

	// Certificates from an issuer that may not sign for their role.
	for name, pair := range map[string]*identity.KeyPair{
		"an admin by a server's intermediate":       signLeaf(t, in, admin, nil),
		"a node by a server's intermediate":         signLeaf(t, in, identity.NodeID(trustDomain, instance), nil),
		"another server by a server's intermediate": signLeaf(t, in, identity.ServerID(trustDomain, serverB), nil),
		"a server by the root itself":               root.leaf(t, server, nil),
		"an admin by an admin":                      signLeaf(t, root.leaf(t, admin, nil), admin, nil),
		"a server by another server's certificate":  signLeaf(t, newPair(t, good.Key, good.Chain...), server, nil),
	} {
		if r := connect(t, must(t)(identity.ServerConfig(trust(good))), must(t)(identity.ClientConfig(trust(pair)))); r.err() == nil {
			t.Errorf("%s is accepted", name)
		}
	}
	direct := connect(t, must(t)(identity.ServerConfig(trust(good))), must(t)(identity.ClientConfig(trust(root.leaf(t, admin, nil)))))
	wantErr(t, direct.err(), "")
}

// TestNameConstraints checks that certificates under the root are valid only for names in its trust domain,
// regardless of what an intermediate signs.
func TestNameConstraints(t *testing.T) {
	c := newCluster(t, trustDomain)
	in := c.authority(t, serverA).Intermediate()
	opts := x509.VerifyOptions{Roots: x509.NewCertPool(), Intermediates: x509.NewCertPool(), CurrentTime: start, KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny}}
	opts.Roots.AddCert(c.root.Certificate())
	opts.Intermediates.AddCert(in.Leaf())
	for uri, want := range map[string]string{
		web: "", identity.ServerID(trustDomain, serverA): "",
		"spiffe://other.example/ns/shop/sa/web": "not permitted",
		"spiffe://op.example/ns/shop/sa/web":    "not permitted",
	} {
		_, err := signLeaf(t, in, uri, nil).Leaf().Verify(opts)
		wantErr(t, err, want)
	}
}

func TestCVE_2024_2048_NonCATrustAnchor(t *testing.T) {
	c := newCluster(t, trustDomain)
	server, admin := c.server(t, serverA), c.admin(t, "ada")
	self := newRogue(t, trustDomain, func(c *x509.Certificate) { c.IsCA, c.KeyUsage = false, x509.KeyUsageDigitalSignature })
	for name, anchor := range map[string]*x509.Certificate{
		"the client's own certificate": admin.Leaf(),
		"a self-signed leaf":           self.cert(),
		"an intermediate":              c.authority(t, serverA).Intermediate().Leaf(),
		"another trust domain's root":  newCluster(t, "other.example").root.Certificate(),
	} {
		trust := c.trust(server)
		trust.Roots = func() []*x509.Certificate { return append(c.roots(), anchor) }
		r := connect(t, must(t)(identity.ServerConfig(trust)), must(t)(identity.ClientConfig(c.trust(admin))))
		if r.err() == nil || r.received > 0 {
			t.Errorf("%s is accepted as a trust anchor", name)
		}
		trust.Certificate = nil
		r = connect(t, must(t)(identity.ServerConfig(c.trust(server))), must(t)(identity.ClientConfig(trust)))
		if r.err() == nil || r.received > 0 {
			t.Errorf("%s is accepted as a trust anchor by a client", name)
		}
	}
	wantErr(t, connect(t, must(t)(identity.ServerConfig(c.trust(server))), must(t)(identity.ClientConfig(c.trust(admin)))).err(), "")
}

// TestCVE_2025_68121_NoResumption checks that no session is resumed, even if the client stores it. Otherwise
// a client could connect after its certificate has expired.
func TestCVE_2025_68121_NoResumption(t *testing.T) {
	c := newCluster(t, trustDomain)
	server, node := c.server(t, serverA), c.node(t, instance)
	for name, config := range map[string]*tls.Config{
		"open":    must(t)(identity.ServerConfig(c.trust(server))),
		"cluster": must(t)(identity.ClusterServerConfig(c.trust(server))),
	} {
		pair := node
		if name == "cluster" {
			pair = server
		}
		client := must(t)(identity.ClientConfig(c.trust(pair)))
		cache := &countingCache{}
		client.ClientSessionCache = cache
		client.ServerName = "same"
		for range 3 {
			r := connect(t, config, client)
			wantErr(t, r.err(), "")
			if r.client.DidResume || r.server.DidResume {
				t.Errorf("%s: the session was resumed", name)
			}
		}
		if cache.put > 0 {
			t.Errorf("%s: %d tickets were sent", name, cache.put)
		}
	}
	config, client := must(t)(identity.ServerConfig(c.trust(c.server(t, serverA)))), must(t)(identity.ClientConfig(c.trust(node)))
	client.ClientSessionCache = tls.NewLRUClientSessionCache(8)
	wantErr(t, connect(t, config, client).err(), "")
	c.now = node.NotAfter().Add(time.Second)
	fresh := must(t)(identity.ServerConfig(c.trust(c.server(t, serverA))))
	if r := connect(t, fresh, client); r.err() == nil || r.received > 0 {
		t.Error("an expired certificate is accepted")
	}
}

// countingCache is a session cache that counts the sessions which a client wants to store.
type countingCache struct{ put int }

func (s *countingCache) Get(string) (*tls.ClientSessionState, bool) { return nil, false }

func (s *countingCache) Put(string, *tls.ClientSessionState) { s.put++ }

func TestOnlyTLS13(t *testing.T) {
	c := newCluster(t, trustDomain)
	client := must(t)(identity.ClientConfig(c.trust(nil)))
	client.MinVersion, client.MaxVersion = tls.VersionTLS12, tls.VersionTLS12
	wantErr(t, connect(t, must(t)(identity.ServerConfig(c.trust(c.server(t, serverA)))), client).err(), "version")
}

// TestClusterPortRequiresProtocol checks that the cluster port accepts only clients that offer a known
// protocol, and that Raft clients reject servers that do not negotiate it.
func TestClusterPortRequiresProtocol(t *testing.T) {
	c := newCluster(t, trustDomain)
	server := c.server(t, serverA)
	port := must(t)(identity.ClusterServerConfig(c.trust(server)))
	for _, protocols := range [][]string{nil, {"http/1.1"}} {
		client := must(t)(identity.ClientConfig(c.trust(server)))
		client.NextProtos = protocols
		if r := connect(t, port, client); r.err() == nil || r.received > 0 {
			t.Errorf("a client with the protocols %v is accepted", protocols)
		}
	}
	client := must(t)(identity.ClusterClientConfig(c.trust(server), identity.ALPNRaft))
	if r := connect(t, must(t)(identity.ServerConfig(c.trust(server))), client); r.err() == nil || r.received > 0 {
		t.Error("a Raft client accepts another port")
	}
	noProtocol := bare(server)
	noProtocol.NextProtos = nil
	if r := connect(t, noProtocol, client); r.err() == nil || r.received > 0 {
		t.Error("a Raft client accepts a server that names no protocol")
	}
}

// TestRotationWithoutRestart checks that certificates and roots can be replaced while a configuration is in
// use.
func TestRotationWithoutRestart(t *testing.T) {
	c, next := newCluster(t, trustDomain), newCluster(t, trustDomain)
	var current identity.ActiveKeyPair
	roots := c.roots()
	trust := c.trust(nil)
	trust.Certificate, trust.Roots = current.Certificate, func() []*x509.Certificate { return roots }
	port := must(t)(identity.ServerConfig(trust))
	wantErr(t, connect(t, port, must(t)(identity.ClientConfig(c.trust(nil)))).serverErr, "no certificate is available yet")
	for _, from := range []*cluster{c, next} {
		current.Set(from.server(t, serverA))
		roots = from.roots()
		r := connect(t, port, must(t)(identity.ClientConfig(from.trust(from.admin(t, "ada")))))
		wantErr(t, r.err(), "")
		if !r.client.PeerCertificates[0].Equal(current.Get().Leaf()) {
			t.Error("the server still presents its old certificate")
		}
	}
	if r := connect(t, port, must(t)(identity.ClientConfig(next.trust(c.admin(t, "ada"))))); r.err() == nil {
		t.Error("the old root is still trusted")
	}
	roots = nil
	if r := connect(t, port, must(t)(identity.ClientConfig(next.trust(nil)))); r.err() == nil {
		t.Error("a server without roots accepts a client")
	}
}

// TestRotationDuringHandshake checks that a handshake uses the new roots if they are replaced while it is
// running.
func TestRotationDuringHandshake(t *testing.T) {
	c, next := newCluster(t, trustDomain), newCluster(t, trustDomain)
	trust := c.trust(c.server(t, serverA))
	calls := 0 // there is only one connection at a time
	trust.Roots = func() []*x509.Certificate {
		if calls++; calls > 1 {
			return next.roots()
		}
		return c.roots()
	}
	client := must(t)(identity.ClientConfig(c.trust(c.admin(t, "ada"))))
	if r := connect(t, must(t)(identity.ServerConfig(trust)), client); r.err() == nil || r.received > 0 {
		t.Errorf("a certificate of the old root is accepted (Roots was called %d times)", calls)
	}
}

// TestRootPoolIsReused checks that the pool of roots is computed once for each set of roots, and not for each
// handshake.
func TestRootPoolIsReused(t *testing.T) {
	c, next := newCluster(t, trustDomain), newCluster(t, trustDomain)
	roots := c.roots()
	trust := c.trust(c.server(t, serverA))
	trust.Roots = func() []*x509.Certificate { return roots }
	port := must(t)(identity.ServerConfig(trust))
	get := func() *tls.Config { return must(t)(port.GetConfigForClient(&tls.ClientHelloInfo{})) }
	first := get()
	roots = slices.Clone(roots)
	if get() != first {
		t.Error("the same roots led to a new configuration")
	}
	roots[0] = next.root.Certificate() // modify the slice in place
	if second := get(); second == first || second.ClientCAs.Equal(first.ClientCAs) {
		t.Error("the configuration still has the old roots")
	}
}

// BenchmarkHandshake measures both ends of a proxy's handshake over a pipe.
func BenchmarkHandshake(b *testing.B) {
	c := newCluster(b, trustDomain)
	server, err := identity.ServerConfig(c.trust(c.server(b, serverA)))
	if err != nil {
		b.Fatal(err)
	}
	client, err := identity.ClientConfig(c.trust(c.node(b, instance)))
	if err != nil {
		b.Fatal(err)
	}
	b.ReportAllocs()
	for b.Loop() {
		one, other := net.Pipe()
		done := make(chan error, 1)
		go func() { done <- tls.Server(other, server).Handshake() }()
		if err := errors.Join(tls.Client(one, client).Handshake(), <-done); err != nil {
			b.Fatal(err)
		}
	}
}

// TestPinnedClient checks that a client with a pin accepts only servers that chain to the pinned root.
func TestPinnedClient(t *testing.T) {
	c, other := newCluster(t, trustDomain), newCluster(t, trustDomain)
	server := c.server(t, serverA)
	pin := identity.PinOf(c.root.Certificate())
	dial := func(p identity.Pin, pair *identity.KeyPair) result {
		t.Helper()
		return connect(t, bare(pair), must(t)(identity.PinnedClientConfig(p, c.clock)))
	}
	if err := dial(pin, server).err(); err != nil {
		t.Error(err)
	}
	mitm, admin := other.server(t, serverA), c.admin(t, "ada")
	leafAsPin := identity.PinOf(server.Leaf())
	for _, tt := range []struct {
		name string
		pin  identity.Pin
		pair *identity.KeyPair
	}{
		{"another cluster", pin, mitm},
		{"another cluster, with the pinned root added to its chain", pin, newPair(t, mitm.Key, append(mitm.Chain[:2:2], c.root.Certificate())...)},
		{"another cluster, with the pinned root in place of its intermediate", pin, newPair(t, mitm.Key, mitm.Leaf(), c.root.Certificate())},
		{"a chain without the root", pin, newPair(t, server.Key, server.Chain[:2]...)},
		{"the pin of the leaf", leafAsPin, server},
		{"the pin of the intermediate", identity.PinOf(server.Chain[1]), server},
		{"an admin", pin, newPair(t, admin.Key, admin.Leaf(), c.root.Certificate())},
	} {
		if r := dial(tt.pin, tt.pair); r.err() == nil || r.received > 0 {
			t.Errorf("%s: %v, %d bytes sent", tt.name, r.err(), r.received)
		}
	}
	c.now = server.NotAfter().Add(time.Second)
	if r := dial(pin, server); r.err() == nil || r.received > 0 {
		t.Error("an expired certificate is accepted")
	}
}

// bare returns a server configuration that presents pair without any checks.
func bare(pair *identity.KeyPair) *tls.Config {
	return &tls.Config{Certificates: []tls.Certificate{*pair.TLS()}, MinVersion: tls.VersionTLS13, NextProtos: []string{"h2"}}
}

// TestCVE_2026_50166_NoTrustNoConnection checks that a client configuration requires a root or a pin, so that
// a client cannot send a join token to an unverified server.
func TestCVE_2026_50166_NoTrustNoConnection(t *testing.T) {
	c := newCluster(t, trustDomain)
	_, err := identity.PinnedClientConfig(identity.Pin{}, c.clock)
	if !errors.Is(err, identity.ErrNoTrust) {
		t.Errorf("no pin: got %v, want ErrNoTrust", err)
	}
	trust := c.trust(c.server(t, serverA))
	port := must(t)(identity.ServerConfig(trust))
	trust.Roots = nil
	for name, config := range map[string]func() (*tls.Config, error){
		"client":         func() (*tls.Config, error) { return identity.ClientConfig(trust) },
		"server":         func() (*tls.Config, error) { return identity.ServerConfig(trust) },
		"cluster server": func() (*tls.Config, error) { return identity.ClusterServerConfig(trust) },
		"cluster client": func() (*tls.Config, error) { return identity.ClusterClientConfig(trust, identity.ALPNRaft) },
	} {
		if _, err := config(); !errors.Is(err, identity.ErrNoTrust) {
			t.Errorf("%s: got %v, want ErrNoTrust", name, err)
		}
	}
	trust.Roots = func() []*x509.Certificate { return nil }
	r := connect(t, port, must(t)(identity.ClientConfig(trust)))
	if !errors.Is(r.clientErr, identity.ErrNoTrust) || r.received > 0 {
		t.Errorf("an empty set of roots: %v, %d bytes sent", r.clientErr, r.received)
	}
	for name, trust := range map[string]identity.Trust{
		"Trust.Now is required": {TrustDomain: trustDomain, Roots: c.roots},
		"no trust domain":       {Roots: c.roots, Now: c.clock},
		"bad trust domain":      {TrustDomain: "control.x", Roots: c.roots, Now: c.clock},
	} {
		if _, err := identity.ClientConfig(trust); err == nil {
			t.Errorf("%s: want an error", name)
		}
	}
}

func TestPeerPrincipalRequiresVerification(t *testing.T) {
	c := newCluster(t, trustDomain)
	cs := tls.ConnectionState{PeerCertificates: c.admin(t, "ada").Chain}
	_, ok, err := identity.PeerPrincipal(cs, trustDomain)
	if ok {
		t.Error("a certificate that was not verified is accepted")
	}
	wantErr(t, err, "not verified")
}

// TestConfigsUnderGRPC checks that gRPC servers can identify clients with a certificate, without one, and
// with a pin.
func TestConfigsUnderGRPC(t *testing.T) {
	c := newCluster(t, trustDomain)
	var caller string
	identify := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		p, _ := peer.FromContext(ctx)
		principal, ok, err := identity.PeerPrincipal(p.AuthInfo.(credentials.TLSInfo).State, trustDomain)
		if caller = "nobody"; ok {
			caller = principal.String()
		}
		if err != nil {
			return nil, err
		}
		return next(ctx, req)
	}
	config := must(t)(identity.ServerConfig(c.trust(c.server(t, serverA))))
	server := grpc.NewServer(grpc.Creds(credentials.NewTLS(config)), grpc.UnaryInterceptor(identify))
	healthpb.RegisterHealthServer(server, health.NewServer())
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	done := make(chan error, 1)
	go func() { done <- server.Serve(l) }()

	pinned := must(t)(identity.PinnedClientConfig(identity.PinOf(c.root.Certificate()), c.clock))
	for want, client := range map[string]credentials.TransportCredentials{
		"node/" + instance: credentials.NewTLS(must(t)(identity.ClientConfig(c.trust(c.node(t, instance))))),
		"admin/ada":        credentials.NewTLS(must(t)(identity.ClientConfig(c.trust(c.admin(t, "ada"))))),
		"nobody":           credentials.NewTLS(pinned),
	} {
		conn, err := grpc.NewClient(l.Addr().String(), grpc.WithTransportCredentials(client))
		if err != nil {
			t.Fatal(err)
		}
		_, err = healthpb.NewHealthClient(conn).Check(t.Context(), &healthpb.HealthCheckRequest{})
		if err != nil || caller != want {
			t.Errorf("got %s, %v, want %s", caller, err, want)
		}
		if err := conn.Close(); err != nil {
			t.Error(err)
		}
	}
	server.Stop()
	if err := <-done; err != nil {
		t.Error(err)
	}
}

// TestConfigsUnderHTTP checks that net/http serves both HTTP/1.1 and HTTP/2 with these configurations.
func TestConfigsUnderHTTP(t *testing.T) {
	c := newCluster(t, trustDomain)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := &http.Server{
		TLSConfig: must(t)(identity.ServerConfig(c.trust(c.server(t, serverA)))),
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			p, _, err := identity.PeerPrincipal(*r.TLS, trustDomain)
			if err != nil {
				t.Error(err)
			}
			w.Header().Set("Caller", p.String())
		}),
	}
	done := make(chan error, 1)
	go func() { done <- server.ServeTLS(l, "", "") }()
	for protocol, want := range map[string]string{"h2": "HTTP/2.0", "http/1.1": "HTTP/1.1"} {
		config := must(t)(identity.ClientConfig(c.trust(c.admin(t, "ada"))))
		config.NextProtos = []string{protocol}
		transport := &http.Transport{TLSClientConfig: config, ForceAttemptHTTP2: protocol == "h2"}
		resp, err := (&http.Client{Transport: transport}).Get("https://" + l.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		if err := resp.Body.Close(); err != nil {
			t.Error(err)
		}
		if resp.Proto != want || resp.Header.Get("Caller") != "admin/ada" {
			t.Errorf("%s: %s, caller %q", protocol, resp.Proto, resp.Header.Get("Caller"))
		}
		transport.CloseIdleConnections()
	}
	if err := server.Close(); err != nil {
		t.Error(err)
	}
	if err := <-done; err != http.ErrServerClosed {
		t.Error(err)
	}
}
