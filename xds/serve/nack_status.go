package serve

import (
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/xds"
)

// rest tracks a proxy's progress on the resources that it does not reject. A proxy that rejects one resource
// never ACKs its complete configuration, but it can still confirm a revision that changed only other resources.
// The value is zero while the proxy rejects nothing.
type rest struct {
	acked, enforced progress
	// accepted holds the versions that the proxy has accepted, by type URL and name. It is valid while
	// acked.current is true.
	accepted map[string]map[string]string
}

func (r *rest) stop(revision uint64) {
	r.acked.stop(revision)
	r.enforced.stop(revision)
}

// rejects reports whether a list of NACKs includes a resource.
func rejects(nacks []Nack, typeURL, name string) bool {
	return slices.ContainsFunc(nacks, func(n Nack) bool { return n.TypeURL == typeURL && n.Resource == name })
}

// setNacks replaces the proxy's NACKs. If a resource is no longer rejected, the recorded progress does not cover
// that resource, so setNacks discards the progress. p.mu must be held.
func (p *proxy) setNacks(nacks []Nack) {
	if slices.ContainsFunc(p.nacks, func(n Nack) bool { return !rejects(nacks, n.TypeURL, n.Resource) }) {
		p.rest = rest{}
	}
	p.nacks = nacks
}

// reportRest records the result of s.acceptedRest for configuration c. It reports whether the proxy's status
// changed.
func (p *proxy) reportRest(s *stream, c *proxyConfig, accepted map[string]map[string]string, newest uint64, now time.Time) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.statusStream() != s || p.config != c {
		return false
	}
	p.rest.accepted = accepted
	switch acked := accepted != nil; {
	case acked == p.rest.acked.current:
		return false
	case acked:
		p.rest.acked.start(now)
		p.ackCount++
	default:
		p.rest.stop(newest)
	}
	return true
}

// acceptedRest returns the versions of the resources that the client has accepted, by type URL and name. It
// returns nil unless the client has ACKed or NACKed everything that it needs from configuration c.
func (s *stream) acceptedRest(c *proxyConfig, nacks []Nack) map[string]map[string]string {
	if c.resources == nil || c.then != nil {
		return nil
	}
	rejectsListener := slices.ContainsFunc(nacks, func(n Nack) bool { return n.TypeURL == xds.ListenerType })
	accepted := map[string]map[string]string{}
	for i, w := range s.watches {
		typeURL := servedTypes[i]
		// The client does not request the routes and extensions that only a rejected listener uses.
		partly := rejectsListener && (typeURL == xds.RouteType || typeURL == xds.ExtensionType)
		switch {
		case w == nil && (partly || !s.mustWatch(typeURL, c)):
			continue
		case w == nil, !w.onlyRetrying(), partly && !w.answeredSubscribed(c), !partly && !w.answeredAll(c):
			return nil
		case typeURL == xds.EndpointType || typeURL == xds.SecretType:
			continue // the agent does not report these types
		}
		accepted[typeURL] = map[string]string{}
		for name, e := range w.entries.all() {
			if e.acked != "" {
				accepted[typeURL][name] = e.acked
			}
		}
	}
	return accepted
}

// answeredAll reports whether all resources of the watched type have been sent, and whether the client has ACKed
// or NACKed them. It ignores the removals of clusters that wait for a rejected listener, route or extension.
func (w *watch) answeredAll(c *proxyConfig) bool {
	state := w.syncState(c)
	return state.answered && (state.sent || w.typeURL == xds.ClusterType && state.added && !w.stream.mayRemove(w.typeURL, c))
}

// answeredSubscribed is like answeredAll, but considers only the resources that the client subscribes to.
func (w *watch) answeredSubscribed(c *proxyConfig) bool {
	d := w.stream.desired(w.typeURL, c)
	for name := range w.subscribed.all() {
		e, _ := w.entries.get(name)
		if r := w.wanted(d, name, e); r == nil && e.delivered || r != nil && (e.sent != r.Version || !e.answered(r.Version)) {
			return false
		}
	}
	return true
}

// onlyRetrying reports whether every outstanding response only resends a version that the client has rejected.
func (w *watch) onlyRetrying() bool {
	for _, r := range w.outstanding {
		if len(r.resources) != 1 || len(r.removed) > 0 {
			return false
		}
		if e, _ := w.entries.get(r.resources[0].Name); !e.rejected(r.resources[0].Version) {
			return false
		}
	}
	return true
}

// restStatus returns the value of ProxyStatus.Rest. p.mu must be held.
func (p *proxy) restStatus() *RestStatus {
	if len(p.nacks) == 0 || len(p.nacks) >= maxNacks {
		return nil
	}
	return &RestStatus{Acked: p.rest.acked.export(), Enforced: p.rest.enforced.export()}
}
