// Package mesh runs complete meshes for tests. A mesh consists of control plane servers that run inside the
// test process, enrolled instances, real Envoy proxies and small applications.
//
// Everything that the package starts is stopped when the test ends, and errors fail the test. The package
// contains no specs and no assertions about policy. Each server and instance gets a loopback address that no
// other test on the host uses, so packages can be tested in parallel with the production ports.
//
// Use a Mesh and its parts only from the test's goroutine, unless a method is documented otherwise.
package mesh

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	"github.com/ztmesh/ztmesh/internal/zttest/settle"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Patience is the timeout for operations that normally take a second or two.
const Patience = time.Minute

// Config configures a mesh. The zero value describes a mesh with one server.
type Config struct {
	TrustDomain string                     // default "shop.example"
	Servers     int                        // default 1
	Tune        func(*controlplane.Config) // changes a server's configuration before each start
	LogLevel    slog.Level                 // the minimum level recorded in Mesh.Log
	Format      uint32                     // as in controlplane.InitConfig
	KEK         string                     // the key source for all servers (default: one file per server); the Tune function must set the same source
	Clock       *Clock                     // the clock of the servers and of the mesh's own clients (default: the real clock)
	RootLeft    time.Duration              // the time until the first root expires (default: the root's whole lifetime)
}

// Mesh is a cluster of servers, together with its enrolled instances.
type Mesh struct {
	TrustDomain string
	Servers     []*Server
	Log         *Log // the combined log of all servers; printed if the test fails

	t     testing.TB
	c     Config
	admin identity.Context // the first admin's context
	hold  atomic.Pointer[hold]

	started []*Instance // the instances whose proxy has been started
}

// New starts the servers and returns when they form one cluster. It first waits for a slot, so call it after
// t.Parallel and before any timeout starts.
func New(t testing.TB, c Config) *Mesh {
	t.Helper()
	zttest.ClaimMeshSlot(t)
	if c.TrustDomain == "" {
		c.TrustDomain = "shop.example"
	}
	m := &Mesh{TrustDomain: c.TrustDomain, Log: &Log{}, t: t, c: c}
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("log of the servers:\n%s", m.Log)
		}
	})
	first := m.newServer()
	credential, err := controlplane.Init(t.Context(), controlplane.InitConfig{
		DataDir: first.Dir, TrustDomain: c.TrustDomain, Logger: first.log, Format: c.Format, KEK: c.KEK, Now: c.initClock(),
	})
	m.check(err)
	m.loadAdmin(credential)
	first.Start()
	for len(m.Servers) < c.Servers {
		m.Join("")
	}
	return m
}

func (m *Mesh) loadAdmin(path string) {
	m.t.Helper()
	contexts, err := identity.LoadContexts(path)
	m.check(err)
	m.admin, _ = contexts.Find("")
}

// ImportAdmin replaces the first admin's credential with the one in a contexts file, and reconnects.
func (m *Mesh) ImportAdmin(path string) {
	m.t.Helper()
	m.loadAdmin(path)
	m.reconnect()
}

// Contexts writes a ztctl contexts file with the first admin's credential and the given servers.
func (m *Mesh) Contexts(servers ...*Server) (path string) {
	m.t.Helper()
	x := m.admin
	x.Servers = nil
	for _, s := range servers {
		x.Servers = append(x.Servers, s.Addresses().Admin)
	}
	all := &identity.Contexts{}
	all.Put(x)
	path = filepath.Join(m.t.TempDir(), "contexts.yaml")
	m.check(identity.SaveContexts(path, all))
	return path
}

// WaitJoined waits until every server sees all other servers as reachable members. All servers except read
// replicas must also be voters.
func (m *Mesh) WaitJoined() {
	m.t.Helper()
	m.Until("all servers to form one cluster", func() bool {
		return !slices.ContainsFunc(m.Servers, func(s *Server) bool {
			resp, err := s.Admin().ListMembers(m.context(), &ztv1.ListMembersRequest{Stale: true}) // request the server's own view
			return err != nil || len(resp.Members) != len(m.Servers) || slices.ContainsFunc(resp.Members, func(e *ztv1.Member) bool {
				return e.Voter == e.Replica || !e.Reachable || e.NodeAddress == ""
			})
		})
	})
}

// Join adds a server and returns when all servers form one cluster and the mesh has settled. If token is empty,
// Join creates a join token.
func (m *Mesh) Join(token string) *Server {
	m.t.Helper()
	s := m.Add(controlplane.JoinConfig{Token: token})
	m.WaitJoined()
	m.Settle()
	return s
}

// Add is like Join, but does not wait for the cluster to form. It fills in the data directory, server, logger
// and key source of the given configuration. It also fills in the join token if that field is empty.
func (m *Mesh) Add(j controlplane.JoinConfig) *Server {
	m.t.Helper()
	by, s := m.running()[0], m.newServer()
	if by.timing.Lease < ClusterTiming.Lease {
		m.t.Fatalf("cannot add a server, because a leader lease of %s is too short for a cluster on a busy machine; "+
			"set Config.Tune to mesh.ExpectJoins", by.timing.Lease)
	}
	j.DataDir, j.Server, j.Logger, j.KEK = s.Dir, by.Addresses().Node, s.log, m.c.KEK
	if j.Now == nil {
		j.Now = m.c.Clock.Now
	}
	ctx, cancel := context.WithTimeout(m.context(), Patience)
	defer cancel()
	given := j.Token
	m.Until("the server to join", func() bool {
		if given == "" {
			j.Token = m.Token("")
		}
		err := controlplane.Join(ctx, j)
		if !Retryable(err) {
			m.check(err)
		}
		return err == nil
	})
	s.Start()
	return s
}

// Leader waits until a server is the leader and returns it.
func (m *Mesh) Leader() *Server {
	m.t.Helper()
	var leader *Server
	m.Until("a leader", func() bool {
		for _, s := range m.running() {
			info, err := s.Admin().GetServerInfo(m.context(), &ztv1.GetServerInfoRequest{})
			if err != nil {
				continue
			}
			for _, l := range m.running() {
				if l.ID() == info.Leader {
					leader = l
					return true
				}
			}
		}
		return false
	})
	return leader
}

// Others returns all running servers except the given one.
func (m *Mesh) Others(than *Server) []*Server {
	var out []*Server
	for _, s := range m.running() {
		if s != than {
			out = append(out, s)
		}
	}
	return out
}

func (m *Mesh) running() []*Server {
	var out []*Server
	for _, s := range m.Servers {
		if s.cancel != nil {
			out = append(out, s)
		}
	}
	return out
}

// Admin returns the admin API of a running server.
func (m *Mesh) Admin() ztv1.AdminServiceClient {
	m.t.Helper()
	all := m.running()
	if len(all) == 0 {
		m.t.Fatal("no server is running")
	}
	return all[0].Admin()
}

// Settle waits until the running servers and the connected proxies have converged; see [settle.Wait]. The proxies that
// [Instance.Start] runs must be connected, and so must the given proxies, which are instance IDs or addresses.
func (m *Mesh) Settle(proxies ...string) {
	m.t.Helper()
	var servers []settle.Server
	for _, s := range m.running() {
		servers = append(servers, settle.Admin(s.Admin()))
	}
	for _, in := range m.started {
		if in.serving() {
			proxies = append(proxies, in.ID)
		}
	}
	ctx, cancel := context.WithTimeout(m.context(), Patience)
	defer cancel()
	m.check(settle.Wait(ctx, servers, proxies...))
}

// Apply replaces all documents in each namespace that appears in the given YAML. It returns when the mesh has settled
// and the change's receipt is complete.
func (m *Mesh) Apply(yaml string) *ztv1.ApplyResponse {
	m.t.Helper()
	resp := m.Submit(yaml)
	m.Settle()
	m.WaitApplied(resp.Revision) // also covers required proxies that are not connected yet
	return resp
}

// Confirm is like Apply, but waits only for the receipt, as ztctl does. Use it to test that a complete receipt is true.
func (m *Mesh) Confirm(yaml string) *ztv1.ApplyResponse {
	m.t.Helper()
	resp := m.Submit(yaml)
	m.WaitApplied(resp.Revision)
	return resp
}

// Submit is like Apply, but does not wait for the proxies, so it suits tests of outages and NACKs. It retries while
// there is no leader.
func (m *Mesh) Submit(yaml string) *ztv1.ApplyResponse {
	m.t.Helper()
	req := &ztv1.ApplyRequest{
		Files:          []*ztv1.File{{Name: "spec.yaml", Content: []byte(yaml)}},
		IdempotencyKey: fmt.Sprintf("%016x", rand.Uint64()),
	}
	var resp *ztv1.ApplyResponse
	m.Until("the apply to succeed", func() bool {
		var err error
		resp, err = m.Admin().Apply(m.context(), req)
		if Retryable(err) {
			return false
		}
		if err != nil {
			m.t.Fatalf("apply: %v\n%v", err, status.Convert(err).Details())
		}
		return true
	})
	return resp
}

// Retryable reports whether a call should be repeated with the same idempotency key. That is the case if the
// call's outcome is unknown. It is also the case if the server is busy and has specified a retry delay.
func Retryable(err error) bool {
	switch status.Code(err) {
	case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled:
		return true
	case codes.ResourceExhausted: // retryable only if the server specifies a retry delay
		return slices.ContainsFunc(status.Convert(err).Details(), func(d any) bool { _, ok := d.(*errdetails.RetryInfo); return ok })
	}
	return false
}

// Retry repeats a call until its outcome is known. The test fails if the call returns an error that cannot be
// retried.
func Retry[T any](m *Mesh, what string, call func() (T, error)) T {
	m.t.Helper()
	var out T
	poll.Wait(m.t, Patience, what, func() (err error) {
		if out, err = call(); !Retryable(err) {
			m.check(err)
		}
		return err
	})
	return out
}

// WaitApplied waits until every proxy that a revision affects has ACKed it.
func (m *Mesh) WaitApplied(revision uint64) {
	m.t.Helper()
	ctx, cancel := context.WithTimeout(m.context(), Patience)
	defer cancel()
	var last *ztv1.WatchReceiptResponse
	for {
		watch, err := m.Admin().WatchReceipt(ctx, &ztv1.WatchReceiptRequest{Revision: revision})
		for err == nil && !last.GetComplete() {
			var next *ztv1.WatchReceiptResponse
			if next, err = watch.Recv(); err == nil {
				last = next
			}
		}
		if err == nil {
			return
		}
		// Retry if the watch failed with the code Unavailable, which is expected during an election or a
		// reconnect.
		if status.Code(err) != codes.Unavailable || ctx.Err() != nil {
			m.t.Fatalf("not all proxies ACKed revision %d: %v; the last receipt was %v", revision, err, last)
		}
		time.Sleep(10 * time.Millisecond)
	}
}

// Status returns the status of every enrolled instance, as a running server reports it.
func (m *Mesh) Status() []*ztv1.Proxy {
	m.t.Helper()
	return Retry(m, "the GetStatus call to succeed", func() (*ztv1.GetStatusResponse, error) {
		return m.Admin().GetStatus(m.context(), &ztv1.GetStatusRequest{})
	}).Proxies
}

// Proxy returns the status of one instance, or nil if it is not enrolled.
func (m *Mesh) Proxy(id string) *ztv1.Proxy {
	m.t.Helper()
	for _, p := range m.Status() {
		if p.Instance == id {
			return p
		}
	}
	return nil
}

// Until is like the package-level [Until], using the mesh's test.
func (m *Mesh) Until(what string, ok func() bool) {
	m.t.Helper()
	Until(m.t, what, ok)
}

// Until polls the given condition function until it returns true, and fails the test if that takes longer
// than Patience. The what parameter describes the condition in the failure message. If the condition compares a
// value, prefer [poll.Wait], which reports that value.
func Until(t testing.TB, what string, ok func() bool) {
	t.Helper()
	poll.Wait(t, Patience, what, poll.Equal(true, ok))
}

// Loopback returns a loopback address that no other test uses until this test ends.
func (m *Mesh) Loopback() string {
	m.t.Helper()
	address, release, err := ClaimLoopback()
	m.check(err)
	m.t.Cleanup(release)
	return address
}

// ClaimLoopback reserves a loopback address until the returned function is called, so that no other test uses
// the address. It holds the reservation by listening on a fixed, non-ephemeral port at that address. Another
// test that picks the same address cannot listen on the port, and tries a different address.
func ClaimLoopback() (address string, release func(), err error) {
	for range 100 {
		n := rand.Uint32()
		address := fmt.Sprintf("127.%d.%d.%d", 1+n%254, n>>8&0xff, 1+n>>16%254)
		claim, err := net.Listen("tcp", net.JoinHostPort(address, "64999"))
		if err == nil {
			return address, func() { claim.Close() }, nil
		}
	}
	return "", nil, errors.New("found no free loopback address in 100 attempts")
}

// ShortDir creates a directory that is removed when the test ends. Its path is short, because Unix socket
// paths are limited to 108 bytes.
func ShortDir(t testing.TB) string {
	t.Helper()
	dir, err := os.MkdirTemp("", "zt")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := os.RemoveAll(dir); err != nil {
			t.Error(err)
		}
	})
	return dir
}

// Roots returns the trust anchors of the cluster.
func (m *Mesh) Roots() []*x509.Certificate {
	m.t.Helper()
	roots, err := identity.ParsePEM([]byte(m.admin.Roots))
	m.check(err)
	return roots
}

// AdminPair returns the first admin's certificate and key.
func (m *Mesh) AdminPair() *identity.KeyPair {
	m.t.Helper()
	pair, err := identity.ParseKeyPair([]byte(string(m.admin.Key) + m.admin.Certificate))
	m.check(err)
	return pair
}

// RenewAdmin fetches a new certificate and the current roots for the first admin, as ztctl does, and then
// reconnects.
func (m *Mesh) RenewAdmin() {
	m.t.Helper()
	pair := m.AdminPair()
	csr, err := identity.NewCSR(pair.Key)
	m.check(err)
	resp := Retry(m, "a new admin certificate", func() (*ztv1.RenewAdminResponse, error) {
		return m.Admin().RenewAdmin(m.context(), &ztv1.RenewAdminRequest{Csr: csr})
	})
	m.admin.Roots = string(identity.EncodeDER(resp.Roots))
	m.admin.Certificate = string(identity.EncodePEM(m.NewKeyPair(pair.Key, resp.Chain).Chain))
	m.reconnect()
}

// reconnect connects to each server's admin port with the first admin's current credential.
func (m *Mesh) reconnect() {
	m.t.Helper()
	for _, s := range m.Servers {
		s.conn = m.Dial(s.Addresses().Admin, m.AdminPair())
	}
}

// ClientTLS returns a TLS configuration for connecting to the servers' ports. The client presents the given
// key pair, or no certificate if the pair is nil.
func (m *Mesh) ClientTLS(pair *identity.KeyPair) *tls.Config {
	m.t.Helper()
	roots := m.Roots()
	trust := identity.Trust{TrustDomain: m.TrustDomain, Now: m.c.Clock.Now, Roots: func() []*x509.Certificate { return roots }}
	if pair != nil {
		trust.Certificate = func() (*tls.Certificate, error) { return pair.TLS(), nil }
	}
	config, err := identity.ClientConfig(trust)
	m.check(err)
	config.ServerName = m.epoch() // the cluster port requires this name, and the other ports ignore it
	return config
}

// epoch returns the cluster's epoch from the first server's data directory.
func (m *Mesh) epoch() string {
	m.t.Helper()
	var s struct{ Epoch string }
	b, err := os.ReadFile(filepath.Join(m.Servers[0].Dir, "server.json"))
	m.check(err)
	m.check(json.Unmarshal(b, &s))
	return s.Epoch
}

// context returns a context that outlives the test, so that cleanups can use it.
func (m *Mesh) context() context.Context { return context.WithoutCancel(m.t.Context()) }

func (m *Mesh) check(err error) {
	m.t.Helper()
	if err != nil {
		m.t.Fatal(err)
	}
}

func (m *Mesh) newServer() *Server {
	m.t.Helper()
	host := m.Loopback()
	s := &Server{
		Dir: filepath.Join(m.t.TempDir(), "server"), m: m, host: host,
		log: slog.New(slog.NewTextHandler(m.Log, &slog.HandlerOptions{Level: m.c.LogLevel})).With("host", host),
	}
	m.Servers = append(m.Servers, s)
	return s
}
