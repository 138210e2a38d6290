package serve

import (
	"cmp"
	"iter"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	statuspb "google.golang.org/genproto/googleapis/rpc/status"

	"github.com/ztmesh/ztmesh/xds"
)

// A watch holds the state of one resource type on one stream. It tracks the subscriptions and the versions
// that were sent and ACKed. The stream's mutex guards all fields, except where noted.
type watch struct {
	stream  *stream
	typeURL string

	wildcard         bool           // the client wants all resources
	implicitWildcard bool           // the client has never named a resource, which implies a wildcard for listeners and clusters
	subscribed       nameSet        // by name
	entries          entries        // tracks only subscribed resources
	outstanding      []*response    // sent, but neither ACKed nor NACKed yet
	inFlight         map[string]int // extensions only: the number of outstanding responses that contain each name; nil if none
	responded        bool           // the client has received a first response, or needs none

	// sentGeneration is the newest fully sent generation of this resource type (see proxyConfig.generations).
	// A generation is fully sent when none of its resources is being held back. The value is 0 until the
	// first generation is fully sent.
	sentGeneration uint64
	cached         syncState           // cached; see syncState
	touched        map[string]struct{} // see unsettle
	// The settled field is a generation at which the client had ACKed all endpoints that it subscribes to. It is 0 if there is no
	// such generation, or if the watch is for another resource type.
	settled uint64
	// ackedRevision is the newest revision whose endpoints the client has ACKed; see noteRevision.
	ackedRevision uint64

	snapshot *endpointSnapshot // holds entries.shared after shareEndpoints; may be nil
	unshared int               // the smallest number of overrides since the snapshot last changed

	pending bool        // guarded by proxy.mu: the watch is in stream.pending
	urgent  atomic.Bool // written under proxy.mu: the watch has a Block or a logout to send
}

// response is the content of one response.
type response struct {
	resources  []*xds.Resource
	removed    []string
	complete   bool   // nothing else needs to be sent
	generation uint64 // the type's generation
	revision   uint64 // see noteRevision; may be 0
	nonce      string // empty until the response is sent
}

// wildcard is the name that subscribes to everything.
const wildcard = "*"

// newWatch creates a watch when a stream first requests a resource type. The request lists the resource
// versions that the client already has, and the watch treats those versions as ACKed. Doing so is safe
// because versions are content hashes, so a listed version identifies exactly the content that the client
// has.
func newWatch(s *stream, r *discoveryv3.DeltaDiscoveryRequest) *watch {
	w := &watch{stream: s, typeURL: r.GetTypeUrl()}
	switch w.typeURL {
	case xds.ListenerType, xds.ClusterType: // for these types, an empty list of names subscribes to all resources
		w.implicitWildcard = true
		w.wildcard = len(r.GetResourceNamesSubscribe()) == 0
	}
	w.updateNames(r)
	w.responded = !w.wildcard
	for name, version := range r.GetInitialResourceVersions() {
		if w.subscribes(name) {
			name, version = w.intern(name, version)
			*w.entries.edit(name) = entry{sent: version, acked: version, delivered: true}
			w.responded = true
		}
	}
	return w
}

// The intern method returns strings that equal the given resource name and version. Where possible, it
// returns the copies that the proxy's configuration already holds, so that each stream does not keep its own
// copies in memory. If the version is current, it also becomes the base for the resource's next change.
func (w *watch) intern(name, version string) (string, string) {
	desired := w.stream.desired(w.typeURL, w.stream.proxy.currentConfig())
	if r := desired.resources[name]; r != nil {
		name = r.Name
		if r = desired.get(name); r != nil && r.Version == version {
			version = r.Version
			w.stream.encoder.Resume(r)
		}
	}
	return name, version
}

// updateNames applies a request's subscription changes according to the xDS protocol. For listeners and
// clusters, a client that starts without naming any resource has a wildcard subscription. Naming specific
// resources later does not cancel the wildcard. The client must unsubscribe from it explicitly.
func (w *watch) updateNames(r *discoveryv3.DeltaDiscoveryRequest) {
	if w.implicitWildcard && len(r.GetResourceNamesSubscribe()) == 0 {
		return
	}
	w.implicitWildcard = false
	names := w.stream.desired(w.typeURL, w.stream.proxy.currentConfig()).resources
	for _, name := range r.GetResourceNamesSubscribe() {
		if name == wildcard {
			w.wildcard = true
			continue
		}
		if r := names[name]; r != nil {
			name = r.Name // reuse the string instead of keeping one per stream
		}
		w.subscribed.add(name)
	}
	for _, name := range r.GetResourceNamesUnsubscribe() {
		if name == wildcard {
			w.wildcard = false
		}
		w.subscribed.remove(name)
	}
}

// updateSubscription applies the subscription changes in a request. The first request for a resource type is
// handled by newWatch instead. If the client subscribes to a name again, the resource is resent, because a
// client repeats a subscription only after it has dropped the resource.
func (w *watch) updateSubscription(r *discoveryv3.DeltaDiscoveryRequest) {
	if len(r.GetResourceNamesSubscribe())+len(r.GetResourceNamesUnsubscribe()) == 0 {
		return
	}
	w.updateNames(r)
	for _, name := range r.GetResourceNamesUnsubscribe() {
		w.entries.remove(name)
		w.stream.encoder.Unsubscribe(w.typeURL, name)
		delete(w.touched, name)
	}
	for _, name := range r.GetResourceNamesSubscribe() {
		if w.entries.has(name) {
			e := w.entries.edit(name)
			e.sent, e.absent = "", false
		}
		w.unsettle(name)
	}
	w.sentGeneration, w.cached = 0, syncState{}
}

func (w *watch) subscribes(name string) bool {
	return w.wildcard || w.subscribed.has(name)
}

// wakeLocked marks the watch as pending, so that a sender processes it. proxy.mu must be held.
func (w *watch) wakeLocked() {
	if w.pending {
		return
	}
	s := w.stream
	w.pending = true
	s.pending = append(s.pending, w)
	if !s.queued {
		s.queued = true
		s.fleet.senders.enqueue(s)
	}
	if w.urgent.Load() {
		s.fleet.senders.promote(s)
	}
}

// systemVersion returns the system_version_info for a response. For extensions and runtime layers, Envoy's
// admin interface shows only system_version_info, not the resource's own version. Responses of those types
// contain a single resource, so systemVersion returns that resource's version.
func (w *watch) systemVersion(r *response) string {
	if len(r.resources) == 1 && (w.typeURL == xds.ExtensionType || w.typeURL == xds.RuntimeType) {
		return r.resources[0].Version
	}
	return strconv.FormatUint(w.stream.fleet.revision.Load(), 10)
}

// nextResponse returns the next response for this watch, or nil if nothing can be sent yet.
func (w *watch) nextResponse(c *proxyConfig) *response {
	generation := c.generations[typeIndex(w.typeURL)]
	if w.sentGeneration == generation {
		return nil
	}
	d := w.stream.desired(w.typeURL, c)
	if !d.configured || len(w.outstanding) >= maxOutstanding(w.typeURL) {
		return nil
	}
	if !w.stream.mayAdd(w.typeURL, c) {
		return w.removedTCPCalls(d)
	}
	r := &response{generation: generation, complete: true}
	mayRemove := w.stream.mayRemove(w.typeURL, c)
	for name := range w.relevantNames(d, c) {
		e, known := w.entries.get(name)
		want := e.toSend(w.wanted(d, name, e))
		switch {
		case w.inFlight[name] > 0: // wait for the ACK, and then send only the newest version
			r.complete = false
		case want != nil && (!known || e.sent != want.Version || e.resend) && (!w.stream.mayCall(w.typeURL, name, c) || w.awaitsLift(name, c)):
			r.complete = false
		case want != nil && (!known || e.sent != want.Version || e.resend):
			r.resources = append(r.resources, want)
		case want != nil || known && e.absent:
		case known && e.delivered && !mayRemove:
			r.complete = false
		default:
			r.removed = append(r.removed, name)
		}
	}
	slices.SortFunc(r.resources, func(a, b *xds.Resource) int { return cmp.Compare(a.Name, b.Name) })
	slices.Sort(r.removed)
	w.orderExtensions(r, d)
	w.limitResponse(r)
	if len(r.resources)+len(r.removed) > 0 || !w.responded {
		return r
	}
	if r.complete {
		w.sentGeneration = generation
	}
	return nil
}

// countInFlight adjusts the inFlight count of each resource in a response. The adjustment is +1 when the
// response is sent, and -1 when the response is ACKed or NACKed.
func (w *watch) countInFlight(r *response, by int) {
	if w.typeURL != xds.ExtensionType {
		return
	}
	if w.inFlight == nil {
		w.inFlight = map[string]int{}
	}
	note := func(name string) {
		if w.inFlight[name] += by; w.inFlight[name] == 0 {
			delete(w.inFlight, name)
		}
	}
	for _, res := range r.resources {
		note(res.Name)
	}
	for _, name := range r.removed {
		note(name)
	}
	if len(w.inFlight) == 0 {
		w.inFlight = nil
	}
}

// relevantNames yields the names that the client has or subscribes to. It may omit those that the client has ACKed.
func (w *watch) relevantNames(d desired, c *proxyConfig) iter.Seq[string] {
	if !w.wildcard {
		return w.unsettled(c)
	}
	w.stream.followClusters(c)
	return func(yield func(string) bool) {
		for name := range w.entries.mayLack(d.resources) {
			if d.resources[name] != nil && !yield(name) {
				return
			}
		}
		for name := range w.entries.allExcept(d.resources) {
			if d.resources[name] == nil && !yield(name) {
				return
			}
		}
		for name := range w.subscribed.all() {
			if d.resources[name] == nil && !w.entries.has(name) && !yield(name) {
				return
			}
		}
	}
}

// limitResponse removes from response r the resources that must be sent in a separate, later response. Envoy
// ACKs or NACKs a response as a whole, so separate responses reveal which resource it rejects. There are three
// cases:
//   - Each extension needs its own response, unless the client splits it. The deferred extensions are sent
//     immediately after r.
//   - A resource of another type needs its own response if it was part of a rejected response. The deferred
//     resource is sent after r is ACKed.
//   - A resource that has a fallback needs its own response. Envoy would ACK a rejected secret that is resent
//     separately (see canResend), so the fallback would never be sent.
func (w *watch) limitResponse(r *response) {
	n := len(r.resources)
	defer func() { r.complete = r.complete && len(r.resources) == n }()
	if w.typeURL == xds.ExtensionType {
		if len(r.removed) > 0 {
			r.resources = nil // send removals first, because they deny access
		} else if len(r.resources) > 1 {
			r.resources = r.resources[:w.batchSize(r.resources)]
		}
		return
	}
	if len(r.resources) < 2 {
		return
	}
	allowed := make([]*xds.Resource, 0, len(r.resources))
	for _, res := range r.resources {
		if e, _ := w.entries.get(res.Name); !e.isolate && res.Fallback() == nil {
			allowed = append(allowed, res)
		}
	}
	if len(allowed) == 0 {
		allowed = r.resources[:1]
	}
	r.resources = allowed
}

// recordSent records that r has been sent with the given nonce.
func (w *watch) recordSent(nonce string, r *response) {
	w.responded, w.cached = true, syncState{}
	r.nonce = nonce
	w.outstanding = append(w.outstanding, r)
	w.countInFlight(r, 1)
	if r.complete {
		w.sentGeneration = r.generation
	}
	for _, res := range r.resources {
		e := w.entries.edit(res.Name)
		e.sent, e.delivered, e.absent, e.resend = res.Version, true, false, false
	}
	for _, name := range r.removed {
		if e, _ := w.entries.get(name); !e.delivered {
			w.stream.foreignNames = append(w.stream.foreignNames, foreignName{w.typeURL, name})
		}
		if w.subscribed.has(name) {
			*w.entries.edit(name) = entry{absent: true}
		} else {
			w.entries.remove(name)
		}
	}
	switch w.typeURL {
	case xds.ClusterType:
		w.stream.resendEndpoints(r)
	case xds.ExtensionType:
		w.stream.wakeHeldBack(xds.ExtensionType) // continue with the next extension
	}
}

// handleAnswer applies the ACK of a response, or its NACK if there is an error. Unknown nonces are ignored.
func (w *watch) handleAnswer(nonce string, detail *statuspb.Status) {
	i := slices.IndexFunc(w.outstanding, func(o *response) bool { return o.nonce == nonce })
	if i < 0 {
		return
	}
	answered := w.outstanding[i]
	if w.outstanding = slices.Delete(w.outstanding, i, i+1); len(w.outstanding) == 0 {
		w.outstanding = nil
	}
	w.countInFlight(answered, -1)
	w.cached = syncState{}
	if detail != nil {
		message := sanitize(detail.GetMessage())
		if hint := xds.BindHint(message); hint != "" {
			message = strings.TrimSpace(message) + "; " + hint
		}
		w.handleNack(answered, message)
	} else {
		w.ackedRevision = max(w.ackedRevision, answered.revision)
		for _, res := range answered.resources {
			if w.entries.has(res.Name) {
				e := w.entries.edit(res.Name)
				e.acked, e.isolate, e.resend = res.Version, false, false
				if !res.IsFallback() { // the client still rejects the resource that a fallback replaces
					e.nack = nil
				}
			}
		}
	}
	w.stream.wakeHeldBack(dependentTypes(w.typeURL)...)
}

// handleNack handles a rejected response. Envoy does not reliably identify the invalid resource. If the
// response contained several resources, each resource is therefore resent in a separate response. If Envoy
// rejects a single-resource response, the resource is resent on the schedule that the Retry settings define.
func (w *watch) handleNack(r *response, message string) {
	s := w.stream
	s.gotNack = true
	s.fleet.metrics.nacks.WithLabelValues(typeLabel(w.typeURL)).Inc()
	for _, res := range r.resources {
		if !w.entries.has(res.Name) {
			continue
		}
		e := w.entries.edit(res.Name)
		switch {
		case len(r.resources) > 1:
			e.sent, e.isolate = "", true
			w.sentGeneration = 0
		case res.IsFallback(): // keep the original NACK, so that neither version is sent again
		default:
			if res.Fallback() != nil {
				w.sentGeneration = 0
			}
			n := Nack{
				TypeURL: w.typeURL, Resource: res.Name, Version: res.Version,
				Message: message, When: s.fleet.cfg.Now(),
			}
			if !s.recordNack(e, n) {
				continue
			}
			s.fleet.warn("proxy rejected a resource", "instance", s.instance,
				"type", typeLabel(w.typeURL), "resource", res.Name, "version", res.Version, "message", message)
		}
	}
}

// nacks returns the resources that the client currently rejects.
func (s *stream) nacks() []Nack {
	if !s.gotNack {
		return nil
	}
	var all []Nack
	for _, w := range s.watches {
		if w == nil {
			continue
		}
		for _, e := range w.entries.overrides { // entries with a NACK are always in overrides
			if e != nil && e.nack != nil && len(all) < maxNacks {
				all = append(all, e.nack.Nack)
			}
		}
	}
	slices.SortFunc(all, compareNacks)
	return all
}
