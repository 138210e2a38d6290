package controlplane

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"golang.org/x/sync/errgroup"

	"github.com/ztmesh/ztmesh/controlplane/admission"
	"github.com/ztmesh/ztmesh/controlplane/cluster"
	"github.com/ztmesh/ztmesh/controlplane/datadir"
	"github.com/ztmesh/ztmesh/controlplane/internal/catchup"
	"github.com/ztmesh/ztmesh/controlplane/internal/locate"
	"github.com/ztmesh/ztmesh/controlplane/internal/marks"
	"github.com/ztmesh/ztmesh/controlplane/internal/proxystatus"
	"github.com/ztmesh/ztmesh/controlplane/refusals"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/failpoint"
	"github.com/ztmesh/ztmesh/store"
	"github.com/ztmesh/ztmesh/store/state"
)

// Server is one server of a cluster. Create it with New, and call Run at most once.
type Server struct {
	cfg             Config
	self            *datadir.Member // this server's data directory, keys and certificates
	refusals        *refusals.Log
	connections     *admission.Connections // closes the connections whose certificates are no longer valid
	revocation      revocation
	locator         *locate.Locator // set before the Raft log is opened
	marks           *marks.Since
	journalAccepted chan struct{} // signals that an admin has accepted a gap in the issuance journal; capacity 1
	metrics         *prometheus.Registry
	privateMetrics  *prometheus.Registry // served only on the traffic metrics port, which requires a token
	adminFileMu     sync.Mutex           // serializes updates to cfg.AdminFile
	clock           cluster.Clock
	raft            atomic.Pointer[store.Store]      // nil until the Raft log is open
	peers           atomic.Pointer[cluster.Cluster]  // for the cluster port; nil until the components exist
	follower        atomic.Pointer[catchup.Follower] // for the cluster port; nil until the components exist
	added           bool                             // whether this is the first run after joining a cluster; set with the raft field
	benchmark       bool                             // whether the plaintext benchmark port is open (see benchport); set before the port accepts requests
	ready           chan struct{}                    // closed when the server is ready
	addresses       Addresses                        // set before ready is closed
}

// New reads the data directory and returns a Server. It requires the key-encryption key, and returns an error
// if the directory, the key or the configuration is invalid. New does not write files or open ports.
func New(cfg Config) (*Server, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	cfg.AdminFile = cmp.Or(cfg.AdminFile, DefaultAdminFile(cfg.DataDir))
	cfg.Handshake = cmp.Or(cfg.Handshake, 10*time.Second)
	cfg.KeyCheck = cmp.Or(cfg.KeyCheck, 5*time.Second)
	cfg.AnchorEvery = cmp.Or(cfg.AnchorEvery, time.Minute)
	s := &Server{
		cfg: cfg, metrics: prometheus.NewRegistry(), privateMetrics: prometheus.NewRegistry(),
		ready: make(chan struct{}), journalAccepted: make(chan struct{}, 1),
	}
	member := cfg.member()
	member.SealedRootKey = func() []byte {
		if raft := s.raft.Load(); raft != nil {
			return raft.State().SealedRootKey()
		}
		return nil
	}
	var err error
	if s.self, err = datadir.Open(member); err != nil {
		return s, err
	}
	s.connections = admission.NewConnections(admission.ConnectionsConfig{
		Roots: s.self.Roots, Revoked: s.isRevoked, CredentialsVersion: s.credentialsVersion, Now: cfg.Now, Logger: cfg.Logger,
	})
	return s, nil
}

// ID returns this server's ID, which consists of 32 hex digits.
func (s *Server) ID() string { return s.self.ID }

// Ready returns a channel that is closed when the server is ready. The server is ready when all its ports are
// open and it has applied every entry that was already committed when it first reached a leader. The
// other servers that are running have then reconnected to it.
//
// Even while the server is still catching up, it never replaces the state that it serves with an older state.
func (s *Server) Ready() <-chan struct{} { return s.ready }

// Addresses returns this server's listen addresses. The result is valid once the server is ready.
func (s *Server) Addresses() Addresses { return s.addresses }

// Run serves until ctx is canceled or an essential component fails. It returns nil if ctx was canceled. A
// leader transfers leadership before it stops.
//
// An error that wraps store.ErrUnreadable means that this server's Raft log is lost or damaged. An error that
// wraps store.ErrDiverged means that this server's state differs from the other servers' state. In both
// cases, the server can only rejoin as a new member; see Reseed.
func (s *Server) Run(ctx context.Context) error {
	err := s.run(ctx)
	if errors.Is(err, store.ErrUnreadable) || errors.Is(err, store.ErrDiverged) {
		return fmt.Errorf("%w\nthis server must not vote with its current data; to replace it with a new member, run: ztd reseed --data-dir %s", err, string(s.self.Dir))
	}
	return err
}

func (s *Server) run(ctx context.Context) error {
	lock, err := s.self.Dir.Lock()
	if err != nil {
		return err
	}
	defer lock.Close()
	if err := s.self.Dir.CheckDiverged(); err != nil {
		return err
	}
	l, err := s.listen()
	if err != nil {
		return err
	}
	defer l.close()
	if err := s.self.Start(); err != nil {
		return err
	}
	defer s.self.Journal.Close()
	if s.refusals, err = refusals.Open(refusals.Config{
		Path: s.self.Dir.Refusals(), MaxBytes: s.cfg.RefusalBytes, Now: s.cfg.Now, Logger: s.cfg.Logger, Metrics: s.metrics,
	}); err != nil {
		return err
	}
	defer s.refusals.Close()
	failpoint.Hit("controlplane.start.identified")
	if s.addresses, err = s.advertise(l); err != nil {
		return err
	}

	clusterTLS, err := identity.ClusterServerConfig(s.self.Trust())
	if err != nil {
		return err
	}
	port := admission.NewClusterPort(admission.ClusterPortConfig{
		Listener: l.cluster, TLS: clusterTLS, TrustDomain: s.self.TrustDomain, IsMember: s.isMember, AwaitMember: s.awaitMember,
		Connections: s.connections, Refused: s.recordConnection, Handshake: s.cfg.Handshake, Logger: s.cfg.Logger,
	})
	if s.locator, err = s.newLocator(); err != nil {
		return err
	}
	raft, err := s.openLog(port)
	if err != nil {
		return err
	}
	s.raft.Store(raft)
	s.locator.NoteMove()
	failpoint.Hit("controlplane.start.opened")
	return s.serve(ctx, l, port, raft)
}

// openLog opens this server's Raft log. Raft communicates with the other servers over the cluster port.
func (s *Server) openLog(port *admission.ClusterPort) (*store.Store, error) {
	if err := s.self.CheckLog(); err != nil {
		return nil, err
	}
	raft, err := store.Open(store.Config{
		ID: s.self.ID, Dir: s.self.Dir.Log(), Cipher: s.self.DataKeys, Address: s.addresses.Cluster, Listener: port.Raft, Locator: s.locator,
		Logger: s.cfg.Logger, Now: s.cfg.Now, Metrics: s.metrics, Timing: s.cfg.Timing, Format: s.cfg.Format, Reserve: s.cfg.DiskReserve,
		Audit: s.cfg.Audit,
	})
	if err != nil {
		return nil, err
	}
	s.added = !s.self.Opened
	if err := s.self.MarkOpened(); err != nil {
		return nil, errors.Join(err, raft.Close())
	}
	return raft, nil
}

// serve runs all of the server's components. If one component fails, serve stops the others. The store and
// the cluster port stop last, because transferring leadership requires both.
func (s *Server) serve(ctx context.Context, l listeners, port *admission.ClusterPort, raft *store.Store) error {
	g, ctx := errgroup.WithContext(ctx)
	portCtx, stopPort := context.WithCancel(context.Background())
	defer stopPort()
	portDone := make(chan error, 1)
	go func() { portDone <- port.Run(portCtx) }()
	g.Go(func() error {
		select {
		case err := <-portDone:
			portDone <- nil
			return err
		case <-ctx.Done():
			return ctx.Err()
		}
	})
	err := s.start(ctx, g, l, port, raft)
	if err != nil {
		g.Go(func() error { return err })
	}
	err = g.Wait()
	if errors.Is(err, context.Canceled) {
		err = nil
	}
	err = errors.Join(err, raft.Close())
	stopPort()
	if e := <-portDone; !errors.Is(e, context.Canceled) {
		err = errors.Join(err, e)
	}
	return err
}

// start starts the components and serves the ports.
func (s *Server) start(ctx context.Context, g *errgroup.Group, l listeners, port *admission.ClusterPort, raft *store.Store) error {
	s.metrics.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}), s.clock.Metric())
	p, err := s.connect(raft)
	if err != nil {
		return err
	}
	s.peers.Store(p.cluster)
	s.follower.Store(catchup.New(catchup.Config{
		IsLeader: raft.IsLeader, Barrier: raft.Barrier, LeaderConn: p.cluster.LeaderConn, Applied: func() uint64 { return raft.State().Index() },
	}))
	s.registerHealthMetrics(p)
	s.registerPrivateMetrics(p)
	// The connections to the other servers outlast the last rechecks, whose new refresh tokens the next leader needs.
	connected, disconnect := context.WithCancel(context.WithoutCancel(ctx))
	g.Go(func() error { return p.cluster.Run(connected) })
	g.Go(func() error {
		defer disconnect()
		return p.logins.Run(ctx)
	})
	for _, run := range []func(context.Context) error{
		raft.Wait, s.locator.Run, p.cluster.WatchDisk, p.cluster.FillAudit, p.proxies.Run, p.hosts.Run, p.follower.Run, p.keys.Run, p.spire.Run,
		s.refusals.Run, p.records.Run, p.meter.Run, p.values.Feeds.Run, p.ca.Renewer().Run, p.ca.WatchUpstream, p.ca.DropExpiredRoots, p.api.WatchRoots, p.jwt.Run, p.api.EndLogins, p.api.ProveAddresses,
		p.sources.Run, p.api.EraseExceededValues, p.api.RemoveExpiredAccess, p.acme.Run, p.api.ConfirmPorts,
		p.people.Run, func(ctx context.Context) error { return s.watchGateways(ctx, p) },
		func(ctx context.Context) error { return p.reconciler.Run(proxystatus.With(ctx, p.proxies)) },
		func(ctx context.Context) error { return p.cluster.WatchClock(ctx, &s.clock) },
		func(ctx context.Context) error { return p.cluster.WatchHashes(ctx, s.self.Dir, s.metrics) },
		func(ctx context.Context) error { return p.cluster.RunAutopilot(ctx, s.cfg.Autopilot, p.api.RemoveDead) },
		func(ctx context.Context) error {
			return p.proxies.WatchLiveness(ctx, s.cfg.Liveness, raft, s.cfg.Logger)
		},
		func(ctx context.Context) error {
			return raft.WatchLeader(ctx, func(bool, uint64) error {
				p.spire.Wake()
				p.kubernetes.OnLeader()
				return nil
			})
		},
		func(ctx context.Context) error { return p.kubernetes.Run(ctx, p.api) },
		func(ctx context.Context) error { return s.announce(ctx, p.api, p.cluster, raft) },
		func(ctx context.Context) error { return s.anchorJournal(ctx, p.api, raft) },
		func(ctx context.Context) error { return s.watchNewAdmin(ctx, p.api, raft) },
		func(ctx context.Context) error { return s.prepareApplies(ctx, p.views, raft) },
		func(ctx context.Context) error { return s.becomeReady(ctx, p.reconciler, raft) },
	} {
		g.Go(func() error { return run(ctx) })
	}
	for _, watch := range []watcher{
		s.checkEpoch, s.sinceJoining(s.keepRoots), s.closeRevoked, p.reconciler.OnState, p.values.Feeds.OnState, s.sinceJoining(p.ca.OnState), p.keys.OnState, p.spire.OnState, p.kubernetes.OnState, s.watchMembers(port), s.checkJournal, s.keepPeers,
		p.reconciler.OnBlocks, p.reconciler.OnEndedLogins, p.logins.OnState, s.marks.OnState,
		func(st *state.State, changed state.Changes) error { return s.keepAdminContext(st, changed, p.issuer) },
	} {
		g.Go(func() error { return raft.Watch(ctx, watch) })
	}
	return s.openPorts(ctx, g, l, port, p)
}
