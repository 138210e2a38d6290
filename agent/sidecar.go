package agent

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"syscall"
	"time"

	"github.com/ztmesh/ztmesh/agent/intercept"
	"github.com/ztmesh/ztmesh/agent/internal/metrics"
	"github.com/ztmesh/ztmesh/agent/pod"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// PodRules are the nftables rules for pods with a sidecar. They are the same in every pod.
var PodRules = intercept.Pod{
	Sidecar: pod.User, Outbound: xds.PodOutboundPort, Inbound: xds.PodInboundPort, Open: pod.ProbePort, CallerSource: callerSource,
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
	if err := checkPodRules(a.cfg.Address); err != nil {
		return nil, err
	}
	a.socketLoadBalancing = detectSocketLoadBalancing(a.log)
	a.podResolvers = a.readPodResolvers()
	a.confinement = &confinement{announce: intercept.ConfinePod, log: a.log}
	a.trackPodApps()
	// If a pod's network was recreated with a new address, the pod must enroll as a new instance, so delete
	// its registration. Also delete the stored Envoy configuration, because the pod's new address may
	// previously have belonged to a peer. A stored listener would then mistake connections to this pod for
	// calls to that peer.
	if in, err := a.dir.Load(); err == nil && in.Address != a.cfg.Address {
		if err := a.dir.Unenroll(); err != nil {
			return nil, err
		}
	}
	l, err := net.Listen("tcp", fmt.Sprint(":", pod.ProbePort))
	if err != nil {
		return nil, err
	}
	mux := http.NewServeMux()
	failed := func(probe string, err error) { a.log.Info("probe failed", "probe", probe, "error", err) }
	mux.Handle("/", a.cfg.Probes.HandlerWithDialer(a.cfg.Address, a.dialApplication, a.sidecarReady, failed))
	mux.Handle("GET "+pod.IdlePath+"{seconds}", pod.IdleHandler(a.envoy.ApplicationCalls))
	mux.Handle("GET "+metrics.Path, a.metricsHandler())
	server := &http.Server{
		ReadHeaderTimeout: 5 * time.Second, IdleTimeout: 5 * time.Second, MaxHeaderBytes: 4 << 10,
		Handler: mux,
	}
	go server.Serve(l) //nolint:errcheck // a failure shows up as failed probes
	return func() {
		server.Close()
		a.passthrough.stop()
	}, nil
}

// checkPodRules verifies that the pod's nftables rules are loaded, so that applications cannot start without
// interception.
//
// checkPodRules does not read the rules, because that would require a Linux capability. Instead, it opens a
// test listener and connects to it. Without the rules, the connection succeeds. With the rules, the
// connection is redirected to Envoy's port and refused, because Envoy is not running yet.
func checkPodRules(address string) error {
	l, err := net.Listen("tcp", net.JoinHostPort(address, "0"))
	if err != nil {
		return err
	}
	defer l.Close()
	conn, err := net.DialTimeout("tcp", l.Addr().String(), 5*time.Second)
	if errors.Is(err, syscall.ECONNREFUSED) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("check this pod's interception rules: %w", err)
	}
	conn.Close()
	return errors.New("this pod's connections are not redirected through Envoy; check that ztmesh-cni is running on the node, then delete the pod")
}
