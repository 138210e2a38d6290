package agent

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"sync"
	"syscall"
	"time"

	"github.com/ztmesh/ztmesh/agent/internal/metrics"
	"github.com/ztmesh/ztmesh/agent/internal/parent"
	"github.com/ztmesh/ztmesh/internal/net/bearer"
	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// metricsRetry is how often the agent tries to open the metrics port while it is unavailable.
const metricsRetry = 2 * time.Second

// metricsHandler returns a handler for the instance's Prometheus metrics.
func (a *Agent) metricsHandler() *metrics.Handler {
	started := a.now()
	cfg := metrics.Config{
		State: func() metrics.State {
			a.awaitTakeover(context.Background(), a.prepared.Load) // otherwise the scrape would show an instance that is not enrolled
			return a.metricsState(started)
		},
		Traffic: &a.traffic, TokenFile: a.cfg.MetricsTokenFile, Logger: a.log,
	}
	if !a.cfg.Proxyless {
		cfg.Envoy, cfg.OldEnvoy = a.envoy.Get, a.getFromOld
	}
	return metrics.NewHandler(cfg)
}

// startMetrics serves the metrics on Config.MetricsListen until stop is called. It runs before the enrollment, so that
// a mistake does not consume the join token.
func (a *Agent) startMetrics() (stop func(), err error) {
	if a.cfg.MetricsListen == "" {
		return func() {}, nil
	}
	if err := a.checkMetricsToken(); err != nil {
		return nil, err
	}
	l, err := a.listenMetrics()
	// At boot, an enrolled agent starts before the host has its addresses, and the proxy must not wait for them.
	if _, statErr := os.Stat(a.dir.RecordFile()); statErr == nil && errors.Is(err, syscall.EADDRNOTAVAIL) {
		a.log.Warn("the metrics are not served until this host has the address in metrics-listen", "error", err)
	} else if parent.IsSuccessor() && errors.Is(err, syscall.EADDRINUSE) { // checkMetrics cannot always tell, and an error would stop Envoy
		a.log.Error("the metrics are not served until the port in metrics-listen is free", "error", err)
	} else if err != nil {
		return nil, fmt.Errorf("metrics-listen: %w", err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	var serving sync.WaitGroup
	serving.Go(func() { a.serveMetrics(ctx, l) })
	return func() { cancel(); serving.Wait() }, nil
}

func (a *Agent) checkMetricsToken() error {
	if file := a.cfg.MetricsTokenFile; file != "" {
		if _, err := bearer.Read(file); err != nil {
			return fmt.Errorf("metrics-token-file: %w", err)
		}
	}
	return nil
}

// metricsRole names the metrics port in the parent process.
const metricsRole = "metrics"

func (a *Agent) listenMetrics() (net.Listener, error) {
	return parent.Listen(metricsRole, a.cfg.MetricsListen, func() (net.Listener, error) { return metrics.Listen(a.cfg.MetricsListen) })
}

// serveMetrics serves the metrics on l until ctx is canceled. If l is nil, it first waits until it can open the port.
func (a *Agent) serveMetrics(ctx context.Context, l net.Listener) {
	for l == nil {
		if wait.Sleep(ctx, metricsRetry) != nil {
			return
		}
		l, _ = a.listenMetrics() // startMetrics has logged the error
	}
	at := l.Addr().(*net.TCPAddr).AddrPort()
	a.metricsAddress.Store(new(netip.AddrPortFrom(at.Addr().Unmap().WithZone(""), at.Port())))
	a.log.Info("serving metrics", "address", l.Addr().String())
	if err := a.metricsHandler().Serve(ctx, l); err != nil {
		a.log.Error("the metrics are no longer served", "error", err)
	}
}

// servesMetricsAt reports whether a listening socket is the agent's metrics port.
func (a *Agent) servesMetricsAt(socket netip.AddrPort) bool {
	at := a.metricsAddress.Load()
	if at == nil || at.Port() != socket.Port() {
		return false
	}
	return at.Addr() == socket.Addr() || at.Addr().IsUnspecified() && socket.Addr().IsUnspecified() // a dual-stack socket is listed twice
}

// metricsState returns the agent's state for a scrape.
func (a *Agent) metricsState(started time.Time) metrics.State {
	out := metrics.State{Workload: a.cfg.Workload, Started: started}
	if restarts, ok := parent.Restarted(); ok {
		out.Restarts = &restarts
	}
	in := a.instance.Load()
	if in != nil {
		out.Workload = in.Workload
	}
	if in == nil || !a.prepared.Load() {
		return out
	}
	_, storeErr := a.relay.StoreFailure()
	out.Instance = &metrics.Instance{
		SVID: in.SVID.Leaf(), Node: in.Node.Leaf(), SVIDRenewal: &a.svidRenewals, NodeRenewal: &a.nodeRenewals, Roots: in.Roots,
		DiskWritable: storeErr == nil && a.dir.Status() == nil,
	}
	if a.cfg.Proxyless {
		return out
	}
	p := &metrics.Proxy{Config: a.relay.Status(), Confirmed: a.relay.Confirmed(), Interception: a.interceptionState(), Reports: a.reporter.Status()}
	p.Credentials, p.Leases = a.secrets.credentials.Status(), a.secrets.leases.Status()
	p.StartsUntil = startsUntil(p.Config.StoredUntil, in.SVID.NotAfter(), in.Node.NotAfter())
	if p.Applications = a.applicationStates(context.Background()); a.interceptor != nil {
		p.RefusedConnects = a.interceptor.RefusedConnects()
	}
	if a.supervisor != nil {
		p.Supervised, p.Restarts = true, a.supervisor.Restarts()
	}
	if p.MaxHeap = a.cfg.Envoy.MaxHeap; a.memoryGuard != nil {
		p.ShedConnections = a.memoryGuard.Resets()
	}
	if a.oldMemoryGuard != nil {
		p.ShedConnections += a.oldMemoryGuard.Resets()
	}
	if a.cfg.upgradesEnvoy() {
		p.Processes = a.envoyStatus()
	}
	out.Instance.Proxy = p
	return out
}

// interceptionState returns the state of the interception rules.
func (a *Agent) interceptionState() metrics.Interception {
	switch {
	case a.interceptionError() != "":
		return metrics.Failed
	case a.cfg.inPod(): // a sidecar does not start without its rules
		return metrics.Active
	case a.interceptor == nil:
		return metrics.Off
	case !a.interceptor.Loaded():
		return metrics.Pending
	}
	return metrics.Active
}
