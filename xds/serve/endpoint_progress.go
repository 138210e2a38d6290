package serve

import (
	"time"

	"github.com/ztmesh/ztmesh/xds"
)

// A proxy with many destinations may never have all of its newest endpoints, because some instance always comes or goes. If it
// lacks nothing else, it still confirms the revisions whose endpoints it has ACKed.

// SetPending marks the clusters whose first endpoints are still being looked up, and unmarks those that map to false. A proxy with
// a marked cluster confirms no revision after the current one. Call SetEndpoints before a cluster is unmarked.
func (f *Fleet) SetPending(clusters map[string]bool) {
	revision, e := f.revision.Load(), &f.endpoints
	var changed []string
	e.mu.Lock()
	if e.pending == nil {
		e.pending = map[string]uint64{}
	}
	for cluster, pending := range clusters {
		if _, was := e.pending[cluster]; was == pending {
			continue
		}
		if changed = append(changed, cluster); pending {
			e.pending[cluster] = revision
		} else {
			delete(e.pending, cluster)
		}
	}
	e.mu.Unlock()
	if changed != nil {
		for p, clusters := range f.callers.of(changed) {
			p.endpointsChanged(clusters, false, revision)
		}
	}
}

// coveredRevision returns the newest revision whose endpoints a configuration includes, and whether some endpoints are pending.
// The results are valid only if the configuration is still the proxy's current one afterward.
func (f *Fleet) coveredRevision(c *proxyConfig) (revision uint64, pending bool) {
	revision = f.revision.Load()
	f.endpoints.mu.RLock()
	defer f.endpoints.mu.RUnlock()
	for cluster, before := range f.endpoints.pending {
		if c.resources.Get(xds.ClusterType, cluster) != nil {
			revision, pending = min(revision, before), true
		}
	}
	return revision, pending
}

// noteRevision records in a response for endpoints which revision the client will have after its ACK.
func (w *watch) noteRevision(r *response, c *proxyConfig) {
	if w.typeURL != xds.EndpointType || !r.complete {
		return
	}
	if revision, _ := w.stream.fleet.coveredRevision(c); w.stream.proxy.currentConfig() == c {
		r.revision = revision
	}
}

// reportEndpoints advances the progress of a proxy that lacks only endpoints, and reports whether its status changed. mu must be held.
func (s *stream) reportEndpoints(c *proxyConfig, covered uint64, now time.Time) bool {
	endpoints := s.watches[typeIndex(xds.EndpointType)]
	if _, acked := s.syncedExcept(c, endpoints); !acked || endpoints == nil {
		return false
	}
	if !endpoints.syncState(c).synced {
		covered = min(covered, endpoints.ackedRevision)
	}
	p := s.proxy
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.statusStream() != s || p.config != c {
		return false
	}
	p.lacksOnlyEndpoints = true
	p.sent.reach(covered, now)
	return p.acked.reach(covered, now)
}

// reach records that the condition is true up to a revision, and reports whether that is news.
func (p *progress) reach(revision uint64, now time.Time) bool {
	if p.current || revision <= p.revision {
		return false
	}
	p.start(now)
	p.stop(revision)
	return true
}

// confirmEarlier is like Fleet.Confirm for an ACK that only changes of endpoints have followed. p.mu must be held.
func (f *Fleet) confirmEarlier(p *proxy, ack uint64, live LiveConfig) {
	if ack != p.askedAck || p.askedRevision == 0 {
		return
	}
	if len(p.differences(live, &f.clusters)) == 0 && p.enforced.reach(p.askedRevision, f.cfg.Now()) {
		p.markChanged()
		f.notify()
	}
}
