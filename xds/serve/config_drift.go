package serve

import (
	"slices"

	"github.com/ztmesh/ztmesh/xds"
)

// LiveConfig is the active configuration that an agent has read from its proxy's admin interface. It may
// differ from the configuration that was sent.
type LiveConfig struct {
	Digests  map[string]string            // xds.Digest of the listeners and of the clusters, by type URL
	Versions map[string]map[string]string // type URL → name → version, for routes, extensions and runtime layers
	Warming  []string                     // names of resources that are not active yet
}

// These constants limit the list of configuration differences that is stored for each proxy. They cap the
// number of entries and the length of each name.
const (
	maxDiffers     = 20
	maxDiffersName = 256 // bytes
)

// SetAgentConnected records whether an instance's agent is connected and able to confirm the active
// configuration. The call has no effect if the instance has no stream.
func (f *Fleet) SetAgentConnected(instance string, connected bool) {
	if p := f.find(instance); p != nil {
		p.mu.Lock()
		changed := p.hasAgent != connected
		p.hasAgent = connected
		p.mu.Unlock()
		if changed {
			p.markChanged()
			f.notify()
		}
	}
}

// SetNotListening records the served ports whose application is not listening, as reported by an instance's agent. The
// call has no effect if the instance has no stream.
func (f *Fleet) SetNotListening(instance string, ports []string) {
	var names []string
	for _, name := range ports[:min(len(ports), maxDiffers)] {
		names = append(names, sanitize(name[:min(len(name), maxDiffersName)]))
	}
	if p := f.find(instance); p != nil {
		p.mu.Lock()
		changed := !slices.Equal(p.notListening, names)
		p.notListening = names
		p.mu.Unlock()
		if changed {
			p.markChanged()
			f.notify()
		}
	}
}

// SetInterceptionError records why an instance's agent cannot install its interception rules. No revision counts as enforced
// until an empty message has cleared the error and the agent has confirmed the configuration again. The call has no effect if the instance has no stream.
func (f *Fleet) SetInterceptionError(instance, message string) {
	p := f.find(instance)
	if p == nil {
		return
	}
	message = sanitize(message)
	p.mu.Lock()
	changed := p.interceptionError != message
	if p.interceptionError = message; changed && message != "" {
		p.enforced, p.rest.enforced = progress{}, progress{}
	}
	p.mu.Unlock()
	if changed {
		p.markChanged()
		f.notify()
	}
}

// SetWithheld records the documents that an instance's resources lack. Call it before the resources are set, so that no status
// confirms them without the list. The call has no effect if the instance has no stream.
func (f *Fleet) SetWithheld(instance string, documents []xds.Source) {
	p := f.find(instance)
	if p == nil {
		return
	}
	p.mu.Lock()
	changed := !slices.Equal(p.withheld, documents)
	p.withheld = documents
	p.mu.Unlock()
	if changed {
		p.markChanged()
		f.notify()
	}
}

// Unconfirmed reports whether an instance's configuration is awaiting confirmation. In that state, the proxy
// has ACKed the entire configuration, except for any resources that it rejects, but the agent has not yet
// confirmed that the configuration is active. The returned number identifies the ACK and must be passed to
// Confirm. The same applies to an earlier revision if the proxy lacks only newer endpoints.
func (f *Fleet) Unconfirmed(instance string) (ack uint64, ok bool) {
	p := f.find(instance)
	if p == nil {
		return 0, false
	}
	newest := f.revision.Load()
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.askedAck, p.askedRevision = p.ackCount, 0; p.acked.current {
		p.askedRevision = newest
	} else if p.lacksOnlyEndpoints {
		p.askedRevision = p.acked.revision
	}
	acked, enforced := p.confirmable()
	return p.ackCount, !enforced.current && (acked.current || p.askedRevision > p.enforced.revision)
}

// confirmable returns the progress that the agent can confirm. While the proxy rejects resources, that is its
// progress on the remaining resources. p.mu must be held.
func (p *proxy) confirmable() (acked, enforced *progress) {
	if !p.acked.current && len(p.nacks) > 0 {
		return &p.rest.acked, &p.rest.enforced
	}
	return &p.acked, &p.enforced
}

// Confirm compares an instance's live configuration with its desired configuration. If they match, Confirm
// marks the configuration as enforced. It reports whether the instance enforces the desired configuration.
// If the proxy rejects some resources, Confirm considers only the others (see ProxyStatus.Rest).
//
// The ack parameter is the number returned by the Unconfirmed method, and identifies the ACK to confirm. The
// agent must have read the live configuration after that ACK. If the ACK is out of date, for example because
// the desired configuration has changed since then, Confirm returns false. If only endpoints have changed, it
// still confirms the revision of the ACK.
func (f *Fleet) Confirm(instance string, ack uint64, live LiveConfig) bool {
	p := f.find(instance)
	if p == nil {
		return false
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	acked, enforced := p.confirmable()
	if p.ackCount != ack || !acked.current {
		f.confirmEarlier(p, ack, live)
		return false
	}
	if enforced.current {
		return true
	}
	differs := p.differences(live, &f.clusters)
	if len(differs) == 0 {
		enforced.start(f.cfg.Now())
	}
	if len(differs) == 0 || !slices.Equal(differs, p.differs) {
		p.differs = differs
		p.markChanged()
		f.notify()
	}
	return enforced.current
}

// The differences method compares a live configuration with the configuration that the proxy has ACKed. The
// result names each resource that is still warming. It also names each resource type that has missing or
// outdated resources, and those resources too if the agent reports their versions. p.mu must be held.
func (p *proxy) differences(r LiveConfig, shared *sharedClusters) (out []string) {
	if p.interceptionError != "" {
		return []string{"interception rules"}
	}
	for _, name := range r.Warming[:min(len(r.Warming), maxDiffers)] {
		out = append(out, sanitize(name[:min(len(name), maxDiffersName)]))
	}
	if p.config.resources == nil {
		return append(out, "everything")
	}
	// Envoy reports exactly the listeners and clusters that are active, with no extras. One digest per type
	// is therefore enough to compare them with the desired resources.
	for _, typeURL := range []string{xds.ListenerType, xds.ClusterType} {
		if r.Digests[typeURL] != p.ackedDigest(typeURL, shared) {
			out = append(out, typeLabel(typeURL)+"s")
		}
	}
	// For routes, extensions and gates, ignore any extra resources, because Envoy also reports resources that
	// only draining listeners use.
	var inactive missingResources
	for _, typeURL := range []string{xds.RouteType, xds.ExtensionType, xds.RuntimeType} {
		for name, version := range p.ackedVersions(typeURL) {
			if r.Versions[typeURL][name] != version && !rejects(p.nacks, typeURL, name) {
				out = append(out, typeLabel(typeURL)+"s")
				inactive.add(notActive, typeURL, name)
			}
		}
	}
	slices.Sort(out)
	return append(slices.Compact(out), inactive.describe()...)
}

// ackedDigest returns the xds.Digest of ackedVersions. p.mu must be held.
func (p *proxy) ackedDigest(typeURL string, shared *sharedClusters) string {
	resources := (*p.config.resources)[typeURL]
	if typeURL != xds.ClusterType || !p.acked.current || len(resources) <= maxIndexedClusters {
		return xds.Digest(p.ackedVersions(typeURL))
	}
	if generation := p.config.generations[typeIndex(typeURL)]; p.clusterDigest.generation != generation {
		p.clusterDigest = digest{generation, shared.digest(resources)}
	}
	return p.clusterDigest.value
}

// digest is the xds.Digest of one generation of a resource type.
type digest struct {
	generation uint64
	value      string
}

// ackedVersions returns the versions of the resources of one type that the proxy has ACKed, by name. p.mu must be
// held.
func (p *proxy) ackedVersions(typeURL string) map[string]string {
	if !p.acked.current && !p.lacksOnlyEndpoints {
		return p.rest.accepted[typeURL]
	}
	desired := (*p.config.resources)[typeURL]
	if typeURL == xds.RuntimeType {
		desired = p.config.gates
	}
	versions := make(map[string]string, len(desired))
	for name, res := range desired {
		versions[name] = res.Version
	}
	return versions
}
