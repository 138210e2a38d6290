package agent_test

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/adsclient"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

const td = "shop.example"

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func must[T any](v T, err error) func(testing.TB) T {
	return func(t testing.TB) T {
		t.Helper()
		check(t, err)
		return v
	}
}

// cluster is a control plane with one real server.
type cluster struct{ *mesh.Mesh }

// newCluster starts a control plane with the workloads web and orders, and a Grant that allows web to call
// orders.
func newCluster(t *testing.T, svidTTL string) cluster {
	t.Helper()
	c := cluster{mesh.New(t, mesh.Config{})}
	c.Apply(fmt.Sprintf(spec, svidTTL))
	return c
}

const spec = `apiVersion: ztmesh.dev/v1alpha1
kind: Mesh
metadata: {namespace: mesh, name: mesh}
spec: {trustDomain: shop.example, svidTTL: 24h}
---
# The svidTTL of the Segment overrides that of the Mesh.
apiVersion: ztmesh.dev/v1alpha1
kind: Segment
metadata: {namespace: mesh, name: shop}
spec: {namespaces: [shop], svidTTL: %s}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec:
  serves: [{name: http, port: 8080, protocol: http}]
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: web-reads-orders}
spec:
  from: {workloads: [web]}
  to: {services: [orders], methods: [GET]}
`

// node returns the address of the node port.
func (c cluster) node() string { return c.Servers[0].Addresses().Node }

// tokenFile creates a join token and writes it to path, or to a new file if path is empty.
func (c cluster) tokenFile(t *testing.T, workload, path string) string {
	t.Helper()
	if path == "" {
		path = filepath.Join(t.TempDir(), "token")
	}
	check(t, os.WriteFile(path, []byte(c.Token(workload)+"\n"), 0o600))
	return path
}

// instances returns the enrolled instances of a workload.
func (c cluster) instances(workload string) []*ztv1.Proxy {
	return slices.DeleteFunc(c.Status(), func(p *ztv1.Proxy) bool { return p.Workload != workload })
}

// config returns the configuration of an agent that has not enrolled yet.
func (c cluster) config(t *testing.T, workload string) agent.Config {
	t.Helper()
	return agent.Config{
		DataDir: filepath.Join(mesh.ShortDir(t), "state"), Workload: workload, Servers: []string{c.node()},
		TokenFile: c.tokenFile(t, workload, ""), Address: c.Loopback(), EgressAddress: c.Loopback(),
		OnDemand: true, Preload: 50, // as in ztagent
	}
}

// withEnvoy returns a copy of cfg that makes the agent run a real Envoy.
func withEnvoy(t *testing.T, cfg agent.Config) agent.Config {
	t.Helper()
	cfg.Envoy = agent.Envoy{Path: must(envoy.Find())(t), Concurrency: 1}
	return cfg
}

// line holds the log fields that the tests read.
type line struct {
	Msg    string
	PID    int
	Server string
}

// lines returns the log lines with this message.
func (r *running) lines(msg string) []line {
	var out []line
	for s := range strings.Lines(r.log.String()) {
		var l line
		if json.Unmarshal([]byte(s), &l) == nil && l.Msg == msg {
			out = append(out, l)
		}
	}
	return out
}

// renewalFailed reports whether the agent has logged a failed renewal. On a busy machine, the certificate
// may expire before the first attempt, which changes the message.
func (r *running) renewalFailed() bool {
	return len(r.lines("not renewed")) > 0 || len(r.lines("the certificate has ended and is not renewed")) > 0
}

// running is an agent started by start.
type running struct {
	cfg   agent.Config
	log   *mesh.Log
	ended chan struct{} // closed when Run has returned
	err   error         // the result of Run; valid once ended is closed
	stop  func()
	agent *agent.Agent
}

// start runs an agent until the test ends. The agent does not drain unless cfg sets DrainTimeout.
func start(t *testing.T, cfg agent.Config) *running {
	t.Helper()
	return startAfter(t, cfg, func() {})
}

// startAfter is like start, but first calls prepare in the goroutine that runs the agent.
func startAfter(t *testing.T, cfg agent.Config, prepare func()) *running {
	t.Helper()
	r := &running{cfg: cfg, log: &mesh.Log{}, ended: make(chan struct{})}
	cfg.Logger = slog.New(slog.NewJSONHandler(r.log, nil))
	cfg.Envoy.Output = r.log
	cfg.DrainTimeout = cmp.Or(cfg.DrainTimeout, -1)
	a := must(agent.New(cfg))(t)
	r.agent = a
	ctx, cancel := context.WithCancel(context.Background())
	go func() {
		defer close(r.ended)
		prepare()
		r.err = a.Run(ctx)
	}()
	r.stop = func() { cancel(); <-r.ended }
	t.Cleanup(func() {
		r.stop()
		if t.Failed() {
			t.Logf("log of %s:\n%s", cfg.Workload, r.log)
		}
	})
	return r
}

// waitServing waits until the agent is serving and returns its complete status.
func (r *running) waitServing(t *testing.T) *agent.Status {
	t.Helper()
	var s *agent.Status
	mesh.Until(t, "the agent serves", func() bool {
		select {
		case <-r.ended:
			t.Fatalf("the agent ended: %v", r.err)
		default:
		}
		var err error
		s, err = agent.ReadStatus(r.cfg.DataDir, time.Now())
		return err == nil && s.Running && !s.Unresponsive
	})
	return s
}

// waitStored waits until an agent has stored a configuration that lets Envoy start without a server, and returns the
// agent's status. A successful call is not enough, because Envoy can serve calls before the configuration is stored.
func waitStored(t *testing.T, cfg agent.Config) (s *agent.Status) {
	t.Helper()
	mesh.Until(t, "the configuration is stored", func() bool {
		s = must(agent.ReadStatus(cfg.DataDir, time.Now()))(t)
		return s.Running && !s.Outage.StartsUntil.IsZero()
	})
	return s
}

// waitError waits until Run returns an error, and returns it.
func (r *running) waitError(t *testing.T) error {
	t.Helper()
	select {
	case <-r.ended:
	case <-time.After(mesh.Patience):
		t.Fatal("the agent is still running")
	}
	if r.err == nil {
		t.Fatal("the agent ended without an error")
	}
	return r.err
}

// envoyPID waits until the agent has started Envoy n times, and returns the PID of the nth process.
func (r *running) envoyPID(t *testing.T, n int) int {
	t.Helper()
	mesh.Until(t, "Envoy is started", func() bool { return len(r.lines("envoy started")) >= n })
	return r.lines("envoy started")[n-1].PID
}

func alive(pid int) bool { return syscall.Kill(pid, 0) == nil }

// secrets returns the version of each secret that the agent serves, by name.
func (r *running) secrets(t *testing.T) map[string]string {
	t.Helper()
	instance := r.waitServing(t).Instance
	conn := must(grpc.NewClient("unix://"+filepath.Join(r.cfg.DataDir, "sds.sock"), grpc.WithTransportCredentials(insecure.NewCredentials())))(t)
	defer conn.Close()
	ctx, cancel := context.WithTimeout(t.Context(), mesh.Patience)
	defer cancel()
	client := must(adsclient.OpenSecrets(ctx, conn, instance))(t)
	want := []string{xds.SVIDSecret, xds.NodeSecret, xds.ControlBundleSecret}
	check(t, client.Subscribe(xds.SecretType, want...))
	for len(client.Versions(xds.SecretType)) < len(want) {
		check(t, client.Ack(must(client.Recv())(t)))
	}
	return client.Versions(xds.SecretType)
}

// handshakeTimeout limits each step of handshake. It is long enough for a busy machine, and short enough
// for callers to retry within mesh.Patience.
const handshakeTimeout = 15 * time.Second

// handshake connects to a proxy with the workload certificate in the data directory dir, and returns the
// proxy's certificate chain. It succeeds only if the proxy accepts the client.
func handshake(t *testing.T, dir, addr string) ([]*x509.Certificate, error) {
	t.Helper()
	pair := must(identity.LoadKeyPair(filepath.Join(dir, "svid.pem")))(t)
	conn, err := tls.DialWithDialer(&net.Dialer{Timeout: handshakeTimeout}, "tcp", addr, &tls.Config{
		Certificates: []tls.Certificate{*pair.TLS()}, MinVersion: tls.VersionTLS13, NextProtos: []string{"h2"},
		InsecureSkipVerify: true, // the callers of handshake verify the chain
	})
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	// In TLS 1.3, the client finishes the handshake before the server verifies the client certificate, so
	// wait for a response.
	check(t, conn.SetDeadline(time.Now().Add(handshakeTimeout)))
	if _, err := io.WriteString(conn, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00"); err != nil {
		return nil, err
	}
	if _, err := io.ReadFull(conn, make([]byte, 9)); err != nil {
		return nil, err
	}
	return conn.ConnectionState().PeerCertificates, nil
}

// dial calls handshake and verifies that the server's identity is shop/orders.
func dial(t *testing.T, dir, addr string) (*x509.Certificate, error) {
	t.Helper()
	chain, err := handshake(t, dir, addr)
	if err != nil {
		return nil, err
	}
	roots := must(identity.ParsePEM(must(os.ReadFile(filepath.Join(dir, "roots.pem")))(t)))(t)
	if uri, err := identity.VerifySVID(chain, td, roots, time.Now()); err != nil || uri != "spiffe://shop.example/ns/shop/sa/orders" {
		t.Fatalf("the Envoy presents %q, %v", uri, err)
	}
	return chain[0], nil
}

// relay forwards TCP connections to a server and returns its own address. If cut is not nil, relay drops the
// connection when the server's second long TLS record arrives, and then closes cut. At that point, the server
// has processed the request but the client has not seen the response.
func relay(t *testing.T, server string, cut chan struct{}) string {
	t.Helper()
	return relayUntil(t, server, cut, beforeAnswer)
}

// relayUntil is like relay, but copyUntil decides when to drop the connection. It copies the server's data to
// the client, and returns true to drop the connection.
func relayUntil(t *testing.T, server string, cut chan struct{}, copyUntil func(to io.Writer, from io.Reader) bool) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	var wg sync.WaitGroup
	var once sync.Once
	t.Cleanup(func() { l.Close(); wg.Wait() })
	wg.Go(func() {
		for {
			client, err := l.Accept()
			if err != nil {
				return
			}
			wg.Go(func() {
				defer client.Close()
				up, err := net.Dial("tcp", server)
				if err != nil {
					return
				}
				wg.Go(func() {
					defer up.Close()
					_, _ = io.Copy(up, client)
				})
				defer up.Close()
				if cut == nil {
					_, _ = io.Copy(client, up)
				} else if copyUntil(client, up) {
					once.Do(func() { l.Close(); close(cut) })
				}
			})
		}
	})
	return l.Addr().String()
}

// beforeAnswer copies TLS records up to, but not including, the second long encrypted record. The first long
// record is part of the handshake and carries the server's certificates. The second carries the newly issued
// certificates.
func beforeAnswer(to io.Writer, from io.Reader) bool {
	const encrypted, long = 23, 1000
	for seen := 0; ; {
		header := make([]byte, 5)
		if _, err := io.ReadFull(from, header); err != nil {
			return false
		}
		body := make([]byte, binary.BigEndian.Uint16(header[3:]))
		if _, err := io.ReadFull(from, body); err != nil {
			return false
		}
		if header[0] == encrypted && len(body) > long {
			if seen++; seen == 2 {
				return true
			}
		}
		if _, err := to.Write(append(header, body...)); err != nil {
			return false
		}
	}
}
