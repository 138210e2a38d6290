package serve

import (
	"context"
	"sync"
	"sync/atomic"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	secretservicev3 "github.com/envoyproxy/go-control-plane/envoy/service/secret/v3"
	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/internal/wire/xdswire"
	"github.com/ztmesh/ztmesh/xds"
)

// Fleet serves the proxies that are connected to this server. Its methods are safe for concurrent use, except
// for SetResources.
//
// For each revision, call SetZone, SetEndpointFilter, SetEndpoints, SetSecrets and SetGates before SetResources.
// With this order, a revision counts as ACKed only after the proxy has also ACKed the revision's endpoints,
// secrets and gates.
type Fleet struct {
	cfg       Config
	identity  *corev3.ControlPlane
	metrics   *metrics
	warnings  *rate.Limiter // limits log entries that peers can trigger
	changed   chan struct{} // has a buffer of one
	endpoints endpoints
	callers   *callers
	admission *admission
	senders   *senders
	patches   xdswire.Cache

	// revision is the newest revision passed to SetResources. It is stored only after every proxy's resources
	// have been updated.
	revision atomic.Uint64

	closing context.Context // canceled by Close
	close   context.CancelFunc

	mu      sync.Mutex // guards proxies; lock before proxy.mu
	proxies map[string]*proxy

	secrets, gates mapCache // let proxies share identical maps

	clusters  sharedClusters
	snapshots endpointSnapshots

	changesMu        sync.Mutex // guards changedInstances; acquire after all other locks
	changedInstances map[string]struct{}
}

// New returns a Fleet. Register it with a gRPC server to serve proxies.
func New(cfg Config) *Fleet {
	cfg = cfg.withDefaults()
	closing, cancel := context.WithCancel(context.Background())
	m := newMetrics(cfg.Metrics)
	f := &Fleet{
		closing:          closing,
		close:            cancel,
		cfg:              cfg,
		identity:         &corev3.ControlPlane{Identifier: cfg.Server},
		metrics:          m,
		callers:          newCallers(),
		admission:        newAdmission(cfg, m),
		warnings:         rate.NewLimiter(1, 10),
		changed:          make(chan struct{}, 1),
		proxies:          map[string]*proxy{},
		changedInstances: map[string]struct{}{},
	}
	f.senders = &senders{limit: f.admission.Sending, timeout: cfg.SendTimeout}
	f.countRejected(cfg.Metrics)
	return f
}

// Register serves delta ADS on s.
func (f *Fleet) Register(s *grpc.Server) {
	discoveryv3.RegisterAggregatedDiscoveryServiceServer(s, &aggregated{fleet: f})
}

// RegisterSecrets registers the delta SDS service on s. Agents use this service to serve their proxy over a
// Unix socket. An SDS stream can request only secrets, and the Fleet reports no status for it.
func (f *Fleet) RegisterSecrets(s *grpc.Server) {
	secretservicev3.RegisterSecretDiscoveryServiceServer(s, &secrets{fleet: f})
}

// SetResources sets the resources of the given instances at a revision. The revision must not be lower than
// in the previous call. Instances that are missing from the map keep their resources. A nil map value removes
// the instance and terminates its streams. The resources are shared, so the caller must not modify them
// afterward.
//
// Instances without a stream are ignored unless Config.Retain is set.
func (f *Fleet) SetResources(revision uint64, proxies map[string]*xds.Resources) {
	before := f.before(revision)
	for instance, resources := range proxies {
		if resources == nil {
			f.remove(instance)
			continue
		}
		if p := f.proxyFor(instance); p != nil {
			p.setResources(resources, before)
		}
	}
	if revision > f.revision.Load() {
		f.revision.Store(revision)
	}
	f.notify()
}

// before returns the last revision before an update to the given revision. If the update changes a proxy's resources, the
// proxy's reported progress cannot advance past the result until the proxy ACKs the new resources.
func (f *Fleet) before(revision uint64) uint64 {
	if revision == 0 {
		return f.revision.Load()
	}
	return min(f.revision.Load(), revision-1)
}

// SetEndpoints replaces the endpoints of the given clusters and sends them to the proxies that have those
// clusters. A nil value removes a cluster's endpoints.
//
// No proxy receives any endpoints until SetEndpoints is first called. After that, clusters without an
// assignment are served as empty. Always call SetEndpoints before SetResources, even with an empty map.
func (f *Fleet) SetEndpoints(clusters map[string]*xds.Assignment) {
	changed, first := f.endpoints.set(clusters)
	revision := f.revision.Load()
	if first {
		for _, p := range f.all() {
			p.endpointsChanged(changed, true, revision)
		}
	} else if len(changed) > 0 {
		for p, clusters := range f.callers.of(changed) {
			p.endpointsChanged(clusters, false, revision)
		}
	}
}

// SetZone sets an instance's zone. The zone determines which endpoints the instance's proxy prefers. An empty
// string means that the zone is unknown.
func (f *Fleet) SetZone(instance, zone string) {
	if p := f.proxyFor(instance); p != nil {
		p.setZone(zone, f.revision.Load())
	}
}

// SetEndpointFilter sets the filter that selects an instance's endpoints. The caller must not modify the filter
// afterward.
func (f *Fleet) SetEndpointFilter(instance string, filter xds.EndpointFilter) {
	if p := f.proxyFor(instance); p != nil {
		p.setFilter(filter, f.revision.Load())
	}
}

// SetSecrets replaces an instance's secrets. Pass a nil slice if the secrets are not available yet. The
// instance's streams then wait until the secrets are set.
func (f *Fleet) SetSecrets(instance string, secrets []*xds.Resource) {
	if p := f.proxyFor(instance); p != nil {
		var byName map[string]*xds.Resource
		if secrets != nil {
			byName = f.secrets.byName(secrets...)
		}
		p.setSecrets(byName, f.revision.Load())
	}
}

// SetGates replaces the runtime layer that lists an instance's closed gates. Each closed gate revokes one
// caller's access to one port. Pass a nil layer if the gates are not available yet. The instance's streams
// then wait until a layer is set.
func (f *Fleet) SetGates(instance string, gates *xds.Resource) {
	if p := f.proxyFor(instance); p != nil {
		var byName map[string]*xds.Resource
		if gates != nil {
			byName = f.gates.byName(gates)
		}
		p.setGates(byName, f.revision.Load())
	}
}

// Features returns the capabilities of a connected instance's proxy and agent. The result does not change
// between OnConnect and OnDisconnect.
func (f *Fleet) Features(instance string) xds.Features {
	s, _ := f.StatusOf(instance)
	return s.Features
}

// Revision returns the newest revision passed to SetResources.
func (f *Fleet) Revision() uint64 { return f.revision.Load() }

// Changed returns a channel that receives a value whenever a proxy's status may have changed since the
// previous receive. The channel is never closed and supports only one reader.
func (f *Fleet) Changed() <-chan struct{} { return f.changed }

// DrainChanged returns the current revision and the instances whose status may have changed since the last
// call. If an instance is not listed, its previously reported status is still valid at the returned revision.
func (f *Fleet) DrainChanged() (revision uint64, instances []string) {
	// Load the revision before reading the changed instances. SetResources marks instances as changed before
	// it stores a new revision, so every change up to the loaded revision has already been marked.
	revision = f.revision.Load()
	f.changesMu.Lock()
	defer f.changesMu.Unlock()
	for i := range f.changedInstances {
		instances = append(instances, i)
	}
	clear(f.changedInstances)
	return revision, instances
}

// StatusOf returns the status of one instance, or false if it has no ADS stream.
func (f *Fleet) StatusOf(instance string) (ProxyStatus, bool) {
	p := f.find(instance)
	if p == nil {
		return ProxyStatus{}, false
	}
	return p.status()
}

// HasStream reports whether an instance has an ADS stream, and therefore a status.
func (f *Fleet) HasStream(instance string) bool {
	p := f.find(instance)
	if p == nil {
		return false
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.statusStream() != nil
}

func (f *Fleet) markChanged(instance string) {
	f.changesMu.Lock()
	defer f.changesMu.Unlock()
	f.changedInstances[instance] = struct{}{}
}

// Close terminates all streams and rejects new ones, so that the gRPC server can stop gracefully.
func (f *Fleet) Close() { f.close() }

// proxyFor returns the proxy of an instance, or nil if the instance is not connected and Config.Retain is
// off.
func (f *Fleet) proxyFor(instance string) *proxy {
	f.mu.Lock()
	defer f.mu.Unlock()
	p := f.proxies[instance]
	if p == nil && f.cfg.Retain {
		p = f.newProxy(instance)
		f.proxies[instance] = p
	}
	return p
}

// all returns the current proxies.
func (f *Fleet) all() []*proxy {
	f.mu.Lock()
	defer f.mu.Unlock()
	all := make([]*proxy, 0, len(f.proxies))
	for _, p := range f.proxies {
		all = append(all, p)
	}
	return all
}

// remove terminates an instance's streams. The proxy is deleted when its last stream ends, or immediately if
// it has no streams.
func (f *Fleet) remove(instance string) {
	f.mu.Lock()
	p := f.proxies[instance]
	if p != nil && !p.connected() && p.leaving == nil {
		delete(f.proxies, instance)
		p.retire()
	}
	f.mu.Unlock()
	if p != nil {
		p.clearConfig() // also marks the status as changed
		p.endStreams(errRejected)
	}
}

// The attach method adds a stream to its proxy, and calls OnConnect if this is the proxy's first stream. If
// OnDisconnect is still running for the instance, the method first waits for that call to return.
func (f *Fleet) attach(s *stream) (*proxy, error) {
	for {
		f.mu.Lock()
		p := f.proxies[s.instance]
		if p != nil && p.leaving != nil {
			left := p.leaving
			f.mu.Unlock()
			select {
			case <-left:
				continue
			case <-s.ctx.Done():
				return nil, context.Cause(s.ctx)
			}
		}
		if p == nil {
			p = f.newProxy(s.instance)
			f.proxies[s.instance] = p
		}
		if old := p.otherHost(s); old != nil { // Envoy has restarted with different host features, so it needs different resources
			f.mu.Unlock()
			old.end(errOtherHost)
			return nil, errOtherHost
		}
		first, surplus := p.join(s)
		f.mu.Unlock()
		if surplus != nil {
			surplus.end(status.Error(codes.ResourceExhausted, "this instance has too many open streams; closing the oldest one"))
		}
		if first {
			f.metrics.connected.Inc()
			f.cfg.OnConnect(s.instance)
		}
		f.notify()
		return p, nil
	}
}

// detach removes a stream from its proxy, and calls OnDisconnect if this was the proxy's last stream.
func (f *Fleet) detach(s *stream) {
	p := s.proxy
	f.mu.Lock()
	last := p.leave(s)
	if last {
		p.leaving = make(chan struct{})
	}
	f.mu.Unlock()
	if last {
		f.metrics.connected.Dec()
		f.cfg.OnDisconnect(p.instance)
		f.mu.Lock()
		if !f.cfg.Retain {
			delete(f.proxies, p.instance)
			p.retire()
		}
		close(p.leaving)
		p.leaving = nil
		f.mu.Unlock()
	}
	p.markChanged()
	f.notify()
}

func (f *Fleet) notify() {
	select {
	case f.changed <- struct{}{}:
	default:
	}
}

// reject counts and logs a rejected stream.
func (f *Fleet) reject(reason string, attrs ...any) {
	f.metrics.rejected.WithLabelValues(reason).Inc()
	f.warn("xds stream refused", append([]any{"reason", reason}, attrs...)...)
}

// warn logs a warning. It is rate limited because peers can trigger these warnings.
func (f *Fleet) warn(message string, attrs ...any) {
	if f.warnings.AllowN(f.cfg.Now(), 1) {
		f.cfg.Logger.Warn(message, attrs...)
	}
}

// find returns the proxy of an instance, or nil if it is unknown.
func (f *Fleet) find(instance string) *proxy {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.proxies[instance]
}

// countForeignName handles a request for a resource name that does not belong to the proxy. It counts the
// request, logs it, and calls OnForeignName.
func (f *Fleet) countForeignName(ctx context.Context, instance, typeURL, name string) {
	f.cfg.OnForeignName(ctx, instance, typeURL, name)
	f.metrics.foreign.WithLabelValues(typeLabel(typeURL)).Inc()
	f.warn("proxy asked for a name that does not belong to it", "instance", instance, "type", typeLabel(typeURL))
}

// aggregated implements the ADS service.
type aggregated struct {
	discoveryv3.UnimplementedAggregatedDiscoveryServiceServer
	fleet *Fleet
}

func (a *aggregated) DeltaAggregatedResources(t discoveryv3.AggregatedDiscoveryService_DeltaAggregatedResourcesServer) error {
	return a.fleet.serve(t, "")
}

func (a *aggregated) StreamAggregatedResources(discoveryv3.AggregatedDiscoveryService_StreamAggregatedResourcesServer) error {
	return a.fleet.rejectSotW()
}

// secrets implements the SDS service.
type secrets struct {
	secretservicev3.UnimplementedSecretDiscoveryServiceServer
	fleet *Fleet
}

func (a *secrets) DeltaSecrets(t secretservicev3.SecretDiscoveryService_DeltaSecretsServer) error {
	return a.fleet.serve(t, xds.SecretType)
}

func (a *secrets) StreamSecrets(secretservicev3.SecretDiscoveryService_StreamSecretsServer) error {
	return a.fleet.rejectSotW()
}

func (f *Fleet) rejectSotW() error {
	f.reject(rejectedSotW)
	return status.Error(codes.Unimplemented, "only the delta xDS protocol is supported")
}

// SetEndedLogins replaces the list of ended logins in the current and future resources of a gateway's proxy. The
// resource is a result of xds.EndedLogins, and is sent ahead of other responses. The method may be called concurrently
// with SetResources.
func (f *Fleet) SetEndedLogins(instance string, ended *xds.Resource) {
	p := f.proxyFor(instance)
	if p == nil {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.endedLogins = ended; p.config.resources != nil {
		old := p.config
		p.setResourcesLocked(old.resources, f.revision.Load())
		p.hurry(old)
	}
}
