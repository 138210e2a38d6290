package controlplane

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log"
	"net"
	"net/http"
	"net/netip"
	"time"

	accesslogservicev3 "github.com/envoyproxy/go-control-plane/envoy/service/accesslog/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/ztmesh/ztmesh/controlplane/admission"
	"github.com/ztmesh/ztmesh/controlplane/datadir"
	"github.com/ztmesh/ztmesh/controlplane/internal/meter"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/benchport"
)

// listeners holds the server's listening sockets. All of them are opened before the server handles any
// request.
type listeners struct {
	admin, node, cluster, local       net.Listener
	public, metrics, traffic, webhook net.Listener // nil if not configured
}

func (s *Server) listen() (l listeners, err error) {
	last := s.self.Dir.LoadAddresses()
	for _, p := range []struct {
		to                  *net.Listener
		name, address, last string
	}{
		{&l.admin, "admin", s.cfg.AdminListen, last.Admin},
		{&l.node, "node", s.cfg.NodeListen, last.Node},
		{&l.cluster, "cluster", s.cfg.ClusterListen, last.Cluster},
		{&l.local, "local", s.cfg.LocalListen, last.Local},
		{&l.public, "public", s.cfg.PublicListen, last.Public},
		{&l.metrics, "metrics", s.cfg.MetricsListen, ""},
		{&l.traffic, "traffic metrics", s.cfg.TrafficMetrics.Listen, last.TrafficMetrics},
		{&l.webhook, "webhook", s.cfg.Kubernetes.WebhookListen, ""},
	} {
		if p.address == "" {
			continue
		}
		if *p.to, err = listen(p.name, p.address, p.last); err != nil {
			l.close()
			return l, err
		}
	}
	if l.traffic != nil {
		secured, err := s.secureTrafficMetrics(l.traffic)
		if err != nil {
			l.close()
			return l, err
		}
		l.traffic = secured
	}
	return l, nil
}

// listen opens a port. If the configured port number is 0, listen first tries the port from the previous run,
// so that clients and peers can keep using the same address after a restart.
func listen(name, address, last string) (net.Listener, error) {
	if host, port, err := net.SplitHostPort(address); err == nil && port == "0" {
		if lastHost, _, err := net.SplitHostPort(last); err == nil && lastHost == host {
			if l, err := net.Listen("tcp", last); err == nil {
				return l, nil
			}
		}
	}
	l, err := net.Listen("tcp", address)
	if err != nil {
		return nil, fmt.Errorf("%s port: %w", name, err)
	}
	return l, nil
}

func (l listeners) close() {
	for _, p := range []net.Listener{l.admin, l.node, l.cluster, l.local, l.public, l.metrics, l.traffic, l.webhook} {
		if p != nil {
			p.Close()
		}
	}
}

// advertise returns the addresses that clients and peers use to reach this server, and saves them for the
// next start.
func (s *Server) advertise(l listeners) (a Addresses, err error) {
	for _, p := range []struct {
		to *string
		l  net.Listener
	}{{&a.Admin, l.admin}, {&a.Node, l.node}, {&a.Cluster, l.cluster}} {
		if *p.to, err = s.advertisedAddress(p.l); err != nil {
			return a, err
		}
	}
	a.Local = l.local.Addr().String()
	if l.public != nil {
		a.Public = l.public.Addr().String()
	}
	if l.traffic != nil {
		a.TrafficMetrics = l.traffic.Addr().String()
	}
	return a, datadir.WriteJSON(s.self.Dir.Addresses(), a)
}

// advertisedAddress returns the address that clients and peers use to reach a listener.
func (s *Server) advertisedAddress(l net.Listener) (string, error) {
	host, port, err := net.SplitHostPort(l.Addr().String())
	if err != nil {
		return "", err
	}
	if s.cfg.Advertise != "" {
		return net.JoinHostPort(s.cfg.Advertise, port), nil
	}
	if ip, err := netip.ParseAddr(host); err == nil && !ip.IsUnspecified() {
		return l.Addr().String(), nil
	}
	ifaces, err := net.InterfaceAddrs()
	if err != nil {
		return "", err
	}
	for _, a := range ifaces {
		if n, ok := a.(*net.IPNet); ok && !n.IP.IsLoopback() && !n.IP.IsLinkLocalUnicast() {
			return net.JoinHostPort(n.IP.String(), port), nil
		}
	}
	return net.JoinHostPort("127.0.0.1", port), nil
}

// openPorts starts serving on all ports.
func (s *Server) openPorts(ctx context.Context, g *errgroup.Group, l listeners, port *admission.ClusterPort, p *parts) error {
	serverTLS, err := identity.ServerConfig(s.self.Trust())
	if err != nil {
		return err
	}
	adminTLS, err := s.adminTLS(l.admin)
	if err != nil {
		return err
	}
	handler, err := p.api.NewHandler()
	if err != nil {
		return err
	}
	g.Go(func() error {
		defer handler.Close()
		return s.serveHTTP(ctx, tls.NewListener(l.admin, adminTLS), handler)
	})
	g.Go(func() error { return s.connections.Run(ctx) })
	g.Go(func() error { return s.serveHTTP(ctx, l.local, s.localHandler(p.raft, p.reconciler)) })
	if l.metrics != nil {
		g.Go(func() error { return s.serveHTTP(ctx, l.metrics, s.metricsHandler(p.raft, p.reconciler)) })
	}
	if l.traffic != nil {
		g.Go(func() error { return s.serveTrafficMetrics(ctx, l.traffic, p.meter) })
	}
	if l.webhook != nil {
		g.Go(func() error { return s.serveWebhooks(ctx, l.webhook, p.kubernetes) })
	}
	if l.public != nil {
		certificate, err := s.publicCertificate()
		if err != nil {
			return err
		}
		g.Go(func() error { return s.servePublic(ctx, l.public, certificate, p.publisher) })
	}

	peers := grpc.Creds(admission.HandshakeDone{TransportCredentials: credentials.NewTLS(serverTLS)})
	internal, removed := p.api.Internal(peers, grpc.ChainUnaryInterceptor(s.locator.Intercept)), p.api.RemovedMembers(peers)
	g.Go(func() error { return serveGRPC(ctx, internal, port.GRPC, nil) })
	g.Go(func() error { return serveGRPC(ctx, removed, port.Removed, nil) })

	streams := admission.NewInflow()
	unfinished := admission.NewUnfinished(func(from net.Addr) {
		s.cfg.Logger.Warn("connection closed: too much of its messages is incomplete", "from", from.String())
	})
	nodePort := func(c credentials.TransportCredentials, l net.Listener) {
		node := p.api.Node(unfinished.Counting(c), streams.Intercept)
		p.fleet.Register(node)
		p.decisions.Register(node)
		p.meter.Register(node)
		g.Go(func() error {
			return serveGRPC(ctx, node, l, func() {
				p.meter.Close()
				p.fleet.Close()
			})
		})
	}
	nodePort(p.api.AcceptRelayed(admission.RecordRefusals("node port", s.connections.Tracking(admission.NewHandshakes(serverTLS, s.metrics)), s.recordConnection)), l.node)
	if l := benchport.From(ctx); l != nil {
		s.benchmark = true
		nodePort(insecure.NewCredentials(), l)
	}
	return nil
}

// passthrough lists the node port's streaming methods that bypass the API's authorization. These methods are
// authorized by serve.Fleet, decisions.Receiver and meter.Meter instead.
var passthrough = map[string]bool{
	accesslogservicev3.AccessLogService_StreamAccessLogs_FullMethodName:             true,
	discoveryv3.AggregatedDiscoveryService_DeltaAggregatedResources_FullMethodName:  true,
	discoveryv3.AggregatedDiscoveryService_StreamAggregatedResources_FullMethodName: true,
	meter.ExportMethod: true,
	meter.LogsMethod:   true,
}

// serveGRPC serves until ctx is canceled. If beforeStop is not nil, it is called before the gRPC server
// stops.
func serveGRPC(ctx context.Context, srv *grpc.Server, l net.Listener, beforeStop func()) error {
	stop := context.AfterFunc(ctx, func() {
		if beforeStop != nil {
			beforeStop()
		}
		srv.Stop()
	})
	defer stop()
	if err := srv.Serve(l); err != nil && ctx.Err() == nil {
		return err
	}
	return ctx.Err()
}

func (s *Server) serveHTTP(ctx context.Context, l net.Listener, h http.Handler) error {
	srv := &http.Server{
		Handler: h, ReadHeaderTimeout: s.cfg.Handshake, IdleTimeout: 2 * time.Minute, MaxHeaderBytes: 64 << 10,
		ConnState: s.connections.HTTPState,
		ErrorLog:  log.New(admission.HTTPErrorLog("admin port", s.recordConnection, s.cfg.Logger), "", 0),
	}
	stop := context.AfterFunc(ctx, func() { srv.Close() })
	defer stop()
	if err := srv.Serve(l); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return ctx.Err()
}
