package serve

import (
	"strings"

	"github.com/ztmesh/ztmesh/xds"
)

// syncState summarizes the client's progress on one resource type.
type syncState struct {
	generation uint64 // the type's generation (see proxyConfig.generations); 0 if not computed
	sent       bool   // all resources and removals have been sent
	added      bool   // all resources have been sent, but removals may be pending
	answered   bool   // the client has accepted or rejected every resource
	synced     bool   // the client has ACKed exactly the configured resources, and no response is outstanding
}

// syncState returns the client's progress on a resource type. A type that the client has never requested is
// in sync only if there are no resources of that type to send.
func (s *stream) syncState(typeURL string, c *proxyConfig) syncState {
	d, w := s.desired(typeURL, c), s.watches[typeIndex(typeURL)]
	switch {
	case !d.configured:
		return syncState{}
	case w == nil:
		none := len(d.resources) == 0
		return syncState{sent: none, added: none, answered: none, synced: none}
	}
	return w.syncState(c)
}

// syncState returns the client's progress on the watched resource type. The result is needed after every ACK,
// so it is cached until the state changes.
func (w *watch) syncState(c *proxyConfig) syncState {
	generation := c.generations[typeIndex(w.typeURL)]
	if w.cached.generation == generation {
		return w.cached
	}
	d := w.stream.desired(w.typeURL, c)
	sent, acked, answered := true, true, true
	exact := true // the client has no other resources
	check := func(name string, r *xds.Resource) {
		e, known := w.entries.get(name)
		sent = sent && known && e.sent == e.toSend(r).Version
		acked = acked && known && e.acked == r.Version
		answered = answered && known && e.answered(r.Version)
	}
	switch w.typeURL {
	case xds.EndpointType, xds.SecretType:
		// A proxy needs only the endpoints and secrets that its clusters and listeners refer to.
		for name := range w.unsettled(c) {
			if r := d.get(name); r != nil {
				check(name, r)
			} else if w.typeURL == xds.SecretType && !mayOutliveListener(name) || !d.configured {
				exact = false // the client subscribes to a resource that does not exist
			}
		}
	default:
		w.stream.followClusters(c)
		for name := range w.entries.mayLack(d.resources) {
			if r := d.resources[name]; r != nil {
				check(name, r)
			}
		}
		for name, e := range w.entries.allExcept(d.resources) {
			if d.resources[name] != nil || !e.delivered {
				continue
			}
			if r := w.wanted(d, name, e); r != nil {
				check(name, r)
			} else {
				exact = false
			}
		}
	}
	if done := sent && acked && len(w.outstanding) == 0; done && w.typeURL == xds.EndpointType {
		w.shareEndpoints(d)
	} else if done {
		w.entries.compact(d.resources)
		w.subscribed.compact(d.resources)
	}
	w.cached = syncState{generation, sent && exact, sent, answered, acked && exact && len(w.outstanding) == 0}
	if w.typeURL == xds.EndpointType && w.cached.sent && w.cached.synced && w.sentGeneration == generation {
		w.settled, w.touched = generation, nil
	}
	return w.cached
}

// mayOutliveListener reports whether a client may legitimately stay subscribed to the named secret after the
// secret has been removed. The result is true for the secrets of server-first ports (see xds.PeersSecret).
// When such a port's listener is removed, Envoy stays subscribed to the secret until the listener's
// connections have drained.
//
// The server always sets such a secret before the listener that uses it. A subscription to a missing one
// therefore comes from a draining listener, and never from a new listener that is waiting for its secret. The same
// holds for the secret of a credential and the cluster that uses it, and for a gateway's public certificate and its
// filter chain.
func mayOutliveListener(secret string) bool {
	return strings.HasPrefix(secret, xds.PeersSecret("")) || xds.IsCredentialSecret(secret) || strings.HasPrefix(secret, xds.PublicSecretPrefix)
}

// acceptedTrust returns the version of the trust bundle in configuration c. It returns "" until the client
// has ACKed all secrets in that configuration.
func (s *stream) acceptedTrust(c *proxyConfig) string {
	if bundle := c.secrets[xds.BundleSecret]; bundle != nil && (s.watches[typeIndex(xds.SecretType)] == nil || s.syncState(xds.SecretType, c).synced) {
		return bundle.Version
	}
	return ""
}

// mustWatch reports whether the client has to request a resource type in order to get configuration c.
func (s *stream) mustWatch(typeURL string, c *proxyConfig) bool {
	return typeURL != xds.EndpointType && typeURL != xds.SecretType && len(s.desired(typeURL, c).resources) > 0
}

// syncedWith reports whether all resources in c have been sent on this stream, and whether the client has
// ACKed all of them.
func (s *stream) syncedWith(c *proxyConfig) (sent, acked bool) { return s.syncedExcept(c, nil) }

// syncedExcept is like syncedWith, but ignores one watch, which may be nil.
func (s *stream) syncedExcept(c *proxyConfig, ignored *watch) (sent, acked bool) {
	if c.resources == nil || c.then != nil || len(c.lifts) > 0 {
		return false, false
	}
	sent, acked = true, true
	for i, w := range s.watches {
		typeURL := servedTypes[i]
		if w == nil {
			if s.mustWatch(typeURL, c) {
				return false, false
			}
			continue
		}
		if w != ignored {
			state := w.syncState(c)
			sent, acked = sent && state.sent, acked && state.synced
		}
	}
	return sent, acked
}
