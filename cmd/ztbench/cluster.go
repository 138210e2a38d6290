package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The mesh type is the control plane being measured. It consists of servers in their own processes and a client
// with admin permissions.
type mesh struct {
	*child
	program   string   // the ztbench that runs the servers; empty for this program
	dir       string   // the run's temporary directory
	addresses response // the server's listen addresses
	conn      *grpc.ClientConn
	admin     ztv1.AdminServiceClient
	roots     []*x509.Certificate
	fleet     fleetFile
	followers []follower
}

// startMesh creates and starts a single-server cluster in dir.
func startMesh(ctx context.Context, program, dir string) (*mesh, error) {
	m := &mesh{program: program, dir: dir}
	if err := m.start(ctx); err != nil {
		return nil, err
	}
	contexts, err := identity.LoadContexts(filepath.Join(dir, "server.admin.yaml"))
	if err != nil {
		return nil, err
	}
	who, _ := contexts.Find("")
	if m.roots, err = identity.ParsePEM([]byte(who.Roots)); err != nil {
		return nil, err
	}
	pair, err := identity.ParseKeyPair([]byte(string(who.Key) + who.Certificate))
	if err != nil {
		return nil, err
	}
	creds, err := m.clientTLS(pair)
	if err != nil {
		return nil, err
	}
	m.conn, err = grpc.NewClient("passthrough:///"+m.addresses.Admin, grpc.WithTransportCredentials(credentials.NewTLS(creds)),
		grpc.WithDefaultCallOptions(grpc.MaxCallSendMsgSize(maxMessage), grpc.MaxCallRecvMsgSize(maxMessage)))
	if err != nil {
		return nil, err
	}
	m.admin = ztv1.NewAdminServiceClient(m.conn)
	m.fleet = fleetFile{TrustDomain: trustDomain, Roots: who.Roots}
	return m, nil
}

const maxMessage = 64 << 20

func (m *mesh) start(ctx context.Context) (err error) {
	m.child, m.addresses, err = startProgram(ctx, m.program, "server", "--kind", kindMesh, "--dir", m.dataDir())
	return err
}

func (m *mesh) dataDir() string { return filepath.Join(m.dir, "server") }

func (m *mesh) clientTLS(pair *identity.KeyPair) (*tls.Config, error) {
	return identity.ClientConfig(identity.Trust{
		TrustDomain: trustDomain, Roots: func() []*x509.Certificate { return m.roots }, Now: time.Now,
		Certificate: func() (*tls.Certificate, error) { return pair.TLS(), nil },
	})
}

// apply adds documents to the spec. The response lists the affected proxies.
func (m *mesh) apply(ctx context.Context, spec string) (*ztv1.ApplyResponse, error) {
	resp, err := m.admin.Apply(ctx, &ztv1.ApplyRequest{Files: []*ztv1.File{{Name: "spec.yaml", Content: []byte(spec)}}, Merge: true})
	if err != nil {
		return nil, fmt.Errorf("apply: %w: %v", err, status.Convert(err).Details())
	}
	return resp, nil
}

// The enroll method enrolls k instances of each of the services in a range, as agents would, and adds the instances to the
// fleet.
func (m *mesh) enroll(ctx context.Context, w workload, from, to, k int) ([]instance, error) {
	out := make([]instance, (to-from)*k)
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(32)
	base := len(m.fleet.Instances)
	for i := range out {
		g.Go(func() (err error) {
			out[i], err = m.enrollOne(ctx, w.instance(from+i/k, base+i))
			return err
		})
	}
	if err := g.Wait(); err != nil {
		return nil, fmt.Errorf("enroll: %w", err)
	}
	m.fleet.Instances = append(m.fleet.Instances, out...)
	return out, nil
}

// enrollOne enrolls an instance with a join token, and returns it with its ID and its key.
func (m *mesh) enrollOne(ctx context.Context, i instance) (instance, error) {
	made, err := m.admin.CreateToken(ctx, &ztv1.CreateTokenRequest{Workload: i.Workload})
	if err != nil {
		return instance{}, err
	}
	token, err := identity.ParseToken(made.Token)
	if err != nil {
		return instance{}, err
	}
	creds, err := identity.PinnedClientConfig(token.Pin, time.Now)
	if err != nil {
		return instance{}, err
	}
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(i.Address)}}
	conn, err := grpc.NewClient("passthrough:///"+m.addresses.Node, grpc.WithTransportCredentials(credentials.NewTLS(creds)),
		grpc.WithContextDialer(func(ctx context.Context, to string) (net.Conn, error) { return dialer.DialContext(ctx, "tcp", to) }))
	if err != nil {
		return instance{}, err
	}
	defer conn.Close()
	key, csr, err := newCSR()
	if err != nil {
		return instance{}, err
	}
	_, svid, err := newCSR() // a real agent keeps this key, but the benchmark does not need it
	if err != nil {
		return instance{}, err
	}
	conn.Connect()
	for s := conn.GetState(); s != connectivity.Ready; s = conn.GetState() {
		if !conn.WaitForStateChange(ctx, s) {
			return instance{}, ctx.Err()
		}
	}
	i.ID, i.enrollStart = identity.NewID(), time.Now()
	resp, err := ztv1.NewNodeServiceClient(conn).Enrol(ctx, &ztv1.EnrolRequest{
		Token: token.Reveal(), Workload: i.Workload, Address: i.Address, Instance: i.ID, NodeCsr: csr, SvidCsr: svid, Intercepts: i.Kind == agents,
	})
	if err != nil {
		return instance{}, err
	}
	chain, err := identity.ParseDER(resp.Certificates.NodeChain)
	if err != nil {
		return instance{}, err
	}
	pem, err := key.PEM()
	if err != nil {
		return instance{}, err
	}
	i.Pair = string(pem.Reveal()) + string(identity.EncodePEM(chain))
	return i, nil
}

func newCSR() (identity.PrivateKey, []byte, error) {
	key, err := identity.NewKey()
	if err != nil {
		return key, nil, err
	}
	csr, err := identity.NewCSR(key)
	return key, csr, err
}

// save writes the fleet file for the processes that simulate proxies.
func (m *mesh) save() (string, error) {
	path := filepath.Join(m.dir, "fleet.json")
	b, err := json.Marshal(m.fleet)
	if err != nil {
		return "", err
	}
	return path, os.WriteFile(path, b, 0o600)
}

// awaitSettled waits until the server is the leader and reports n connected, up-to-date proxies.
func (m *mesh) awaitSettled(ctx context.Context, n int) error {
	for {
		resp, err := m.admin.GetStatus(ctx, &ztv1.GetStatusRequest{})
		if err != nil && status.Code(err) != codes.Unavailable { // no leader yet
			return err
		}
		acked := 0
		for _, p := range resp.GetProxies() {
			if p.Connected && p.AckedRevision >= resp.Revision {
				acked++
			}
		}
		if err == nil && acked >= n {
			return nil
		}
		if wait.Sleep(ctx, 50*time.Millisecond) != nil {
			return errors.Join(fmt.Errorf("only %d of %d proxies have ACKed", acked, n), err)
		}
	}
}
