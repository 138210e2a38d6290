package ca

import (
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/upstream"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/identity/atrest"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// upstreamInterval is how often the upstream CA is checked.
const upstreamInterval = time.Minute

// upstreamMonitor tracks whether the upstream CA is able to sign.
type upstreamMonitor struct {
	ca upstream.CA // nil if no upstream CA is configured
	up prometheus.Gauge

	mu      sync.Mutex // guards failure
	failure error      // result of the last check
}

func newUpstreamMonitor(ca upstream.CA, metrics prometheus.Registerer) *upstreamMonitor {
	m := &upstreamMonitor{ca: ca, up: prometheus.NewGauge(prometheus.GaugeOpts{
		Name: "zt_controlplane_upstream_ca_up", Help: "1 if the upstream CA can sign certificates for this server, otherwise 0.",
	})}
	if ca != nil {
		m.up.Set(1)
		metrics.MustRegister(m.up)
	}
	return m
}

// describe adds the upstream CA's kind and health to the description of this server's intermediate.
func (m *upstreamMonitor) describe(i *ztv1.Intermediate) {
	if m.ca == nil {
		return
	}
	i.Upstream = m.ca.Kind()
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.failure != nil {
		i.Warning = "the upstream CA cannot sign certificates: " + m.failure.Error()
	}
}

// byServers is the signer name that is used when a root's private key is stored on the ztmesh servers.
const byServers = "ztmesh"

// upstreamRoot returns the upstream CA's root. It fails unless every server is configured with the upstream
// CA, because each server sends its own signing requests to that CA.
func (m *Manager) upstreamRoot(ctx context.Context, signer string, kek atrest.KEK) (*logv1.Root, error) {
	var without []string
	for _, answer := range m.Intermediates(ctx, "", false) {
		switch i := answer.Intermediate; {
		case i.Error != "":
			return nil, apierr.Errorf(codes.FailedPrecondition, "cannot verify that server %s is configured with the upstream CA: %s; "+
				"start the server, or run \"ztctl members remove %[1]s\"", i.Server, i.Error)
		case i.Upstream != signer:
			without = append(without, i.Server)
		}
	}
	if len(without) > 0 {
		return nil, apierr.Errorf(codes.FailedPrecondition, "upstream-ca is not set to a CA of kind %s on these servers: %s. Set upstream-ca on those servers and "+
			"restart them. Alternatively, use --signer %s to keep the root key in the cluster instead of an upstream "+
			"CA",
			signer, strings.Join(without, ", "), byServers)
	}
	root, err := upstream.Next(ctx, m.self.Upstream, m.self.TrustDomain, m.self.Signing())
	if err != nil {
		return nil, apierr.Errorf(codes.FailedPrecondition, "%v", err)
	}
	if slices.ContainsFunc(m.self.Roots(), root.Equal) {
		return nil, apierr.Errorf(codes.FailedPrecondition, "the cluster already has the upstream CA's root certificate, so there is no new root to rotate to; "+
			"create a new root in the upstream CA, or use --signer %s to stop using the upstream CA", byServers)
	}
	sealed, err := identity.SealKeyElsewhere(m.self.TrustDomain, kek)
	if err != nil {
		return nil, err
	}
	return &logv1.Root{Certificate: root.Raw, SealedKey: sealed, Upstream: signer}, nil
}

// check probes the upstream CA and reports whether its health has changed since the previous check.
func (m *upstreamMonitor) check(ctx context.Context) (changed bool, err error) {
	err = m.ca.Check(ctx)
	if ctx.Err() != nil {
		return false, ctx.Err()
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	changed = (err == nil) != (m.failure == nil)
	m.failure = err
	m.up.Set(1)
	if err != nil {
		m.up.Set(0)
	}
	return changed, err
}

// WatchUpstream checks the upstream CA periodically until ctx is canceled, and logs when the CA fails and
// when it recovers. It returns immediately if no upstream CA is configured.
func (m *Manager) WatchUpstream(ctx context.Context) error {
	if m.upstream.ca == nil {
		return nil
	}
	tick := time.NewTicker(upstreamInterval)
	defer tick.Stop()
	for {
		switch changed, err := m.upstream.check(ctx); {
		case changed && err != nil:
			m.logger.Warn("the upstream CA would not sign now; this server signs workloads until its intermediate ends",
				"notAfter", m.self.Authority.Intermediate().Leaf().NotAfter, "error", err)
		case changed:
			m.logger.Info("the upstream CA signs again")
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}
