package controlplane

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"time"

	"github.com/prometheus/client_golang/prometheus/collectors"
	"golang.org/x/sync/errgroup"

	"github.com/ztmesh/ztmesh/controlplane/admission"
	"github.com/ztmesh/ztmesh/controlplane/api"
	"github.com/ztmesh/ztmesh/controlplane/cluster"
	"github.com/ztmesh/ztmesh/controlplane/decisions"
	"github.com/ztmesh/ztmesh/controlplane/federation"
	"github.com/ztmesh/ztmesh/controlplane/internal/acme"
	"github.com/ztmesh/ztmesh/controlplane/internal/ca"
	"github.com/ztmesh/ztmesh/controlplane/internal/claims"
	"github.com/ztmesh/ztmesh/controlplane/internal/logins"
	"github.com/ztmesh/ztmesh/controlplane/internal/meter"
	"github.com/ztmesh/ztmesh/controlplane/internal/sources"
	"github.com/ztmesh/ztmesh/controlplane/jwtkeys"
	"github.com/ztmesh/ztmesh/controlplane/keys"
	"github.com/ztmesh/ztmesh/controlplane/kubernetes"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/proxies"
	"github.com/ztmesh/ztmesh/controlplane/reconcile"
	"github.com/ztmesh/ztmesh/controlplane/records"
	"github.com/ztmesh/ztmesh/controlplane/recovery"
	"github.com/ztmesh/ztmesh/controlplane/refusals"
	"github.com/ztmesh/ztmesh/controlplane/resolve"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/spire"
	"github.com/ztmesh/ztmesh/controlplane/tokens"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/failpoint"
	"github.com/ztmesh/ztmesh/internal/version"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds/serve"
)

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
		Listener: l.cluster, TLS: clusterTLS, TrustDomain: s.self.TrustDomain, IsMember: s.isMember, Connections: s.connections,
		Refused: s.recordConnection, Handshake: s.cfg.Handshake, Logger: s.cfg.Logger,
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
	s.registerHealthMetrics(p)
	s.registerPrivateMetrics(p)
	for _, run := range []func(context.Context) error{
		raft.Wait, s.locator.Run, p.cluster.Run, p.cluster.WatchDisk, p.cluster.FillAudit, p.proxies.Run, p.reconciler.Run, p.hosts.Run, p.follower.Run, p.keys.Run, p.spire.Run,
		s.refusals.Run, p.records.Run, p.meter.Run, p.values.Feeds.Run, p.ca.Renewer().Run, p.ca.WatchUpstream, p.ca.DropExpiredRoots, p.api.WatchRoots, p.jwt.Run, p.api.EndLogins, p.api.ProveAddresses,
		p.sources.Run, p.api.EraseExceededValues, p.logins.Run, p.api.RemoveExpiredAccess, p.acme.Run,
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
		p.reconciler.OnEndedLogins, p.logins.OnState,
		func(st *state.State, changed state.Changes) error { return s.keepAdminContext(st, changed, p.issuer) },
	} {
		g.Go(func() error { return raft.Watch(ctx, watch) })
	}
	return s.openPorts(ctx, g, l, port, p)
}

// parts holds the components of a running server.
type parts struct {
	raft       *store.Store
	views      *view.Cache
	cluster    *cluster.Cluster
	fleet      *serve.Fleet
	decisions  *decisions.Receiver
	records    *records.Log
	meter      *meter.Meter
	values     *api.Credentials
	hosts      *resolve.Hosts
	reconciler *reconcile.Reconciler
	proxies    *proxies.Tracker
	keys       *keys.Keeper
	issuer     *ca.Issuer
	jwt        *jwtkeys.Keeper
	spire      *spire.Registrar
	kubernetes *kubernetes.Clusters
	ca         *ca.Manager
	follower   *federation.Follower
	publisher  *federation.Publisher
	api        *api.Server
	sources    *sources.Follower
	acme       *acme.Keeper
	logins     *logins.Manager
}

// connect creates the components and wires them together.
func (s *Server) connect(raft *store.Store) (*parts, error) {
	peerTLS, err := s.peerTLS(identity.ALPNHTTP2)
	if err != nil {
		return nil, err
	}
	log, now, metrics := s.cfg.Logger, s.cfg.Now, s.metrics
	views := view.NewCache()
	p := &parts{raft: raft, views: views}
	p.cluster = cluster.New(cluster.Config{
		Self: s.self.ID, Version: version.Of(Version), Store: raft, TLS: peerTLS, Check: s.cfg.Autopilot.WithDefaults().Check, Logger: log, Now: now,
		WrapCredentials: s.connections.Tracking, CredentialsVersion: s.credentialsVersion,
	})
	p.fleet = serve.New(serve.Config{
		Authorize:     func(ctx context.Context) (string, error) { return s.authorizeProxy(ctx, raft) },
		OnConnect:     func(id string) { p.reconciler.OnConnect(id) },
		OnDisconnect:  func(id string) { p.reconciler.OnDisconnect(id) },
		OnForeignName: s.recordForeignName,
		Behind:        mayBeBehind(raft),
		Server:        s.self.ID, Logger: log, Metrics: metrics, Now: now,
	})
	p.records = s.newRecords(p)
	p.decisions = decisions.New(decisions.Config{
		Identify: func(ctx context.Context) (decisions.Reporter, error) { return s.identifyReporter(ctx, raft) },
		ServiceFor: func(workload string, local uint32, authority string) (service, port string, ok bool) {
			return p.reconciler.Destination(workload, local, authority)
		},
		ServiceAt: func(workload string, dialed netip.AddrPort, authority string) (service, port string) {
			return p.reconciler.ServiceAt(workload, dialed, authority)
		},
		OnCut: func(reporter decisions.Reporter, c decisions.Cut) { p.proxies.AddCut(reporter.Instance, c) },
		AdmittedRecently: func(ix *policy.Index, callee spec.Ref, port, callerID string, now time.Time) bool {
			return p.meter.AdmittedRecently(ix, callee, port, callerID, now)
		},
		Keep: p.keepRecord, Index: func() *policy.Index { return p.reconciler.Index() },
		Logger: log, Metrics: metrics, Now: now,
	})
	p.meter, p.values = s.newMeter(p), s.newCredentials(p, views)
	p.hosts = resolve.New(resolve.Config{Resolution: s.cfg.Resolution, Publish: p.fleet.SetEndpoints, Logger: log, Now: now, Metrics: metrics})
	p.reconciler = reconcile.New(reconcile.Config{
		Fleet: p.fleet, Hosts: p.hosts, Views: views, Authority: s.self.Authority, Credentials: p.values.Keyring, ForgetShadow: p.decisions.Forget,
		MayIssue: func() error { return s.mayIssue(raft.LastContact()) }, AppliedState: raft.State, Logger: log, Now: now, Metrics: metrics,
	})
	holders := claims.New(claims.Config{
		Instance: func(id string) (*logv1.Instance, bool) { return raft.State().Instance(id) },
		Changed:  p.cluster.Changed.Send, Logger: log, Now: now,
	})
	p.cluster.OnClaims, p.cluster.OnPeerLost = holders.Receive, holders.Lost
	p.proxies = proxies.New(proxies.Config{
		Self: s.self.ID, Fleet: p.fleet, Cluster: p.cluster, Claims: holders, Now: now,
		IssuedLifetimes: p.reconciler.Lifetimes, IntermediateEnds: func() time.Time { return s.self.Authority.Intermediate().Leaf().NotAfter },
		MustRenew: func(instance string) bool { return s.revocation.mustRenew(instance) || p.ca.MustRenew(instance) },
	})
	p.keys = keys.New(keys.Config{
		Self: s.self, Store: raft, Cluster: p.cluster, Check: s.cfg.KeyCheck, Logger: log, Metrics: metrics,
		OldestOfRecords: func() uint32 { return min(p.records.OldestKey(), p.meter.OldestKey()) },
	})
	if p.jwt, err = s.newJWTKeys(p, raft, views); err != nil {
		return nil, err
	}
	p.issuer = ca.NewIssuer(ca.IssuerConfig{Self: s.self, State: raft.State, Clock: &s.clock, JWT: p.jwt, Logger: log})
	p.spire = spire.New(spire.Config{
		Socket: s.cfg.SPIRESocket, Log: raftLog{raft, &s.clock}, Views: views, Readable: p.cluster.Readable, Logger: log, Now: now, Metrics: metrics,
	})
	p.cluster.SPIRE, p.cluster.MaybeAlive = p.spire.Status, s.locator.MaybeAlive
	p.ca = ca.New(ca.Config{Issuer: p.issuer, Cluster: p.cluster, Reconciler: p.reconciler, Proxies: p.proxies, Logger: log, Metrics: metrics, Now: now})
	p.follower = federation.New(federation.Config{
		Fetching: s.cfg.Fetching, Log: raftLog{raft, &s.clock}, Views: views, Logger: log, Now: now, Metrics: metrics,
		ProxyAuthorization: proxyAuthorization(p, views),
	})
	p.publisher = &federation.Publisher{State: raft.State, Views: views}
	k := s.cfg.Kubernetes
	if p.kubernetes, err = kubernetes.New(kubernetes.Config{
		Sources: k.Clusters, Owns: k.Owns, Sidecar: kubernetes.Sidecar{Image: k.SidecarImage, Resources: k.SidecarResources},
		Log: raftLog{raft, &s.clock}, Views: views, Readable: p.cluster.Readable, Logger: log, Now: now, Metrics: metrics,
	}); err != nil {
		return nil, err
	}
	verifier := tokens.New(tokens.Config{Logger: log, Now: now, Metrics: metrics, ProxyAuthorization: proxyAuthorization(p, views)})
	p.logins = s.newLogins(p, views, verifier)
	p.api = api.New(api.Config{
		ServerID: s.self.ID, Version: version.Of(Version), Log: raftLog{raft, &s.clock}, Cluster: p.cluster, Proxies: p.proxies, Hosts: p.hosts, Bundles: p.follower, Views: views,
		Differences: &proxies.Differences{Receiver: p.decisions, Cluster: p.cluster}, Denials: &proxies.Denials{Receiver: p.decisions, Cluster: p.cluster},
		Plaintext: &proxies.Plaintext{Receiver: p.decisions, Cluster: p.cluster}, Records: recordsWithPods{&proxies.Records{Log: p.records, Cluster: p.cluster}, p.kubernetes},
		Issuer: p.issuer, CA: p.ca, Tokens: verifier, Logins: p.logins,
		Keys: p.keys, Audit: auditLog{raft, s.self.Journal}, Refusals: refusalLog{s.refusals}, Identify: s.identify,
		Backup: func(w io.Writer, st *state.State) error {
			return recovery.WriteBackup(w, s.self, version.Of(Version), st)
		},
		Passthrough: passthrough, Logger: log, Metrics: metrics, Now: now, Handshake: s.cfg.Handshake, StaleReads: s.cfg.StaleReads,
		Publishes: s.cfg.PublicListen != "", Kubernetes: p.kubernetes, Claims: holders, Meter: p.meter, Credentials: p.values,
	})
	p.acme = s.newACME(p, views)
	if p.sources, err = s.newSources(p, views); err != nil {
		return nil, err
	}
	return p, nil
}

// mayIssue returns an error if this server must not issue certificates at the moment. lastContact is the time
// of its last contact with a leader.
func (s *Server) mayIssue(lastContact time.Time) error {
	if err := s.clock.Check(); err != nil {
		return err
	}
	if s.cfg.Now().Sub(lastContact) > api.LeaderSilence {
		return reconcile.ErrNoLeaderHeard
	}
	return nil
}
