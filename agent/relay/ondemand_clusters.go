package relay

import (
	"context"
	"log/slog"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"

	"github.com/ztmesh/ztmesh/xds"
)

// ownNonce starts the nonce of every response that a demand creates itself.
const ownNonce = "on-demand/"

// A demand withholds clusters from Envoy until Envoy asks for them, on one ADS stream. To the server and to the
// store, it looks like an Envoy that loads everything: it accepts the withheld clusters and subscribes to their
// endpoints. It can therefore answer Envoy's requests without a server.
type demand struct {
	call     *envoyCall
	store    *store
	log      *slog.Logger
	preload  int           // see Config.Preload
	incoming chan received // Envoy's requests
	wake     chan struct{} // signals an addition to requests or responses

	mu        sync.Mutex                 // guards the following fields, and is held while a response is written
	ports     map[string]bool            // the marked clusters that use EDS, which are the ones that Envoy health-checks
	listed    map[string]bool            // the content of xds.PreloadListName; nil if there is no such list
	clusters  map[string]optionalCluster // the clusters that this stream has withheld, even if Envoy has loaded them since
	groups    map[string]string          // the results of xds.OnDemandGroup that are not empty, by cluster
	loaded    map[string]bool            // the clusters that Envoy has or waits for; true if it has subscribed to the name
	started   bool                       // Envoy has sent its first request for clusters
	complete  bool                       // the clusters field lacks no cluster
	endpoints endpointCache
	requests  []*discoveryv3.DeltaDiscoveryRequest  // not yet returned by receive
	responses []*discoveryv3.DeltaDiscoveryResponse // not yet written to Envoy
	nonce     int
}

// optionalCluster is a cluster that the server has marked for loading on demand.
type optionalCluster struct {
	resource  *discoveryv3.Resource
	endpoints string // empty if the cluster does not use EDS
}

// received is the result of reading one request.
type received struct {
	request *discoveryv3.DeltaDiscoveryRequest
	err     error
}

// newDemand returns the demand for a stream. It reads Envoy's requests until the stream or ctx ends.
func newDemand(ctx context.Context, c *envoyCall, s *store, cfg Config) *demand {
	d := &demand{
		call: c, store: s, log: cfg.Logger, preload: cfg.Preload, incoming: make(chan received), wake: make(chan struct{}, 1),
		ports: map[string]bool{}, clusters: map[string]optionalCluster{}, loaded: map[string]bool{}, endpoints: newEndpointCache(),
		groups: map[string]string{},
	}
	go func() {
		defer close(d.incoming)
		for {
			m, _, err := c.read()
			select {
			case d.incoming <- received{m, err}:
			case <-ctx.Done():
				return
			}
			if err != nil {
				return
			}
		}
	}()
	return d
}

// receive returns the next request for the server or the store. While it waits, it answers Envoy's other requests.
func (d *demand) receive() (*discoveryv3.DeltaDiscoveryRequest, error) {
	for {
		if m, err := d.next(); m != nil || err != nil {
			return m, err
		}
		select {
		case in, open := <-d.incoming:
			if !open {
				return nil, context.Canceled
			}
			if in.err != nil {
				return nil, in.err
			}
			d.handle(in.request)
		case <-d.wake:
		}
	}
}

// The next method writes the queued responses, and returns the first queued request if there is one.
func (d *demand) next() (*discoveryv3.DeltaDiscoveryRequest, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if err := d.flush(); err != nil || len(d.requests) == 0 {
		return nil, err
	}
	m := d.requests[0]
	d.requests = slices.Delete(d.requests, 0, 1)
	return m, nil
}

// flush writes the queued responses. The caller must hold d.mu.
func (d *demand) flush() error {
	responses := d.responses
	d.responses = nil
	for _, m := range responses {
		if err := d.call.write(m, nil); err != nil {
			return err
		}
	}
	return nil
}

// handle answers the parts of a request that concern withheld resources, and queues the rest.
func (d *demand) handle(m *discoveryv3.DeltaDiscoveryRequest) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if strings.HasPrefix(m.ResponseNonce, ownNonce) {
		if m.ErrorDetail != nil {
			d.log.Error("Envoy rejects a resource that it has requested on demand", "type", m.TypeUrl, "error", m.ErrorDetail.Message)
		}
		m.ResponseNonce, m.ErrorDetail = "", nil
	}
	switch m.TypeUrl {
	case xds.ClusterType:
		d.handleClusters(m)
	case xds.EndpointType:
		d.respond(m.TypeUrl, d.deferStandby(d.endpoints.handle(m)), nil)
		if m.Node != nil || m.ResponseNonce != "" || len(m.ResourceNamesSubscribe)+len(m.ResourceNamesUnsubscribe) > 0 {
			d.request(m)
		}
	default:
		d.request(m)
	}
}

// handleClusters answers Envoy's subscriptions to single clusters. The server sees only the wildcard subscription.
func (d *demand) handleClusters(m *discoveryv3.DeltaDiscoveryRequest) {
	first, names := !d.started, m.ResourceNamesSubscribe
	d.started, m.ResourceNamesSubscribe, m.ResourceNamesUnsubscribe = true, nil, nil
	if first || m.ResponseNonce != "" {
		d.request(m)
	}
	if first && len(m.InitialResourceVersions) > 0 {
		d.resume(m.InitialResourceVersions)
	}
	var found []*discoveryv3.Resource
	var missing []string
	for _, name := range names {
		if name == "*" {
			continue
		}
		_, has := d.loaded[name]
		d.loaded[name] = true
		switch c, ok := d.clusters[name]; {
		case ok && (!has || !first):
			found = append(found, c.resource)
		case !ok && !has && d.complete:
			missing = append(missing, name)
		}
	}
	d.respond(m.TypeUrl, append(found, d.loadGroups()...), missing)
}

// The resume method restores the withheld clusters when Envoy reconnects. It adds them to the versions that Envoy
// has, so that the server sends only changes.
func (d *demand) resume(versions map[string]string) {
	for name := range versions {
		d.loaded[name] = false
	}
	d.update(d.store.all(xds.ClusterType), nil, func(string) bool { return false }) // keep withholding whatever Envoy has not loaded
	for name, c := range d.clusters {
		versions[name] = c.resource.Version
	}
	d.complete = d.store.checkUsable() == nil
}

// The update method applies a change of the clusters, and adjusts the subscriptions to their endpoints. It withholds
// each new marked cluster for which the preloads function returns false.
func (d *demand) update(changed []*discoveryv3.Resource, removed []string, preloads func(cluster string) bool) {
	if slices.Contains(removed, xds.PreloadListName) {
		d.listed = nil
	}
	for _, name := range removed {
		delete(d.clusters, name)
		delete(d.ports, name)
		delete(d.groups, name)
	}
	var added []optionalCluster
	for _, r := range changed {
		if r.Name == xds.PreloadListName {
			d.listed = xds.ReadPreloadList(r.Resource)
		}
		endpoints, marked := xds.ReadOnDemand(r.Resource)
		delete(d.ports, r.Name)
		if endpoints != "" {
			d.ports[r.Name] = true
		}
		if group := xds.OnDemandGroup(r.Name, r.Resource); group != "" {
			d.groups[r.Name] = group
		}
		_, known := d.clusters[r.Name]
		switch _, loaded := d.loaded[r.Name]; {
		case !marked:
			delete(d.clusters, r.Name)
		case known:
			d.clusters[r.Name] = optionalCluster{r, endpoints}
		case !loaded:
			added = append(added, optionalCluster{r, endpoints})
		}
	}
	for _, c := range added {
		if !preloads(c.resource.Name) {
			d.clusters[c.resource.Name] = c
		}
	}
	if m := d.endpoints.follow(d.clusters); m != nil {
		d.request(m)
	}
}

// preloads reports whether Envoy should get a marked cluster before the first call to it.
func (d *demand) preloads(cluster string) bool {
	if d.listed != nil && d.ports[cluster] {
		return d.listed[cluster] && len(d.listed) <= d.preload
	}
	return cluster != xds.PreloadListName && len(d.ports) <= d.preload
}

// send writes a response to Envoy, without the resources that Envoy does not need.
func (d *demand) send(m *discoveryv3.DeltaDiscoveryResponse, raw []byte) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if err := d.flush(); err != nil { // a queued response must not overwrite a newer one
		return err
	}
	if m.TypeUrl != xds.ClusterType && m.TypeUrl != xds.EndpointType {
		return d.call.write(m, raw)
	}
	out := &discoveryv3.DeltaDiscoveryResponse{TypeUrl: m.TypeUrl, Nonce: m.Nonce, SystemVersionInfo: m.SystemVersionInfo, ControlPlane: m.ControlPlane}
	if m.TypeUrl == xds.ClusterType {
		out.Resources, out.RemovedResources = d.filterClusters(m), m.RemovedResources
		return d.call.write(out, nil)
	}
	out.Resources, out.RemovedResources = d.endpoints.filter(m)
	if !d.endpoints.started { // Envoy ignores a type that it has never requested
		d.request(&discoveryv3.DeltaDiscoveryRequest{TypeUrl: m.TypeUrl, ResponseNonce: m.Nonce})
		return nil
	}
	out.Resources = d.deferStandby(out.Resources)
	return d.call.write(out, nil)
}

// standbyDelay is long enough for Envoy to fetch a new cluster's secrets, and then to begin its first health checks.
const standbyDelay = 250 * time.Millisecond

// deferStandby removes the standby instances from the first endpoints of each cluster, and sends the complete endpoints a little
// later. Envoy holds the calls to a new cluster until it has checked the health of all its first endpoints, which takes seconds for a
// dead machine. The caller must hold d.mu.
func (d *demand) deferStandby(resources []*discoveryv3.Resource) []*discoveryv3.Resource {
	e := &d.endpoints
	for n, r := range resources {
		if !e.warming[r.Name] {
			continue
		}
		delete(e.warming, r.Name)
		rest := xds.WithoutStandby(r.Resource)
		if rest == nil {
			continue
		}
		resources[n], e.deferred[r.Name] = &discoveryv3.Resource{Name: r.Name, Version: r.Version + "/warming", Resource: rest}, r
		time.AfterFunc(standbyDelay, func() {
			d.mu.Lock()
			defer d.mu.Unlock()
			if e.deferred[r.Name] == r {
				delete(e.deferred, r.Name)
				d.respond(xds.EndpointType, []*discoveryv3.Resource{r}, nil)
			}
		})
	}
	return resources
}

// filterClusters records a response, and returns the clusters in it that Envoy must receive.
func (d *demand) filterClusters(m *discoveryv3.DeltaDiscoveryResponse) (out []*discoveryv3.Resource) {
	d.update(m.Resources, m.RemovedResources, d.preloads)
	d.complete = true
	for _, name := range m.RemovedResources {
		if !d.loaded[name] { // Envoy keeps a subscription, and does not ask again if the cluster returns
			delete(d.loaded, name)
		}
	}
	for _, r := range m.Resources {
		_, withheld := d.clusters[r.Name]
		if subscribed, loaded := d.loaded[r.Name]; loaded || !withheld {
			d.loaded[r.Name] = subscribed
			out = append(out, r)
		}
	}
	for name, c := range d.clusters { // for example, a permanent grant has replaced a temporary one
		if _, loaded := d.loaded[name]; !loaded && d.preloads(name) {
			d.loaded[name] = false
			out = append(out, c.resource)
		}
	}
	return append(out, d.loadGroups()...)
}

// loadGroups returns the withheld clusters whose group has a cluster that Envoy has or waits for. It records them as loaded.
func (d *demand) loadGroups() (out []*discoveryv3.Resource) {
	used := map[string]bool{}
	for backend, group := range d.groups {
		_, hasBackend := d.loaded[backend]
		if _, hasGroup := d.loaded[group]; hasBackend || hasGroup {
			used[group] = true
		}
	}
	for backend, group := range d.groups {
		for _, name := range []string{backend, group} {
			c, withheld := d.clusters[name]
			if _, loaded := d.loaded[name]; used[group] && withheld && !loaded {
				d.loaded[name], out = false, append(out, c.resource)
			}
		}
	}
	return out
}

// request queues a request for the server or the store. The caller must hold d.mu.
func (d *demand) request(m *discoveryv3.DeltaDiscoveryRequest) {
	d.requests = append(d.requests, m)
	d.signal()
}

// The respond method queues a response for Envoy, unless it would be empty. The caller must hold d.mu.
func (d *demand) respond(typeURL string, resources []*discoveryv3.Resource, removed []string) {
	if len(resources)+len(removed) == 0 {
		return
	}
	d.nonce++
	d.responses = append(d.responses, &discoveryv3.DeltaDiscoveryResponse{
		TypeUrl: typeURL, Nonce: ownNonce + strconv.Itoa(d.nonce), Resources: resources, RemovedResources: removed,
	})
	d.signal()
}

func (d *demand) signal() {
	select {
	case d.wake <- struct{}{}:
	default:
	}
}

// Withheld returns the versions of the clusters that the relay holds ready for Envoy, by name. Envoy has not loaded
// them.
func (r *Relay) Withheld() map[string]string {
	d := r.demand.Load()
	if d == nil {
		return nil
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	out := map[string]string{}
	for name, c := range d.clusters {
		if _, loaded := d.loaded[name]; !loaded {
			out[name] = c.resource.Version
		}
	}
	return out
}

// Load sends a withheld cluster to Envoy, and reports whether the cluster was withheld. It does not wait for Envoy.
func (r *Relay) Load(cluster string) bool {
	d := r.demand.Load()
	if d == nil {
		return false
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	c, withheld := d.clusters[cluster]
	if _, loaded := d.loaded[cluster]; loaded || !withheld {
		return false
	}
	d.loaded[cluster] = false
	d.respond(xds.ClusterType, append(d.loadGroups(), c.resource), nil)
	return true
}

// endpointCache holds the endpoints of the clusters that load on demand. The stream subscribes to every name that
// Envoy watches or that the cache follows.
type endpointCache struct {
	followed map[string]*discoveryv3.Resource // nil until the endpoints arrive
	watched  map[string]bool                  // Envoy's subscriptions
	warming  map[string]bool                  // the subscriptions for which Envoy has no endpoints yet
	deferred map[string]*discoveryv3.Resource // the complete endpoints, while Envoy has them without the standby instances
	started  bool                             // Envoy has sent a request for endpoints
}

func newEndpointCache() endpointCache {
	return endpointCache{
		followed: map[string]*discoveryv3.Resource{}, watched: map[string]bool{}, warming: map[string]bool{}, deferred: map[string]*discoveryv3.Resource{},
	}
}

// follow makes the cache follow the endpoints of exactly the given clusters. It returns the request that changes the
// stream's subscriptions accordingly, or nil if none is needed.
func (e *endpointCache) follow(clusters map[string]optionalCluster) *discoveryv3.DeltaDiscoveryRequest {
	m := &discoveryv3.DeltaDiscoveryRequest{TypeUrl: xds.EndpointType}
	next := make(map[string]*discoveryv3.Resource, len(clusters))
	for _, c := range clusters {
		if c.endpoints != "" {
			next[c.endpoints] = e.followed[c.endpoints]
		}
	}
	for name := range next {
		if _, had := e.followed[name]; !had && !e.watched[name] {
			m.ResourceNamesSubscribe = append(m.ResourceNamesSubscribe, name)
		}
	}
	for name := range e.followed {
		if _, has := next[name]; !has && !e.watched[name] {
			m.ResourceNamesUnsubscribe = append(m.ResourceNamesUnsubscribe, name)
		}
	}
	e.followed = next
	if len(m.ResourceNamesSubscribe)+len(m.ResourceNamesUnsubscribe) == 0 {
		return nil
	}
	return m
}

// handle records one of Envoy's requests, and returns the requested endpoints that the cache has. It removes from the
// request whatever must not reach the server.
func (e *endpointCache) handle(m *discoveryv3.DeltaDiscoveryRequest) (found []*discoveryv3.Resource) {
	e.started = true
	m.ResourceNamesUnsubscribe = slices.DeleteFunc(m.ResourceNamesUnsubscribe, func(name string) bool {
		delete(e.watched, name)
		delete(e.warming, name)
		delete(e.deferred, name)
		_, followed := e.followed[name]
		return followed
	})
	m.ResourceNamesSubscribe = slices.DeleteFunc(m.ResourceNamesSubscribe, func(name string) bool {
		if _, has := m.InitialResourceVersions[name]; !has && !e.watched[name] {
			e.warming[name] = true
		}
		e.watched[name] = true
		r := e.followed[name]
		if r != nil {
			found = append(found, r)
		}
		return r != nil
	})
	return found
}

// filter records a response, and returns the changes in it that Envoy watches.
func (e *endpointCache) filter(m *discoveryv3.DeltaDiscoveryResponse) (changed []*discoveryv3.Resource, removed []string) {
	record := func(name string, r *discoveryv3.Resource) (watched bool) {
		if _, followed := e.followed[name]; followed {
			e.followed[name] = r
		}
		delete(e.deferred, name)
		return e.watched[name]
	}
	for _, name := range m.RemovedResources {
		if record(name, nil) {
			removed = append(removed, name)
		}
	}
	for _, r := range m.Resources {
		if record(r.Name, r) {
			changed = append(changed, r)
		}
	}
	return changed, removed
}
