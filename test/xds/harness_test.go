// These tests run the resources that package xds builds in real Envoys. Each file is named after the file in xds
// whose feature it tests. The tests that need no Envoy are in xds itself.
package xds_test

import (
	"bufio"
	"context"
	"crypto/rand"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/xdscheck"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// Short names for the helpers that nearly every test uses.
const td = xdstest.TrustDomain

var (
	id    = xdstest.ID
	check = xdstest.Check
)

// patience is the timeout for every wait. It is long enough that only a failing test reaches it.
const patience = time.Minute

// loopback returns a random loopback address, so that tests can use fixed ports at the same
// time.
func loopback(t *testing.T) string {
	t.Helper()
	b := make([]byte, 3)
	if _, err := rand.Read(b); err != nil {
		t.Fatal(err)
	}
	return fmt.Sprintf("127.%d.%d.%d", 1+b[0]%254, b[1], 1+b[2]%254)
}

// proxy is a real Envoy process that is configured by Build.
type proxy struct {
	*envoy.Process
	t    *testing.T
	c    *control
	p    *pki
	conf *xds.Config
	in   xds.Instance

	launch envoy.Config
}

// newProxy starts a proxy for a workload and waits until the proxy has ACKed its resources. Resources whose
// names start with a prefix in hold are withheld.
func newProxy(t *testing.T, p *pki, c *control, conf *xds.Config, hold ...string) *proxy {
	t.Helper()
	return startProxy(t, p, c, conf, xds.FromADS, hold...)
}

// startProxy is like newProxy, but secrets selects whether secrets come from the control plane or from an
// agent.
func startProxy(t *testing.T, p *pki, c *control, conf *xds.Config, secrets xds.SecretSource, hold ...string) *proxy {
	t.Helper()
	zttest.ClaimMeshSlot(t)
	address := loopback(t)
	in := xds.Instance{ID: "i-" + strings.ReplaceAll(conf.Workload, "/", "-"), Address: address, Egress: address, Secrets: secrets, Features: xds.Features{InternalListeners: true, Transparent: c.transparent, Pod: c.pod, CountsTraffic: c.transparent || c.counts != nil}}
	in.CountsAnswers = in.CountsTraffic && secrets == xds.FromAgent
	if c.classifies {
		in.SortsEgress, in.Intercepts = true, !c.pod
	}
	if in.ServesEdge = c.portal != ""; c.people {
		secrets, in.Secrets, in.RecordsPeople = xds.FromAgent, xds.FromAgent, true
	}
	in.OptimizesEdge, in.HalfClosesTunnels, in.KeepsAbsoluteURLs = c.optimizes, c.transparent, c.classifies
	in.SmallBuffers, in.RecordsRefusals = c.transparent, c.transparent
	dir, err := os.MkdirTemp("", "zt") // keep the path short, because Unix socket paths are limited to 108 bytes
	check(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(dir) })

	r := &proxy{t: t, c: c, p: p, conf: conf, in: in}
	c.set(in.ID, xds.Gates(nil), xds.SVID(certPEM(t, p.svid(t, conf.ID))), xds.Bundle(map[string][]byte{td: identity.EncodePEM(p.roots)}))
	resources := r.build(conf)
	c.set(in.ID, without(resources, hold)...)

	boot := xds.BootstrapConfig{
		TrustDomain: td, Workload: conf.Workload, Instance: in,
		AdminSocket: filepath.Join(dir, "admin"), BindAddress: !c.unbound, PortalSocket: c.portal,
	}
	var args []string
	if c.counts != nil {
		if boot.FlushInterval, boot.FlushOnAdmin = c.counts.interval, c.counts.onAdmin; boot.FlushOnAdmin {
			args = []string{"--drain-time-s", "0"}
		}
	}
	if secrets == xds.FromAgent {
		boot.AgentSocket, boot.RelaySocket = filepath.Join(dir, "agent"), filepath.Join(dir, "relay")
		c.serveSocket(t, boot.AgentSocket)
		if c.relays {
			r.serveRelay(boot.RelaySocket)
		} else {
			c.serveSocket(t, boot.RelaySocket)
		}
	} else {
		boot.Servers, boot.NodeDir = []string{c.addr}, filepath.Join(dir, "node")
		check(t, os.Mkdir(boot.NodeDir, 0o700))
		for name, res := range map[string]*xds.Resource{
			xds.NodeFile:          xds.Node(certPEM(t, p.node(t, in.ID))),
			xds.ControlBundleFile: xds.ControlBundle(td, identity.EncodePEM(p.roots)),
		} {
			b, err := xds.File(res)
			check(t, err)
			check(t, os.WriteFile(filepath.Join(boot.NodeDir, name), b, 0o600))
		}
	}
	boot.PublicRoots = filepath.Join(dir, "roots.pem")
	check(t, os.WriteFile(boot.PublicRoots, append(identity.EncodePEM(p.roots), c.publicRoots...), 0o600))
	bootstrap, err := xds.Bootstrap(boot)
	check(t, err)
	if c.jwtStats {
		bootstrap = []byte(strings.Replace(string(bootstrap), `"zt_gate_"`, `"jwt_authn."`, 1))
	}
	r.launch = envoy.Config{Bootstrap: bootstrap, Dir: dir, Admin: boot.AdminSocket, Args: args}
	r.Process, err = envoy.Start(r.launch)
	check(t, err)
	t.Cleanup(func() {
		check(t, r.Stop(patience))
		if t.Failed() {
			t.Logf("envoy %s:\n%s", conf.Workload, r.Log())
		}
	})
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	check(t, r.Ready(ctx))
	r.applied(without(resources, hold)...)
	return r
}

// without returns the resources whose names do not start with any of the prefixes in names.
func without(resources *xds.Resources, names []string) []*xds.Resource {
	var out []*xds.Resource
next:
	for _, r := range resources.All() {
		for _, n := range names {
			if strings.HasPrefix(r.Name, n) {
				continue next
			}
		}
		out = append(out, r)
	}
	return out
}

func (p *proxy) build(conf *xds.Config) *xds.Resources {
	p.t.Helper()
	r, err := xds.Build(conf, p.in)
	check(p.t, err)
	check(p.t, xdscheck.Consistent(r))
	if p.c.classifies {
		acceptDialedAddresses(p.t, r)
	}
	return r
}

// apply sends resources to the proxy and waits until it has ACKed them.
func (p *proxy) apply(resources ...*xds.Resource) {
	p.t.Helper()
	p.c.set(p.in.ID, resources...)
	p.applied(resources...)
}

// applied waits until the proxy has ACKed the resources. It fails the test if the proxy rejects any of them.
func (p *proxy) applied(resources ...*xds.Resource) {
	p.t.Helper()
	ctx, cancel := context.WithTimeout(p.t.Context(), patience)
	defer cancel()
	err := p.Await(ctx, func() bool {
		if len(p.c.rejected()) > 0 {
			return true
		}
		for _, r := range resources {
			if !p.c.hasAcked(p.in.ID, r) {
				return false
			}
		}
		return true
	})
	if n := p.c.rejected(); len(n) > 0 {
		p.t.Fatalf("Envoy rejected resources: %s", strings.Join(n, "\n"))
	}
	check(p.t, err)
}

// dial opens a TLS connection to a port. If pair is nil, it presents no client certificate.
func (p *proxy) dial(port uint32, pair *identity.KeyPair, alpn ...string) (*tls.Conn, error) {
	conf := &tls.Config{InsecureSkipVerify: true, NextProtos: alpn, MinVersion: tls.VersionTLS13} // other tests verify the server
	if pair != nil {
		conf.Certificates = []tls.Certificate{*pair.TLS()}
	}
	d := tls.Dialer{Config: conf}
	ctx, cancel := context.WithTimeout(p.t.Context(), patience)
	defer cancel()
	c, err := d.DialContext(ctx, "tcp", net.JoinHostPort(p.in.Address, fmt.Sprint(port)))
	if err != nil {
		return nil, err
	}
	check(p.t, c.SetDeadline(time.Now().Add(patience)))
	return c.(*tls.Conn), nil
}

// answer is an HTTP response. Status 0 means that the connection was closed.
type answer struct {
	status       int
	reason, body string
	header       http.Header
}

// raw sends a request on a new connection and reads the response.
func (p *proxy) raw(port uint32, pair *identity.KeyPair, request string) answer {
	p.t.Helper()
	c, err := p.dial(port, pair, "http/1.1")
	if err != nil {
		return answer{}
	}
	defer c.Close()
	return exchange(c, request)
}

// exchange sends a request on a connection and reads the response.
func exchange(c net.Conn, request string) answer {
	if _, err := io.WriteString(c, request); err != nil {
		return answer{}
	}
	method, _, _ := strings.Cut(request, " ")
	resp, err := http.ReadResponse(bufio.NewReader(c), &http.Request{Method: method})
	if err != nil {
		return answer{}
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err != nil {
		return answer{}
	}
	return answer{resp.StatusCode, resp.Header.Get(xds.ReasonHeader), string(body), resp.Header}
}

// get returns a well-formed request.
func get(method, host, path string) string {
	return fmt.Sprintf("%s %s HTTP/1.1\r\nHost: %s\r\nContent-Length: 0\r\n\r\n", method, path, host)
}

// newApp starts an application that responds with the request line and the caller's identity.
func newApp(t *testing.T) (target string) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	protocols := &http.Protocols{}
	protocols.SetHTTP1(true)
	protocols.SetUnencryptedHTTP2(true)
	srv := &http.Server{
		Protocols:         protocols,
		ReadHeaderTimeout: patience,
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set(xds.ReasonHeader, "forged")
			fmt.Fprintf(w, "%s %s %s\n%s", r.Method, r.RequestURI, r.Proto, r.Header.Get("X-Forwarded-Client-Cert"))
		}),
	}
	done := make(chan struct{})
	go func() { defer close(done); _ = srv.Serve(l) }()
	t.Cleanup(func() { _ = srv.Close(); <-done })
	return l.Addr().String()
}

// tcpApp is a TCP server that sends a greeting and then echoes its input. It counts accepted connections.
type tcpApp struct {
	target   string
	accepted atomic.Int64
}

func newTCPApp(t *testing.T) *tcpApp {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	a := &tcpApp{target: l.Addr().String()}
	done := make(chan struct{})
	go func() {
		defer close(done)
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			a.accepted.Add(1)
			go func() {
				defer c.Close()
				_, _ = io.WriteString(c, "hello\n")
				_, _ = io.Copy(c, c)
			}()
		}
	}()
	t.Cleanup(func() { _ = l.Close(); <-done })
	return a
}

func (p *proxy) address(port uint32) string { return net.JoinHostPort(p.in.Address, fmt.Sprint(port)) }

// until waits for done to return true. Use it for effects that lag behind the ACK.
func (p *proxy) until(done func() bool) {
	p.t.Helper()
	ctx, cancel := context.WithTimeout(p.t.Context(), patience)
	defer cancel()
	check(p.t, p.Await(ctx, done))
}
