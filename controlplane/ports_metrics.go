package controlplane

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/pprof"
	"time"

	"golang.org/x/net/netutil"

	"github.com/ztmesh/ztmesh/controlplane/internal/meter"
	"github.com/ztmesh/ztmesh/controlplane/reconcile"
	"github.com/ztmesh/ztmesh/internal/net/bearer"
	"github.com/ztmesh/ztmesh/store"
)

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
