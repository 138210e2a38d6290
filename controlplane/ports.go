package controlplane

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"net"
	"net/http"
	"net/http/pprof"
	"net/netip"
	"strings"
	"time"

	accesslogservicev3 "github.com/envoyproxy/go-control-plane/envoy/service/accesslog/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"golang.org/x/net/netutil"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/ztmesh/ztmesh/controlplane/admission"
	"github.com/ztmesh/ztmesh/controlplane/datadir"
	"github.com/ztmesh/ztmesh/controlplane/internal/meter"
	"github.com/ztmesh/ztmesh/controlplane/reconcile"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/benchport"
	"github.com/ztmesh/ztmesh/internal/net/bearer"
	"github.com/ztmesh/ztmesh/store"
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
	handler, err := p.api.NewHandler()
	if err != nil {
		return err
	}
	g.Go(func() error {
		defer handler.Close()
		return s.serveHTTP(ctx, tls.NewListener(l.admin, serverTLS), handler)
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
	nodePort(admission.RecordRefusals("node port", s.connections.Tracking(admission.NewHandshakes(serverTLS, s.metrics)), s.recordConnection), l.node)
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

// metricsHandler serves metrics and health checks.
func (s *Server) metricsHandler(raft *store.Store, reconciler *reconcile.Reconciler) *http.ServeMux {
	mux := http.NewServeMux()
	mux.Handle("/metrics", promhttp.HandlerFor(s.metrics, promhttp.HandlerOpts{}))
	mux.HandleFunc("/healthz", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "ok") })
	mux.HandleFunc("/readyz", func(w http.ResponseWriter, _ *http.Request) {
		revision, why := readiness(raft, reconciler)
		leader, _ := raft.Leader()
		switch {
		case why != "":
			if leader == "" {
				why = strings.Join(append([]string{why}, s.locator.Advice()...), "\n")
			}
			http.Error(w, why, http.StatusServiceUnavailable)
		case raft.Full():
			fmt.Fprintf(w, "ok revision=%d leader=%s disk=full\n", revision, leader)
		default:
			fmt.Fprintf(w, "ok revision=%d leader=%s\n", revision, leader)
		}
	})
	return mux
}

// localHandler returns the handler of the loopback port, which serves metrics, health checks and profiles.
func (s *Server) localHandler(raft *store.Store, reconciler *reconcile.Reconciler) http.Handler {
	mux := s.metricsHandler(raft, reconciler)
	mux.HandleFunc("/debug/pprof/", pprof.Index)
	mux.HandleFunc("/debug/pprof/profile", pprof.Profile)
	mux.HandleFunc("/debug/pprof/symbol", pprof.Symbol)
	mux.HandleFunc("/debug/pprof/trace", pprof.Trace)
	serveFailpoints(mux, raft)
	return mux
}

// TrafficMetrics configures the port on which a server serves traffic metrics to Prometheus. The metrics reveal the
// traffic of every namespace, so the port requires a bearer token.
type TrafficMetrics struct {
	// Listen is the port's listen address. An empty address disables the port, but the server still keeps the history
	// that the admin API returns.
	Listen string
	// TokenFile is the file that contains the bearer token. It is required if Listen is set. A new token takes effect
	// without a restart.
	TokenFile string
	// Certificate and Key are the PEM files of the port's TLS certificate and key. They are reloaded when they change. By
	// default, the port does not use TLS.
	Certificate, Key string
}

// check reports invalid settings. It does not read any files.
func (t TrafficMetrics) check(wrong func(setting, format string, args ...any)) {
	if t.Listen != "" && t.TokenFile == "" {
		wrong("traffic-metrics-listen", "requires traffic-metrics-token-file, because the metrics reveal the traffic of every namespace; "+
			"to create a token, run \"openssl rand -hex 32\" and save the output in a file")
	}
	if (t.Certificate == "") != (t.Key == "") {
		wrong("traffic-metrics-certificate", "traffic-metrics-certificate and traffic-metrics-key must be set together")
	}
}

// secureTrafficMetrics checks the files that the traffic metrics port needs. It returns the listener to serve, which uses
// TLS if a certificate is configured.
func (s *Server) secureTrafficMetrics(l net.Listener) (net.Listener, error) {
	t := s.cfg.TrafficMetrics
	if _, err := bearer.Read(t.TokenFile); err != nil {
		return nil, fmt.Errorf("traffic-metrics-token-file: %w", err)
	}
	l = netutil.LimitListener(l, publicConnections)
	if t.Certificate == "" {
		return l, nil
	}
	certificate, err := s.certificateFrom("traffic metrics port", t.Certificate, t.Key)
	if err != nil {
		return nil, err
	}
	return tls.NewListener(l, &tls.Config{
		MinVersion:     tls.VersionTLS12,
		GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return certificate() },
	}), nil
}

// serveTrafficMetrics serves the traffic metrics port until ctx is canceled.
func (s *Server) serveTrafficMetrics(ctx context.Context, l net.Listener, m *meter.Meter) error {
	endpoint := m.NewEndpoint(meter.EndpointConfig{TokenFile: s.cfg.TrafficMetrics.TokenFile, Mesh: s.self.TrustDomain, Others: s.privateMetrics})
	srv := &http.Server{
		Handler: endpoint, ConnContext: endpoint.ConnContext, MaxHeaderBytes: 8 << 10,
		ReadTimeout: publicTimeout, WriteTimeout: 2 * time.Minute, IdleTimeout: 5 * time.Minute, // only authenticated clients keep their connection
		ErrorLog: slog.NewLogLogger(s.cfg.Logger.Handler(), slog.LevelDebug), // errors caused by anonymous clients need no operator action
	}
	stop := context.AfterFunc(ctx, func() { srv.Close() })
	defer stop()
	if err := srv.Serve(l); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return ctx.Err()
}
