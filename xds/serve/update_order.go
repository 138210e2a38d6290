package serve

import (
	"github.com/ztmesh/ztmesh/internal/wire/formername"
	"github.com/ztmesh/ztmesh/xds"
)

// servedTypes lists the supported resource types in the order in which updates are sent. Types that can
// revoke access come first. Among the remaining types, dependencies come before the types that refer to them.
var servedTypes = [...]string{
	xds.RuntimeType, xds.ExtensionType, xds.SecretType,
	xds.ClusterType, xds.EndpointType, xds.ListenerType, xds.RouteType,
}

// typeIndex returns the index of a supported resource type in servedTypes. The same index applies to all
// other per-type arrays.
func typeIndex(typeURL string) int {
	switch typeURL {
	case xds.RuntimeType:
		return 0
	case xds.ExtensionType:
		return 1
	case xds.SecretType:
		return 2
	case xds.ClusterType:
		return 3
	case xds.EndpointType:
		return 4
	case xds.ListenerType:
		return 5
	case xds.RouteType:
		return 6
	}
	panic("serve: " + typeURL + " is not a supported resource type")
}

// typeLabel returns the name of a type for metrics and logs, or "" if it is not supported.
func typeLabel(typeURL string) string {
	switch typeURL {
	case xds.ListenerType:
		return "listener"
	case xds.ClusterType:
		return "cluster"
	case xds.RouteType:
		return "route"
	case xds.EndpointType:
		return "endpoint"
	case xds.ExtensionType:
		return "extension"
	case xds.RuntimeType:
		return "runtime"
	case xds.SecretType:
		return "secret"
	}
	return ""
}

// maxOutstanding returns how many responses of a resource type may be awaiting an ACK at the same time. The
// limit is 1, except for two types:
//   - Clusters: Envoy does not ACK a CDS response while a cluster is warming. A cluster whose dependencies
//     never arrive warms forever, so the server must be able to send a corrected version without waiting for
//     the ACK.
//   - Extensions: each extension is sent in its own response, so a limit of 1 would make each extension wait
//     for the ACK of the previous one.
func maxOutstanding(typeURL string) int {
	switch typeURL {
	case xds.ClusterType:
		return 8
	case xds.ExtensionType:
		return 64
	}
	return 1
}

// The desired type holds the resources of one type that a proxy should have. EDS is a special case, because a
// proxy should have the endpoints of each of its clusters. For EDS, the resources field therefore holds the
// proxy's clusters, and the endpoints field supplies their endpoints.
type desired struct {
	configured bool // false if the resources have not been set yet, in which case nothing is sent
	resources  map[string]*xds.Resource
	former     map[string]*xds.Resource // see formername.Type
	endpoints  *endpoints
	instance   string
	zone       string
	filter     xds.EndpointFilter
}

// get returns a resource, or nil if the proxy should not have it.
func (d desired) get(name string) *xds.Resource {
	r := d.resources[name]
	if r == nil || d.endpoints == nil {
		return r
	}
	if !d.configured {
		return nil
	}
	return d.endpoints.get(name, d.zone, d.filter, r.Arrangement(d.instance))
}

// wanted is like desired.get, but replaces a removed resource that the client would otherwise keep using.
func (w *watch) wanted(d desired, name string, e entry) *xds.Resource {
	if r := d.get(name); r != nil || !e.delivered {
		return r
	}
	if r := d.former[name]; r != nil && r.Type == w.typeURL { // a listener and its routes have the same name
		return r
	}
	return xds.Replacement(w.typeURL, name)
}

// The desired method returns the resources of one type that the stream may access. No other code decides
// which resources a stream may access.
func (s *stream) desired(typeURL string, c *proxyConfig) desired {
	switch typeURL {
	case xds.SecretType:
		return desired{configured: c.secrets != nil, resources: c.secrets}
	case xds.RuntimeType:
		return desired{configured: c.gates != nil, resources: c.gates}
	}
	if c.resources == nil {
		return desired{}
	}
	if typeURL == xds.EndpointType {
		e := &s.fleet.endpoints
		return desired{configured: e.ready(), resources: (*c.resources)[xds.ClusterType], endpoints: e, instance: s.proxy.instance, zone: c.zone, filter: c.filter}
	}
	return desired{configured: true, resources: (*c.resources)[typeURL], former: (*c.resources)[formername.Type]}
}

// mayAdd reports whether resources of the given type may be sent yet. Listeners and routes refer to clusters,
// so they wait until the proxy has ACKed or NACKed every cluster. Envoy ACKs a cluster only after the cluster
// has warmed. Extensions wait only if they call a cluster themselves (see mayCall).
//
// A NACK also ends the wait, so that one invalid cluster does not delay unrelated resources. Resources that
// refer to the rejected cluster use its old version or fail.
func (s *stream) mayAdd(typeURL string, c *proxyConfig) bool {
	switch typeURL {
	case xds.ListenerType, xds.RouteType:
		return s.syncState(xds.ClusterType, c).answered
	}
	return true
}

// mayCall reports whether the named resource may be sent yet. An extension (an ECDS filter) that calls a
// cluster is held back until the proxy has ACKed or NACKed that cluster. If the extension arrived before the
// cluster, its calls would fail and it would deny all requests. The extension's old version stays active in
// the meantime.
//
// After a port was renamed, the filters that select a target for intercepted connections also wait for the clusters and routes
// of the new targets.
func (s *stream) mayCall(typeURL, name string, c *proxyConfig) bool {
	if typeURL != xds.ExtensionType || c.resources == nil {
		return true
	}
	if (*c.resources)[formername.Type] != nil && (name == xds.PeersName || name == xds.DialedTargetsName) {
		e, _ := s.watches[typeIndex(typeURL)].entries.get(name)
		return !e.delivered || s.syncState(xds.ClusterType, c).answered && s.syncState(xds.RouteType, c).answered
	}
	called := (*c.resources)[xds.ClusterType][xds.CalledCluster(name)]
	if called == nil {
		return true
	}
	w := s.watches[typeIndex(xds.ClusterType)]
	if w == nil {
		return false
	}
	e, known := w.entries.get(called.Name)
	return known && e.answered(called.Version)
}

// mayRemove reports whether the server may send removals for a resource type yet. Cluster removals wait until
// the proxy has ACKed the latest listeners, routes and extensions, because older versions of those resources
// may still refer to a removed cluster. The server never sends removals for endpoints, because Envoy removes
// endpoints together with their cluster.
func (s *stream) mayRemove(typeURL string, c *proxyConfig) bool {
	switch typeURL {
	case xds.ClusterType:
		return s.syncState(xds.ListenerType, c).synced && s.syncState(xds.RouteType, c).synced &&
			s.syncState(xds.ExtensionType, c).synced
	case xds.EndpointType:
		return false
	}
	return true
}

// dependentTypes returns the types that may be waiting for an ACK of this type.
func dependentTypes(typeURL string) []string {
	switch typeURL {
	case xds.ClusterType:
		return []string{xds.ExtensionType, xds.ListenerType, xds.RouteType}
	case xds.ExtensionType, xds.ListenerType:
		return []string{xds.ClusterType}
	case xds.RouteType:
		return []string{xds.ExtensionType, xds.ClusterType}
	}
	return nil
}

// resendEndpoints resends the endpoints of every cluster that has changed. The resend is needed because Envoy
// waits for the endpoints of a rebuilt cluster without requesting them again.
func (s *stream) resendEndpoints(clusters *response) {
	w := s.watches[typeIndex(xds.EndpointType)]
	if w == nil {
		return
	}
	for _, r := range clusters.resources {
		if w.entries.has(r.Name) {
			w.entries.edit(r.Name).sent = ""
			w.sentGeneration, w.cached = 0, syncState{}
			w.unsettle(r.Name)
		}
	}
	s.wakeHeldBack(xds.EndpointType)
}

// resendToWarmingClusters does the work of resendEndpoints for the clusters that changed before the stream had its
// watch for endpoints. A reconnecting Envoy reports that it has the endpoints of these clusters, but still waits for them.
func (s *stream) resendToWarmingClusters(w *watch) {
	clusters := s.watches[typeIndex(xds.ClusterType)]
	for name := range w.subscribed.all() {
		// Envoy requests clusters first, unless a cluster from an earlier stream is still warming. That can be any cluster.
		warming := clusters == nil
		if !warming {
			e, _ := clusters.entries.get(name)
			warming = e.sent != e.acked
		}
		if warming && w.entries.has(name) {
			w.entries.edit(name).sent = ""
		}
	}
}
