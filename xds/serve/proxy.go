package serve

import (
	"cmp"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/internal/wire/formername"
	"github.com/ztmesh/ztmesh/xds"
)

// errRejected is the error sent to a rejected peer. It deliberately gives no reason.
var errRejected = status.Error(codes.PermissionDenied, "refused")

// errOtherHost is sent when a proxy restarts with different host features while a stream of the old Envoy
// process is still open. The two processes need different resources, so they cannot be served together. The
// error terminates both the old and the new stream, and the new process then reconnects.
var errOtherHost = status.Error(codes.Unavailable, "another Envoy process for this instance is still connected; retry later")

// proxyConfig is the complete desired configuration of one proxy. It is immutable; setters replace it.
type proxyConfig struct {
	resources *xds.Resources // nil if not set yet
	zone      string         // empty if unknown
	filter    xds.EndpointFilter
	secrets   map[string]*xds.Resource // nil if not set yet
	gates     map[string]*xds.Resource // a single runtime layer, or nil if not set yet

	// The generations field holds a change counter for each resource type, indexed by typeIndex. Cached state
	// for a type stays valid until the type's counter changes.
	generations [len(servedTypes)]uint64

	endpointChanges endpointChanges // may be empty

	then  *Parts                   // see Change.Then; nil unless the configuration is transitional
	lifts map[string]*xds.Resource // see Parts.Lifts
}

// proxy is one instance with its configuration and streams.
type proxy struct {
	instance    string
	markChanged func() // notifies the fleet that the status has changed
	callers     *callers
	leaving     chan struct{} // guarded by Fleet.mu; set while OnDisconnect runs, and closed when it returns

	clusterDigest digest // guarded by mu; see ackedDigest

	mu          sync.Mutex // guards the fields below, and the pending watches of the streams
	config      *proxyConfig
	indexed     map[string]*xds.Resource // the clusters under which callers lists the proxy
	retired     bool                     // the fleet has dropped the proxy
	endedLogins *xds.Resource            // replaces the resource of that name in every configuration; nil if not set
	streams     []*stream                // in order of arrival
	sent, acked progress                 // these and the following fields describe the newest ADS stream
	ackedAt     time.Time
	nacks       []Nack
	ackCount    uint64   // incremented each time the proxy becomes fully ACKed, and for each new stream
	trust       string   // see ProxyStatus.Trust
	enforced    progress // as confirmed by the agent
	rest        rest     // the progress without the resources in nacks
	differs     []string // differences in the live configuration, as reported by the agent
	missing     []string // what a late proxy has not ACKed; see reportMissing
	hasAgent    bool     // an agent can confirm the configuration; independent of the stream

	notListening      []string     // see SetNotListening
	interceptionError string       // see SetInterceptionError
	withheld          []xds.Source // see SetWithheld

	blocksSet, blocksAcked uint64 // see ExpectBlocks and ProxyStatus.BlocksAcked

	lacksOnlyEndpoints bool   // the proxy has ACKed everything else
	askedRevision      uint64 // what the proxy had ACKed at the last call of Unconfirmed; 0 if more than endpoints has changed since
	askedAck           uint64 // the result of that call
}

func (f *Fleet) newProxy(instance string) *proxy {
	c := &proxyConfig{}
	for i := range c.generations {
		c.generations[i] = 1
	}
	return &proxy{instance: instance, config: c, callers: f.callers, markChanged: func() { f.markChanged(instance) }}
}

// setResources replaces the proxy's resources. The parameter named "before" is the last revision at which the
// old resources were current.
func (p *proxy) setResources(resources *xds.Resources, before uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.setResourcesLocked(resources, before)
}

func (p *proxy) setResourcesLocked(resources *xds.Resources, before uint64) {
	if p.endedLogins != nil {
		resources = resources.WithEndedLogins(p.endedLogins)
	}
	changed := servedTypes[:]
	if p.config.resources != nil {
		if changed = changedTypes(*p.config.resources, *resources); len(changed) == 0 {
			return
		}
	}
	c := *p.config
	c.resources = resources
	p.replaceConfig(&c, before, changed...)
}

// setSecrets replaces all of the proxy's secrets, and setGates replaces all of its gates. A nil map means
// that the secrets or gates are not available yet.
func (p *proxy) setSecrets(byName map[string]*xds.Resource, revision uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if (byName == nil) == (p.config.secrets == nil) && equalByName(byName, p.config.secrets) {
		return
	}
	c := *p.config
	c.secrets = byName
	p.replaceConfig(&c, revision, xds.SecretType)
}

func (p *proxy) setGates(byName map[string]*xds.Resource, revision uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if equalByName(byName, p.config.gates) {
		return
	}
	c := *p.config
	c.gates = byName
	p.replaceConfig(&c, revision, xds.RuntimeType)
}

func (p *proxy) setZone(zone string, revision uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if zone == p.config.zone {
		return
	}
	c := *p.config
	c.zone = zone
	p.replaceConfig(&c, revision, xds.EndpointType)
}

func (p *proxy) setFilter(filter xds.EndpointFilter, revision uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if filter.Equal(p.config.filter) {
		return
	}
	c := *p.config
	c.filter = filter
	p.replaceConfig(&c, revision, xds.EndpointType)
}

// clearConfig removes the whole configuration.
func (p *proxy) clearConfig() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.replaceConfig(&proxyConfig{generations: p.config.generations}, 0, servedTypes[:]...)
}

// replaceConfig installs a new configuration. The types parameter lists the resource types that changed, and
// replaceConfig wakes each stream's watches for those types. p.mu must be held.
func (p *proxy) replaceConfig(c *proxyConfig, revision uint64, types ...string) {
	for _, typeURL := range types {
		c.generations[typeIndex(typeURL)]++
		if typeURL == xds.EndpointType {
			c.endpointChanges = p.config.endpointChangesAfter(c, types)
		}
	}
	if len(types) != 1 || types[0] != xds.EndpointType {
		p.lacksOnlyEndpoints, p.askedRevision = false, 0
	}
	p.config = c
	p.indexClusters()
	p.sent.stop(revision)
	p.acked.stop(revision)
	p.enforced.stop(revision)
	p.rest.stop(revision)
	p.markChanged()
	for _, s := range p.streams {
		woken := s.wakeLocked(types...)
		for _, typeURL := range types { // dependent types may have been waiting for an ACK of the old version
			s.wakeLocked(dependentTypes(typeURL)...)
		}
		// A stream that watches none of the changed types has nothing to send, but the proxy's status must
		// still advance to the new configuration. Wake all of the stream's watches, because processing them
		// updates the status.
		if !woken {
			s.wakeAllLocked()
		}
	}
}

// endpointsChanged wakes the proxy's streams if the proxy has any of the clusters whose endpoints changed.
// For the initial call to SetEndpoints, the caller sets the parameter named "first" to true. The method then
// always wakes the streams, because they could not send any endpoints before that call.
func (p *proxy) endpointsChanged(clusters []string, first bool, revision uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.config.resources == nil {
		return
	}
	clusterResources := (*p.config.resources)[xds.ClusterType]
	if !first && !slices.ContainsFunc(clusters, func(c string) bool { return clusterResources[c] != nil }) {
		return
	}
	c := *p.config // use a new pointer, so that reports about the old configuration are ignored
	earlier := c.endpointChanges
	p.replaceConfig(&c, revision, xds.EndpointType)
	if !first && len(clusterResources) > maxIndexedClusters {
		c.endpointChanges = earlier.with(clusters) // no stream can read c before p.mu is released
	}
}

// The join method adds a stream and reports whether it is the proxy's first stream. If the proxy then has too
// many streams, the method also returns the oldest stream, which the caller must terminate.
func (p *proxy) join(s *stream) (first bool, surplus *stream) {
	p.mu.Lock()
	defer p.mu.Unlock()
	first = len(p.streams) == 0
	if len(p.streams) >= maxStreams {
		surplus = p.streams[0]
	}
	p.streams = append(p.streams, s)
	if !s.secretsOnly {
		p.resetStatus()
	}
	return first, surplus
}

// otherHost looks for another ADS stream of the proxy that reports different host features than stream s. It
// returns nil if there is no such stream. p.mu must not be held.
func (p *proxy) otherHost(s *stream) *stream {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, o := range p.streams {
		if !o.secretsOnly && !s.secretsOnly && (o.features != s.features || o.checksSocket != s.checksSocket) {
			return o
		}
	}
	return nil
}

// leave removes a stream and reports whether it was the last one.
func (p *proxy) leave(s *stream) (last bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	current := p.statusStream()
	p.streams = slices.DeleteFunc(p.streams, func(o *stream) bool { return o == s })
	if s == current {
		p.resetStatus()
		if next := p.statusStream(); next != nil {
			next.wakeAllLocked()
		}
	}
	return len(p.streams) == 0
}

// resetStatus drops the status of the previous stream. p.mu must be held.
func (p *proxy) resetStatus() {
	p.sent, p.acked, p.ackedAt, p.nacks = progress{}, progress{}, time.Time{}, nil
	p.enforced, p.rest, p.differs, p.missing, p.trust = progress{}, rest{}, nil, nil, ""
	p.blocksAcked, p.lacksOnlyEndpoints, p.askedRevision = 0, false, 0
	p.ackCount++
	p.markChanged()
}

// statusStream returns the stream on which the proxy's status is based, which is the newest ADS stream. p.mu
// must be held.
func (p *proxy) statusStream() *stream {
	for _, s := range slices.Backward(p.streams) {
		if !s.secretsOnly {
			return s
		}
	}
	return nil
}

// The report method records the progress of stream s on configuration c: whether all of the configuration has
// been sent, and whether the client has ACKed it. The result is true if the proxy's status changed.
func (p *proxy) report(s *stream, c *proxyConfig, sent, acked bool, trust string, nacks []Nack, newest uint64, now time.Time) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.statusStream() != s {
		return false
	}
	changed := !slices.Equal(p.nacks, nacks) || p.trust != trust
	p.setNacks(nacks)
	p.trust = trust
	if p.config != c {
		return changed // the stream will report again for the new configuration
	}
	if sent != p.sent.current {
		changed = true
		if sent {
			p.sent.start(now)
		} else {
			p.sent.stop(newest)
		}
	}
	if acked != p.acked.current {
		changed = true
		if acked {
			p.acked.start(now)
			p.ackedAt, p.missing, p.lacksOnlyEndpoints = now, nil, true
			p.ackCount++
		} else {
			p.acked.stop(newest)
			p.enforced.stop(newest)
			p.lacksOnlyEndpoints, p.askedRevision = false, 0
		}
	}
	return changed
}

// status returns the proxy's status, or false if the proxy has no ADS stream.
func (p *proxy) status() (ProxyStatus, bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	s := p.statusStream()
	if s == nil {
		return ProxyStatus{}, false
	}
	return ProxyStatus{
		Instance: p.instance,
		Since:    s.since,
		AckedAt:  p.ackedAt,
		Nacks:    slices.Clone(p.nacks),
		Sent:     p.sent.export(),
		Acked:    p.acked.export(),
		Enforced: p.enforced.export(),
		Rest:     p.restStatus(),
		Agent:    p.hasAgent,
		Differs:  p.notInEffect(),

		BlocksAcked:  p.blocksAcked,
		NotListening: p.notListening,
		Trust:        p.trust,
		Features:     s.features,
		ChecksSocket: s.checksSocket,
		EnvoyVersion: s.envoyVersion,

		Withheld:            p.withheld,
		InterceptionError:   p.interceptionError,
		InterceptionPending: (s.features.Intercepts || s.features.Pod) && !p.enforced.current && (len(p.enforced.spans) == 0 || len(p.differs) > 0),
	}, true
}

// currentConfig returns the configuration.
func (p *proxy) currentConfig() *proxyConfig {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.config
}

func (p *proxy) connected() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.streams) > 0
}

// endStreams terminates all of the proxy's streams.
func (p *proxy) endStreams(reason error) {
	p.mu.Lock()
	streams := slices.Clone(p.streams)
	p.mu.Unlock()
	for _, s := range streams {
		s.end(reason)
	}
}

// equalByName reports whether two maps contain the same resource versions. If a and b refer to the same map,
// which is usual when nothing has changed, their contents are not compared.
func equalByName(a, b map[string]*xds.Resource) bool {
	if len(a) != len(b) {
		return false
	}
	if sameMap(a, b) {
		return true
	}
	for name, r := range a {
		if o := b[name]; o != r && (o == nil || o.Version != r.Version) {
			return false
		}
	}
	return true
}

// changedTypes returns the resource types that differ between a and b. Endpoints count as changed whenever
// the clusters differ.
func changedTypes(a, b xds.Resources) (changed []string) {
	renamed := !equalByName(a[formername.Type], b[formername.Type])
	for _, typeURL := range servedTypes {
		if typeURL == xds.EndpointType {
			if slices.Contains(changed, xds.ClusterType) {
				changed = append(changed, typeURL)
			}
		} else if !equalByName(a[typeURL], b[typeURL]) || renamed && (typeURL == xds.ExtensionType || typeURL == xds.RouteType) {
			changed = append(changed, typeURL)
		}
	}
	return changed
}

func compareNacks(a, b Nack) int {
	return cmp.Or(cmp.Compare(a.TypeURL, b.TypeURL), cmp.Compare(a.Resource, b.Resource))
}
