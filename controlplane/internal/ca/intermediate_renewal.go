package ca

import (
	"bytes"
	"context"
	"crypto/x509"
	"encoding/hex"
	"log/slog"
	"slices"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/cluster"
	"github.com/ztmesh/ztmesh/controlplane/datadir"
	"github.com/ztmesh/ztmesh/identity"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// Reconciler is the part of reconcile.Reconciler that a Manager uses.
type Reconciler interface {
	Reissue()
	ByOtherRoots() []string
	Trust(*state.State) string
}

// Proxies is the part of proxies.Tracker that a Manager uses.
type Proxies interface {
	AskToRenew(match func(instance string) bool)
}

// Config configures a Manager. All fields are required.
type Config struct {
	Issuer     *Issuer
	Cluster    *cluster.Cluster
	Reconciler Reconciler
	Proxies    Proxies
	Logger     *slog.Logger
	Metrics    prometheus.Registerer
	Now        func() time.Time
}

// Manager implements api.CA. It ensures that this server's intermediate is signed by the cluster's current
// roots. It also triggers the replacement of certificates that were signed by a tainted root.
type Manager struct {
	issuer     *Issuer
	self       *datadir.Member
	state      func() *state.State
	cluster    *cluster.Cluster
	reconciler Reconciler
	proxies    Proxies
	logger     *slog.Logger
	now        func() time.Time
	upstream   *upstreamMonitor
	asked      chan chan<- error // carries renewal requests to the intermediate's Renewer
	tainted    atomic.Bool       // whether an old root is tainted
}

// New returns a Manager for the server that cfg.Issuer belongs to. The caller must run the Renewer,
// WatchUpstream and DropExpiredRoots methods, and must call OnState after every state change.
func New(cfg Config) *Manager {
	self := cfg.Issuer.self
	return &Manager{
		issuer: cfg.Issuer, self: self, state: cfg.Issuer.state, cluster: cfg.Cluster, reconciler: cfg.Reconciler, proxies: cfg.Proxies,
		logger: cfg.Logger, now: cfg.Now, upstream: newUpstreamMonitor(self.Upstream, cfg.Metrics), asked: make(chan chan<- error, 1),
	}
}

// signers returns the roots that sign intermediates. The result excludes a root that is prepared but not yet
// active, and an old root that has expired.
func signers(st *state.State, now time.Time) (out []*logv1.Root) {
	for i, r := range st.RootList() {
		if i == 0 || !r.Prepared && now.Before(state.RootEnd(r)) {
			out = append(out, r)
		}
	}
	return out
}

// DropExpiredRoots removes each old root from this server's certificate chain when that root expires. It runs
// until ctx is canceled. Envoy tries only the first path in a chain, which leads to the old root, so an expired
// root would keep proxies from connecting.
func (m *Manager) DropExpiredRoots(ctx context.Context) error {
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-tick.C:
		}
		if err := m.self.DropExpiredRoots(); err != nil {
			m.logger.Error("an expired root was not removed from this server's certificate chain", "error", err)
		}
	}
}

// OnState reacts to changes in the cluster's roots. The store calls it after each state change.
//
// OnState requests a new intermediate if the roots that signed the current intermediate differ from the roots
// that should sign it. OnState also triggers certificate renewal on the proxies if an old root was revoked or
// tainted (marked so that the certificates that it signed are replaced).
func (m *Manager) OnState(st *state.State, changed state.Changes) error {
	if !changed.Trust || !st.Initialized() {
		return nil
	}
	signedBy := m.self.Authority.Roots()
	signed := slices.EqualFunc(signedBy, signers(st, m.now()), func(c *x509.Certificate, r *logv1.Root) bool {
		return bytes.Equal(c.Raw, r.GetCertificate())
	})
	if !signed {
		m.requestRenewal()
	}
	revoked := slices.ContainsFunc(signedBy, func(c *x509.Certificate) bool {
		return !slices.ContainsFunc(st.Roots(), func(r []byte) bool { return bytes.Equal(r, c.Raw) })
	})
	if revoked { // agents only update their trusted roots when they renew
		m.proxies.AskToRenew(func(string) bool { return true })
	}
	tainted := slices.ContainsFunc(st.RootList(), (*logv1.Root).GetTainted)
	if tainted && !m.tainted.Swap(tainted) {
		m.reconciler.Reissue()
		m.proxies.AskToRenew(m.MustRenew)
	}
	m.tainted.Store(tainted)
	return nil
}

// requestRenewal asks the Renewer for a new intermediate, without waiting for it.
func (m *Manager) requestRenewal() {
	select {
	case m.asked <- nil:
	default: // a renewal is already pending
	}
}

// MustRenew reports whether an instance holds certificates that a tainted root signed.
func (m *Manager) MustRenew(instance string) bool {
	if !m.tainted.Load() {
		return false
	}
	st := m.state()
	i, ok := st.Instance(instance)
	return ok && (!bytes.Equal(i.GetRoot(), st.SigningRoot()) || i.GetOtherRootsUntil().AsTime().After(m.self.Now()))
}

// NewRoot implements api.CA.
func (m *Manager) NewRoot(ctx context.Context, signer string) (*logv1.Root, error) {
	kek, err := m.self.Keyring.ClusterKey(m.state())
	if err != nil {
		return nil, err
	}
	if signer == "" && m.self.Upstream != nil {
		signer = m.self.Upstream.Kind()
	}
	create := identity.NewRoot
	switch signer {
	case "", byServers:
	case identity.AutomaticSigner:
		create = identity.NewAutomaticRoot
	default:
		return m.upstreamRoot(ctx, signer, kek)
	}
	root, err := create(m.self.TrustDomain, m.self.Signing())
	if err != nil {
		return nil, err
	}
	sealed, err := root.Seal(kek)
	if err != nil {
		return nil, err
	}
	return &logv1.Root{Certificate: root.Certificate().Raw, SealedKey: sealed}, nil
}

// Trust implements api.CA.
func (m *Manager) Trust(st *state.State) string { return m.reconciler.Trust(st) }

// Intermediate implements api.CA.
func (m *Manager) Intermediate(ctx context.Context, renew bool) (*ztv1.GetIntermediateResponse, error) {
	if renew {
		done := make(chan error, 1)
		select {
		case m.asked <- done:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
		select {
		case err := <-done:
			if err != nil {
				return nil, err
			}
		case <-ctx.Done():
			return nil, ctx.Err()
		}
		m.reconciler.Reissue()
		m.proxies.AskToRenew(func(string) bool { return true })
	}
	leaf, root := m.self.Authority.Intermediate().Leaf(), identity.PinOf(m.self.Authority.Roots()[0])
	i := &ztv1.Intermediate{
		Server: m.self.ID, NotBefore: timestamppb.New(leaf.NotBefore), NotAfter: timestamppb.New(leaf.NotAfter), Root: hex.EncodeToString(root[:]),
	}
	m.upstream.describe(i)
	return &ztv1.GetIntermediateResponse{
		Intermediate: i,
		ByOtherRoots: m.reconciler.ByOtherRoots(),
	}, nil
}

// Intermediates implements api.CA.
func (m *Manager) Intermediates(ctx context.Context, server string, renew bool) []*ztv1.GetIntermediateResponse {
	var out []*ztv1.GetIntermediateResponse
	failed := func(id, why string) {
		out = append(out, &ztv1.GetIntermediateResponse{Intermediate: &ztv1.Intermediate{Server: id, Error: why}})
	}
	if server == "" || server == m.self.ID {
		own, err := m.Intermediate(ctx, renew)
		if err != nil {
			failed(m.self.ID, "renewal failed: "+err.Error())
		} else {
			out = append(out, own)
		}
	}
	ask := func(ctx context.Context, c ztv1.PeerServiceClient) (*ztv1.GetIntermediateResponse, error) {
		return c.GetIntermediate(ctx, &ztv1.GetIntermediateRequest{Renew: renew})
	}
	switch {
	case server == "":
		answers, unreachable, outdated := cluster.AskAll(ctx, m.cluster, ask)
		out = append(out, answers...)
		for _, id := range unreachable {
			failed(id, "the server does not respond")
		}
		for _, id := range outdated {
			failed(id, "the server's version does not support this request")
		}
	case server != m.self.ID:
		if answer, err := cluster.AskOne(ctx, m.cluster, m.cluster.Addresses()[server], ask); err != nil {
			failed(server, "the server does not respond")
		} else {
			out = append(out, answer)
		}
	}
	slices.SortFunc(out, func(a, b *ztv1.GetIntermediateResponse) int {
		return bytes.Compare([]byte(a.GetIntermediate().GetServer()), []byte(b.GetIntermediate().GetServer()))
	})
	return out
}

// Renewer returns the identity.Renewer that renews this server's intermediate and server certificate.
func (m *Manager) Renewer() *identity.Renewer {
	leaf := m.self.Authority.Intermediate().Leaf()
	return &identity.Renewer{
		NotBefore: leaf.NotBefore, NotAfter: leaf.NotAfter, Now: m.now, Asked: m.asked,
		Renew: func(ctx context.Context) (notBefore, notAfter time.Time, err error) {
			if err := m.issuer.clock.Check(); err != nil {
				return notBefore, notAfter, err
			}
			roots := m.state().RootsHash()
			root, old, err := m.issuer.root()
			if err != nil {
				return notBefore, notAfter, err
			}
			leaf, err := m.self.RenewIntermediate(ctx, root, old...)
			if err != nil {
				return notBefore, notAfter, err
			}
			// If the roots changed during the renewal, OnState compared them with the previous intermediate.
			if !bytes.Equal(roots, m.state().RootsHash()) {
				m.requestRenewal()
			}
			return leaf.NotBefore, leaf.NotAfter, nil
		},
		Report: func(r identity.Renewal) {
			switch {
			case r.Err == nil:
				m.logger.Info("intermediate renewed", "notAfter", r.NotAfter)
			case m.self.CheckRoot() == nil: // an expired root is reported separately, with instructions
				m.logger.Error("intermediate not renewed", "notAfter", r.NotAfter, "expired", r.Expired, "next", r.Next, "error", r.Err)
			}
		},
	}
}
