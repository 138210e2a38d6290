package agent

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"net/netip"
	"os"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/agent/intercept"
	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
	"github.com/ztmesh/ztmesh/agent/internal/hostdns"
	"github.com/ztmesh/ztmesh/agent/internal/hostnet"
	"github.com/ztmesh/ztmesh/agent/internal/instanceca"
	"github.com/ztmesh/ztmesh/agent/internal/kubelet"
	"github.com/ztmesh/ztmesh/agent/internal/metrics"
	"github.com/ztmesh/ztmesh/agent/internal/parent"
	"github.com/ztmesh/ztmesh/agent/pod"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// PodRules are the nftables rules for pods with a sidecar. They are the same in every pod.
var PodRules = intercept.Pod{
	Sidecar: pod.User, Outbound: xds.PodOutboundPort, Inbound: xds.PodInboundPort, Open: pod.ProbePort,
	CallerSource: netip.MustParseAddr(xds.CallerSource),
}

// inPod reports whether the agent runs as a pod's sidecar.
func (c Config) inPod() bool { return c.Attest.Method == "kubernetes" }

// podToken returns the pod's current service account token, or nil if the agent does not run in a pod.
func (a *Agent) podToken(ctx context.Context) (*ztv1.PodToken, error) {
	if !a.cfg.inPod() {
		return nil, nil
	}
	token, err := readProviderToken(ctx, a.cfg.TokenFile)
	return &ztv1.PodToken{Cluster: a.cfg.Attest.Kubernetes, Token: token}, err
}

// startSidecar verifies that the pod's rules are loaded, and then serves the kubelet's probes and the
// metrics until stop is called.
func (a *Agent) startSidecar() (stop func(), err error) {
	if a.pod, err = hostnet.NewPod(a.cfg.Address, a.adopted, a.log); err != nil {
		return nil, err
	}
	a.podFiles = hostdns.PodFiles(a.dir, etcDir, a.cfg.Address)
	a.apps = hostnet.TrackPodApps(a.cfg.Address, a.log)
	if a.cfg.TrustDir != "" {
		if err := instanceca.WriteInitialBundles(a.cfg.TrustDir, a.rootFiles()); err != nil {
			return nil, fmt.Errorf("write the trust bundles: %w", err)
		}
	}
	// If a pod's network was recreated with a new address, the pod must enroll as a new instance, so delete
	// its registration. Also delete the stored Envoy configuration, because the pod's new address may
	// previously have belonged to a peer. A stored listener would then mistake connections to this pod for
	// calls to that peer.
	if in, err := a.dir.Load(); err == nil && in.Address != a.cfg.Address {
		if err := a.dir.Unenroll(); err != nil {
			return nil, err
		}
	}
	address := fmt.Sprint(":", pod.ProbePort)
	l, err := parent.Listen("probes", address, func() (net.Listener, error) { return net.Listen("tcp", address) })
	if err != nil {
		return nil, err
	}
	mux := http.NewServeMux()
	failed := func(probe string, err error) { a.log.Info("probe failed", "probe", probe, "error", err) }
	mux.Handle("/", a.cfg.Probes.HandlerWithDialer(a.cfg.Address, a.apps.Dial, a.sidecarReady, failed))
	mux.Handle("GET "+pod.IdlePath+"{seconds}", pod.IdleHandler(a.envoy.ApplicationCalls))
	mux.Handle("GET "+metrics.Path, a.metricsHandler())
	gate := kubelet.NewRolloutGate(a.dir.RolloutFile())
	server := &http.Server{
		ReadHeaderTimeout: 5 * time.Second, IdleTimeout: 5 * time.Second, MaxHeaderBytes: 4 << 10,
		Handler: kubelet.GuardHooks(gate.Wrap(mux), a.cfg.Probes, a.dir.KubeletFile(), a.log),
	}
	ctx, cancel := context.WithCancel(context.Background())
	var serving sync.WaitGroup
	serving.Go(func() { _ = parent.ServeHTTP(ctx, server, l) }) // a failure shows up as failed probes
	serving.Go(func() { gate.Run(ctx, a.checkRollout, a.log) })
	return func() {
		cancel()
		serving.Wait()
		a.pod.Close()
	}, nil
}

// sidecarReady reports whether the pod's application may start. If the pod has a Workload, the application's first
// packet must already be subject to the spec.
func (a *Agent) sidecarReady(ctx context.Context) bool {
	ready := func() bool { return a.pod.ReplacesEnvoy() || a.proxyReady(ctx) }
	a.awaitTakeover(ctx, ready)
	return ready()
}

// proxyReady reports whether the pod has enrolled, its traffic is subject to the spec, and its trust bundles exist.
func (a *Agent) proxyReady(ctx context.Context) bool {
	return a.prepared.Load() && a.envoy.ServesOrDrains(ctx) && a.podEgress.Ready(ctx) && a.secrets.instanceCA.Sync()
}

// LeavePod takes a pod's proxy out of load balancing, without contacting the control plane. The proxy,
// identified by dataDir, starts to fail its health checks but keeps serving. LeavePod then waits for callers
// to switch to other instances. It does nothing in a pod that has not enrolled.
func LeavePod(ctx context.Context, dataDir string) error {
	envoy := envoyproc.NewAdmin(datadir.FindRuntimeFiles(datadir.Dir(dataDir)), datadir.AdminSocket)
	if _, err := os.Stat(datadir.Dir(dataDir).RecordFile()); errors.Is(err, fs.ErrNotExist) && !envoy.Serves(ctx) {
		return nil
	}
	if err := envoy.Post(ctx, "/healthcheck/fail"); err != nil {
		return err
	}
	return wait.Sleep(ctx, pod.Notice)
}
