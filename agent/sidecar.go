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
	"github.com/ztmesh/ztmesh/agent/pod"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// PodRules are the nftables rules of every pod.
var PodRules = intercept.Pod{Sidecar: pod.User, Outbound: xds.PodOutboundPort, Inbound: xds.PodInboundPort, Open: pod.ProbePort}

// inPod reports whether the agent is the sidecar of a pod.
func (c Config) inPod() bool { return c.Attest.Method == "kubernetes" }

// podToken returns the current token of the pod; nil outside of one.
func (a *Agent) podToken(ctx context.Context) (*ztv1.PodToken, error) {
	if !a.cfg.inPod() {
		return nil, nil
	}
	token, err := readProviderToken(ctx, a.cfg.TokenFile)
	return &ztv1.PodToken{Cluster: a.cfg.Attest.Kubernetes, Token: token}, err
}

// startSidecar checks the pod, and answers its probes until stop is called.
func (a *Agent) startSidecar() (stop func(), err error) {
	if err := checkPodRules(a.cfg.Address); err != nil {
		return nil, err
	}
	// A pod whose network was made again is another instance. Its stored listeners may have its new address as that of
	// a peer.
	if in, err := a.dir.load(); err == nil && in.Address != a.cfg.Address {
		if err := errors.Join(removeIfExists(a.dir.accepted()), removeIfExists(a.dir.record())); err != nil {
			return nil, err
		}
	}
	l, err := net.Listen("tcp", fmt.Sprint(":", pod.ProbePort))
	if err != nil {
		return nil, err
	}
	server := &http.Server{
		ReadHeaderTimeout: 5 * time.Second, IdleTimeout: 5 * time.Second, MaxHeaderBytes: 4 << 10,
		Handler: a.cfg.Probes.Handler(a.cfg.Address, a.envoy.serves, func(probe string, err error) { a.log.Info("probe failed", "probe", probe, "error", err) }),
	}
	go server.Serve(l) //nolint:errcheck // the kubelet notices
	return func() { server.Close() }, nil
}

// checkPodRules returns an error unless the rules are loaded, so that no application starts without them. Reading them
// would need a capability. So it calls itself: the rules lead that to the Envoy, which does not run yet.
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
		return fmt.Errorf("check the rules of this pod: %w", err)
	}
	conn.Close()
	return errors.New("the connections of this pod do not lead through its Envoy: check that ztmesh-cni runs on its node, and delete the pod")
}

// LeavePod makes the Envoy of a state directory send its callers to other instances, and gives them time for it. It
// goes on serving. This works without the servers.
func LeavePod(ctx context.Context, dataDir string) error {
	if err := newAdminClient(dir(dataDir).admin()).post(ctx, "/healthcheck/fail"); err != nil {
		return err
	}
	return sleep(ctx, pod.Notice)
}
