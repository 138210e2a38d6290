package mesh

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/identity/atrest"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store"
)

// ClusterTiming is the Raft timing for meshes with several servers. Its timeouts are longer than in
// production, because the race detector can stall a test for a second on a busy machine, and the leader would
// then step down.
var ClusterTiming = store.Timing{Heartbeat: 2 * time.Second, Election: 2 * time.Second, Lease: 2 * time.Second}

// ExpectJoins makes a server use [ClusterTiming]. Set Config.Tune to this function if a test starts one server and adds
// more later. The default timeouts for a single server are too short for a cluster, so [Mesh.Add] rejects them.
func ExpectJoins(cfg *controlplane.Config) { cfg.Timing = ClusterTiming }

// Server is one control plane server. It keeps its addresses across restarts.
type Server struct {
	*controlplane.Server        // replaced on each start
	Dir                  string // the data directory

	m    *Mesh
	host string
	log  *slog.Logger
	conn *grpc.ClientConn // the connection to the admin port

	timing store.Timing       // the Raft timing that the server was last started with
	cancel context.CancelFunc // nil while the server is not running
	done   chan error         // receives the result of Run
}

// Start runs the server until the test ends or Stop is called. It returns when the server is ready.
func (s *Server) Start() {
	m := s.m
	m.t.Helper()
	if s.cancel != nil {
		return // already running
	}
	cfg := controlplane.Default()
	port := net.JoinHostPort(s.host, "0") // pick any free port
	cfg.DataDir, cfg.AdminListen, cfg.NodeListen, cfg.ClusterListen, cfg.LocalListen = s.Dir, port, port, port, port
	cfg.Logger, cfg.Timing, cfg.Now = s.log, ClusterTiming, m.c.Clock.Now
	if m.c.Servers <= 1 {
		// A single server can't lose an election, so short timeouts are safe even on a busy machine.
		cfg.Timing = store.Timing{Heartbeat: 200 * time.Millisecond, Election: 200 * time.Millisecond, Lease: 100 * time.Millisecond}
	}
	// Promote a joining server to voter quickly.
	cfg.Autopilot = controlplane.Autopilot{Stable: 50 * time.Millisecond, Check: 100 * time.Millisecond}
	cfg.Resolution.Resolver = hostsFileResolver()
	if m.c.Tune != nil {
		m.c.Tune(&cfg)
	}
	cfg.Now = m.withHold(cfg.Now)
	server, err := controlplane.New(cfg)
	m.check(err)
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- server.Run(ctx) }()
	s.Server, s.timing, s.cancel, s.done = server, cfg.Timing, cancel, done
	m.t.Cleanup(func() {
		if s.Server == server {
			s.Stop()
		}
	})
	deadline := time.NewTimer(Patience)
	defer deadline.Stop()
	select {
	case <-server.Ready():
	case err := <-done:
		s.cancel = nil
		m.t.Fatalf("the server at %s exited during startup: %v", s.host, err)
	case <-deadline.C:
		m.t.Fatalf("the server at %s was not ready after %s", s.host, Patience)
	}
	if s.conn == nil || !strings.HasSuffix(s.conn.Target(), "/"+s.Addresses().Admin) { // a reseeded server picks new ports
		s.conn = m.Dial(s.Addresses().Admin, m.AdminPair())
	}
}

// Dial connects to a server's port. It presents the given key pair, or no certificate if the pair is nil. The
// connection recovers when the server restarts. The client's message size limits are high enough that tests
// hit only the server's limits.
func (m *Mesh) Dial(address string, pair *identity.KeyPair, more ...grpc.DialOption) *grpc.ClientConn {
	m.t.Helper()
	return m.dial(address, credentials.NewTLS(m.ClientTLS(pair)), more...)
}

func (m *Mesh) dial(address string, creds credentials.TransportCredentials, more ...grpc.DialOption) *grpc.ClientConn {
	m.t.Helper()
	conn, err := grpc.NewClient("passthrough:///"+address, append(more, grpc.WithTransportCredentials(creds),
		grpc.WithDefaultCallOptions(grpc.MaxCallSendMsgSize(128<<20), grpc.MaxCallRecvMsgSize(128<<20)),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 1.5, MaxDelay: 500 * time.Millisecond},
			MinConnectTimeout: 10 * time.Second,
		}))...)
	m.check(err)
	m.t.Cleanup(func() { conn.Close() })
	return conn
}

// Stop stops the server and waits for it to exit. It terminates open streams and calls instead of draining
// them.
func (s *Server) Stop() {
	s.m.t.Helper()
	if s.cancel == nil {
		return
	}
	s.cancel()
	s.cancel = nil
	if err := <-s.done; err != nil {
		s.m.t.Errorf("server %s returned an error when it was stopped: %v", s.ID(), err)
	}
}

// WaitExit waits for the server to exit on its own and returns the result of Run.
func (s *Server) WaitExit() error {
	s.m.t.Helper()
	deadline := time.NewTimer(Patience)
	defer deadline.Stop()
	select {
	case err := <-s.done:
		s.cancel()
		s.cancel = nil
		return err
	case <-deadline.C:
		s.m.t.Fatalf("server %s should have exited on its own, but is still running after %s", s.ID(), Patience)
		return nil
	}
}

// Admin returns the admin API of this server. It may be used from several goroutines.
func (s *Server) Admin() ztv1.AdminServiceClient { return ztv1.NewAdminServiceClient(s.conn) }

// Dial connects to the node port from an instance's address.
func (s *Server) Dial(from string, pair *identity.KeyPair) *grpc.ClientConn {
	s.m.t.Helper()
	return s.m.Dial(s.Addresses().Node, pair, localAddress(from))
}

func localAddress(ip string) grpc.DialOption {
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(ip)}}
	return grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
		return dialer.DialContext(ctx, "tcp", address)
	})
}

// Metric returns the sum of all time series whose names start with the given prefix, such as
// `zt_serve_pushes_total{type="listener"`. The optional arguments are prefixes of series to exclude.
func (s *Server) Metric(series string, except ...string) float64 {
	s.m.t.Helper()
	req, err := http.NewRequestWithContext(s.m.context(), http.MethodGet, "http://"+s.Addresses().Local+"/metrics", nil)
	s.m.check(err)
	resp, err := http.DefaultClient.Do(req)
	s.m.check(err)
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	s.m.check(err)
	sum := 0.0
	for line := range strings.Lines(string(body)) {
		if slices.ContainsFunc(except, func(e string) bool { return strings.HasPrefix(line, e) }) {
			continue
		}
		if i := strings.LastIndexByte(strings.TrimSpace(line), ' '); i > 0 && strings.HasPrefix(line, series) {
			v, err := strconv.ParseFloat(strings.TrimSpace(line)[i+1:], 64)
			s.m.check(err)
			sum += v
		}
	}
	return sum
}

// String returns the server's ID and address for messages.
func (s *Server) String() string { return fmt.Sprintf("%s at %s", s.ID(), s.host) }

// Log is a log buffer that can be read and written concurrently.
type Log struct {
	mu sync.Mutex // guards b
	b  bytes.Buffer
}

func (l *Log) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.Write(p)
}

func (l *Log) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.String()
}

// Keys returns the server's key-encryption keys, from the file next to its data directory.
func (s *Server) Keys() atrest.KEKs {
	s.m.t.Helper()
	source, err := atrest.ParseKeySource(controlplane.DefaultKEK(s.Dir))
	s.m.check(err)
	keys, err := source.Read(s.m.context())
	s.m.check(err)
	return keys
}

// Restore creates a server from a backup, in a new data directory, and starts it.
func (m *Mesh) Restore(backup string, keys atrest.KEKs) *Server {
	m.t.Helper()
	s := m.newServer()
	m.check(atrest.CreateKeyFile(s.Dir+".kek", keys))
	_, err := controlplane.Restore(m.context(), controlplane.RestoreConfig{DataDir: s.Dir, From: backup, Logger: s.log})
	m.check(err)
	s.Start()
	return s
}

// Intermediate reads the server's intermediate certificate and signing key from its data directory.
func (s *Server) Intermediate() *identity.KeyPair {
	s.m.t.Helper()
	data, err := atrest.OpenDataKeys(filepath.Join(s.Dir, "data-keys.sealed"), s.m.TrustDomain, s.ID(), s.Keys())
	s.m.check(err)
	pair, err := identity.LoadSealedKeyPair(filepath.Join(s.Dir, "intermediate.sealed"), data)
	s.m.check(err)
	return pair
}
