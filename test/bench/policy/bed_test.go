// Package policy_test measures the cost of policy enforcement in Envoy, both as the number of grants grows
// and compared with a hand-written configuration. The machine may be shared, so only ratios between
// interleaved variants are meaningful. See docs/development/benchmarks.md for the results.
package policy_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	collectorv1 "go.opentelemetry.io/proto/otlp/collector/metrics/v1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"

	"github.com/ztmesh/ztmesh/controlplane/decisions"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/loadgen"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/xds"
	"github.com/ztmesh/ztmesh/xds/serve"
)

const trustDomain = "shop.example"

// bed is the test bed for the proxies. It provides certificates, an application, and an ADS and ALS server
// like the control plane's.
type bed struct {
	b         *testing.B
	root      *identity.Root
	authority *identity.Authority
	fleet     *serve.Fleet
	server    string // the address of the ADS server
	app       string
	revision  uint64
	endpoints map[string]*xds.Assignment
	features  xds.Features // of the proxies that start next
	launcher  []string     // see envoy.Config; also for the proxies that start next
	counted   requestCounter
	checks    string // the checks socket of the proxy that started last, if it crosses networks
}

func newBed(b *testing.B) *bed {
	b.Helper()
	d := &bed{b: b, fleet: serve.New(serve.Config{Authorize: mesh.InstanceOf, Server: "bench", Retain: true}), endpoints: map[string]*xds.Assignment{}}
	d.fleet.SetEndpoints(nil)
	s := identity.Signing{Now: time.Now, Log: func(identity.Issuance) error { return nil }}
	var err error
	d.root, err = identity.NewRoot(trustDomain, s)
	d.check(err)
	key, err := identity.NewKey()
	d.check(err)
	cert, err := d.root.SignIntermediate(key.Public(), "bench")
	d.check(err)
	pair, err := identity.NewKeyPair(key, []*x509.Certificate{cert})
	d.check(err)
	d.authority, err = identity.NewAuthority(d.root.Certificate(), pair, "bench", s)
	d.check(err)
	d.app = loadgen.NewApp(b)
	d.serve()
	return d
}

func (d *bed) check(err error) {
	d.b.Helper()
	if err != nil {
		d.b.Fatal(err)
	}
}

func (d *bed) roots() []*x509.Certificate { return []*x509.Certificate{d.root.Certificate()} }

// serve starts a server that is equivalent to the control plane's node port.
func (d *bed) serve() {
	d.b.Helper()
	server, err := d.authority.MakeServer()
	d.check(err)
	config, err := identity.ServerConfig(identity.Trust{
		TrustDomain: trustDomain, Now: time.Now, Roots: d.roots,
		Certificate: func() (*tls.Certificate, error) { return server.TLS(), nil },
	})
	d.check(err)
	config.NextProtos = []string{"h2"}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	d.check(err)
	srv := grpc.NewServer(
		grpc.Creds(credentials.NewTLS(config)),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: time.Second, PermitWithoutStream: true}),
	)
	d.fleet.Register(srv)
	collectorv1.RegisterMetricsServiceServer(srv, &d.counted)
	decisions.New(decisions.Config{
		Identify: func(ctx context.Context) (decisions.Reporter, error) {
			id, err := mesh.InstanceOf(ctx)
			return decisions.Reporter{Instance: id}, err
		},
		ServiceFor: func(string, uint32, string) (service, port string, ok bool) { return "", "", false },
		Logger:     slog.New(slog.DiscardHandler),
		Metrics:    prometheus.NewRegistry(),
		Now:        time.Now,
	}).Register(srv)
	done := make(chan struct{})
	go func() {
		defer close(done)
		_ = srv.Serve(l)
	}()
	d.b.Cleanup(func() {
		d.fleet.Close()
		srv.Stop()
		<-done
	})
	d.server = l.Addr().String()
}

// certificate returns a workload's certificate and key.
func (d *bed) certificate(id string) *identity.KeyPair {
	d.b.Helper()
	pair, err := d.authority.MakeSVID(id, time.Hour)
	d.check(err)
	return pair
}

// proxy is one Envoy process.
type proxy struct {
	process *envoy.Process
	address string
	told    *xds.Resources
}

// proxy starts Envoy with a workload's configuration and returns when all of the configuration is active. If
// change is not nil, it modifies the resources before they are sent.
func (d *bed) proxy(conf *xds.Config, change func(*xds.Resources)) *proxy {
	d.b.Helper()
	address, release, err := mesh.ClaimLoopback()
	d.check(err)
	d.b.Cleanup(release)
	in := xds.Instance{ID: mesh.NewID(), Address: address, Egress: address, Secrets: xds.FromADS, Features: d.features}
	p := &proxy{process: d.start(conf.Workload, in), address: address}

	r, err := xds.Build(conf, in)
	d.check(err)
	if change != nil {
		change(r)
	}
	p.told = r
	for _, port := range conf.Inbound {
		cluster := xds.ClusterName(conf.Workload, port.Name)
		d.endpoints[cluster] = xds.NewAssignment(cluster, []xds.Endpoint{{Address: address, Port: port.Port}})
	}
	d.fleet.SetEndpoints(d.endpoints)
	svid := d.certificate(conf.ID)
	key, err := svid.Key.PEM()
	d.check(err)
	d.fleet.SetSecrets(in.ID, []*xds.Resource{
		xds.SVID(identity.EncodePEM(svid.Chain), key.Reveal()),
		xds.Bundle(map[string][]byte{trustDomain: identity.EncodePEM(d.roots())}),
	})
	d.fleet.SetGates(in.ID, conf.WithSettings(xds.Gates(nil)))
	d.revision++
	d.fleet.SetResources(d.revision, map[string]*xds.Resources{in.ID: r})
	d.acked(p, in.ID)
	return p
}

// start starts Envoy with a bootstrap that contains only the ADS server.
func (d *bed) start(workload string, in xds.Instance) *envoy.Process {
	d.b.Helper()
	dir := mesh.ShortDir(d.b)
	nodeDir := filepath.Join(dir, "node")
	d.check(os.Mkdir(nodeDir, 0o700))
	key, err := identity.NewKey()
	d.check(err)
	chain, err := d.root.IssueNode(key.Public(), in.ID)
	d.check(err)
	secret, err := key.PEM()
	d.check(err)
	for name, r := range map[string]*xds.Resource{
		xds.NodeFile:          xds.Node(identity.EncodePEM(chain), secret.Reveal()),
		xds.ControlBundleFile: xds.ControlBundle(trustDomain, identity.EncodePEM(d.roots())),
	} {
		text, err := xds.File(r)
		d.check(err)
		d.check(os.WriteFile(filepath.Join(nodeDir, name), text, 0o600))
	}
	admin := filepath.Join(dir, "admin")
	if d.checks = ""; in.CrossesNetworks {
		d.checks = filepath.Join(dir, "checks")
	}
	boot, err := xds.Bootstrap(xds.BootstrapConfig{
		TrustDomain: trustDomain, Workload: workload, Instance: in,
		Servers: []string{d.server}, AdminSocket: admin, NodeDir: nodeDir, ChecksSocket: d.checks,
	})
	d.check(err)
	// The access log goes to /dev/null, so that reading it doesn't affect the result.
	null, err := os.OpenFile(os.DevNull, os.O_WRONLY, 0)
	d.check(err)
	process, err := envoy.Start(envoy.Config{Launcher: d.launcher, Bootstrap: boot, Dir: dir, Admin: admin, Stdout: null})
	d.check(errors.Join(err, null.Close()))
	d.b.Cleanup(func() {
		if err := process.Stop(mesh.Patience); err != nil {
			d.b.Error(err)
		}
	})
	return process
}

// acked waits until an instance has ACKed the latest revision and is ready.
func (d *bed) acked(p *proxy, id string) {
	d.b.Helper()
	ctx, cancel := context.WithTimeout(d.b.Context(), mesh.Patience)
	defer cancel()
	d.check(p.process.Await(ctx, func() bool {
		s, _ := d.fleet.StatusOf(id)
		if len(s.Nacks) > 0 {
			d.b.Fatalf("Envoy rejected its configuration: %+v", s.Nacks)
		}
		return s.Acked.Current || s.Acked.Revision >= d.revision
	}))
	d.check(p.process.Ready(ctx))
}

// variant returns one side of a comparison.
func variant(l loadgen.Load, proxies ...*proxy) *loadgen.Variant {
	v := &loadgen.Variant{Load: l}
	for _, p := range proxies {
		v.Proxies = append(v.Proxies, p.process.PID())
	}
	return v
}
