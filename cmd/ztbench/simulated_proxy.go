package main

import (
	"context"
	"crypto/tls"
	"fmt"
	"iter"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"

	"github.com/ztmesh/ztmesh/internal/wire/xdswire"
	"github.com/ztmesh/ztmesh/xds"
)

// A proxy simulates one Envoy 1.40 process, together with its agent unless the proxy is bare. It uses delta ADS on its own
// connection, and stores only the names and versions of its resources. It subscribes in the same order as Envoy:
//   - First to the runtime layer and the clusters.
//   - Then to the endpoints of the clusters.
//   - Last to the listeners and the resources that they refer to.
//
// Like Envoy, the proxy ACKs a cluster change only after it has received the endpoints. It ACKs everything
// else immediately.
type proxy struct {
	instance
	floor    bool // whether the server is the floor baseline, which sends a single resource
	confirms bool // whether the agent has a Confirm stream
	catalog  *catalog
	decoder  xdswire.Decoder // kept across streams

	// The state mutex guards the fields below. It is held while a response is handled.
	state      sync.Mutex
	stream     adsStream
	node       *corev3.Node        // sent with the first request of a stream
	requested  [typeCount]bool     // whether the stream has had a request for a type
	warming    []string            // the nonces of the cluster responses that have not been ACKed yet
	resources  map[nameID]holding  // kept across streams
	held       [typeCount][]uint32 // the indexes of the versions that the proxy has, sorted by name
	missing    [typeCount]int      // the number of resources that the proxy has subscribed to by name, but lacks
	digests    [typeCount]string   // the cached results of xds.Digest
	unsettled  []nameID            // the resources whose subscription may have to change
	confirmed  bool                // whether the agent has responded to a query
	onResponse func()              // called for each response; may be nil
	onComplete func()              // called once when the proxy has all resources

	traffic traffic // reset by each "mark" request

	mu       sync.Mutex // guards the fields below, which each "mark" request replaces
	received counters
	block    *awaitedBlock // may be nil
}

// A holding is the state of one resource in a proxy.
type holding struct {
	version    uint32 // an index into the catalog; 0 if the proxy lacks the resource
	referrers  int32
	subscribed bool // by name
}

// The counters type describes the responses that a proxy has received. A "mark" request from the parent
// process resets the counters.
type counters struct {
	Responses   int       `json:"responses"` // counts only responses that add, change or remove resources
	Bytes       int       `json:"bytes"`     // of these responses, as the server sent them
	SocketBytes int       `json:"socketBytes"`
	Last        time.Time `json:"last"`
	// PingDelay is about the longest time for which an agent has waited for the answer to a ping.
	PingDelay time.Duration `json:"pingDelay,omitempty"`
	// With an awaitedBlock, these fields hold the times of the first ACKs for the Block's filter and for the caller's closed gate.
	// Updated is the time of the latest resource that Blocks do not change.
	Filtered time.Time `json:"filtered,omitzero"`
	Closed   time.Time `json:"closed,omitzero"`
	Updated  time.Time `json:"updated,omitzero"`
}

func (p *proxy) resetCounters(block *awaitedBlock) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.received, p.block = counters{}, block
	p.traffic.bytes.Store(0)
	p.traffic.silence.Store(0)
}

func (p *proxy) counters() counters {
	p.mu.Lock()
	defer p.mu.Unlock()
	c := p.received
	c.SocketBytes = int(p.traffic.bytes.Load())
	if p.Kind != bare {
		c.PingDelay = max(0, time.Duration(p.traffic.silence.Load())-relayPingAfter)
	}
	return c
}

// The run method connects the proxy and handles responses until ctx is done or the connection closes. The
// first result reports whether the server sent anything.
func (p *proxy) run(ctx context.Context, begin chan struct{}, server string, creds *tls.Config) (spoke bool, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := p.openStream(ctx, begin, server, creds)
	if err != nil {
		return false, err
	}
	defer stream.close()
	if err := p.subscribe(stream); err != nil {
		return false, err
	}
	for {
		m, size, err := stream.receive()
		if err != nil {
			return spoke, err
		}
		spoke = true
		if err := p.handle(m, size); err != nil {
			return spoke, err
		}
	}
}

// subscribe sends the first requests of a stream. After a reconnect, the proxy subscribes to all its resources again.
func (p *proxy) subscribe(stream adsStream) (err error) {
	p.state.Lock()
	defer p.state.Unlock()
	p.stream, p.requested, p.warming = stream, [typeCount]bool{}, nil
	if p.node, err = p.instance.node(); err != nil {
		return err
	}
	if p.floor {
		return p.request(clusterType, nil, nil)
	}
	if len(p.resources) == 0 {
		p.resources[p.catalog.nameID(runtimeType, xds.GatesName)] = holding{referrers: 1, subscribed: true}
		p.missing[runtimeType]++
	}
	var names [typeCount][]string
	for id, h := range p.resources {
		if h.subscribed {
			names[id.of] = append(names[id.of], p.catalog.name(id))
		}
	}
	for t := range typeCount {
		if len(names[t]) > 0 || t == clusterType || t == listenerType && len(p.held[clusterType]) > 0 {
			if err := p.request(t, names[t], nil); err != nil {
				return err
			}
		}
	}
	p.noteComplete()
	return nil
}

// The request method changes the subscriptions to a type. The first request also reports the versions that the proxy has.
func (p *proxy) request(t resourceType, more, less []string) error {
	slices.Sort(more)
	r := &discoveryv3.DeltaDiscoveryRequest{TypeUrl: typeURLs[t], ResourceNamesSubscribe: more, ResourceNamesUnsubscribe: less}
	if !p.requested[t] {
		p.requested[t], r.InitialResourceVersions = true, p.versions(t)
	}
	r.Node, p.node = p.node, nil
	return p.stream.send(r)
}

// versions returns the versions of the proxy's resources of a type, by name.
func (p *proxy) versions(t resourceType) map[string]string {
	return maps.Collect(p.sortedVersions(t))
}

// sortedVersions yields the same names and versions, sorted by name.
func (p *proxy) sortedVersions(t resourceType) iter.Seq2[string, string] {
	return func(yield func(name, version string) bool) {
		all := p.catalog.allVersions()
		for _, i := range p.held[t] {
			if !yield(all[i].nameText, all[i].text) {
				return
			}
		}
	}
}

// handle processes one response, which had the given size before it was restored.
func (p *proxy) handle(m *discoveryv3.DeltaDiscoveryResponse, size int) error {
	if len(m.Resources)+len(m.RemovedResources) > 0 {
		p.mu.Lock()
		p.received.Responses += min(size, 1)
		p.received.Bytes += size
		p.received.Last = time.Now()
		p.mu.Unlock()
	}
	t, err := typeOf(m.TypeUrl)
	if err != nil {
		return err
	}
	p.state.Lock()
	defer p.state.Unlock()
	if p.onResponse != nil {
		p.onResponse()
	}
	for _, r := range m.Resources {
		v, err := p.catalog.add(t, r)
		if err != nil {
			return err
		}
		p.replace(v.name, v)
	}
	for _, name := range m.RemovedResources {
		p.replace(p.catalog.nameID(t, name), nil)
	}
	if err := p.updateSubscriptions(); err != nil {
		return err
	}
	if err := p.acknowledge(t, m.Nonce); err != nil {
		return err
	}
	p.noteBlock(t, m.Resources)
	p.noteComplete()
	return nil
}

// replace stores a version of a resource, or removes the resource if next is nil.
func (p *proxy) replace(id nameID, next *resourceVersion) {
	h := p.resources[id]
	if !h.subscribed && !id.of.isWildcard() { // the response has crossed a request to unsubscribe
		return
	}
	all := p.catalog.allVersions()
	old, held := all[h.version], p.held[id.of]
	at, _ := slices.BinarySearchFunc(held, p.catalog.name(id), func(i uint32, name string) int { return strings.Compare(all[i].nameText, name) })
	switch h.version = 0; {
	case next != nil && old != nil:
		h.version, held[at] = next.index, next.index
	case next != nil:
		h.version, p.held[id.of] = next.index, slices.Insert(held, at, next.index)
	case old != nil:
		p.held[id.of] = slices.Delete(held, at, at+1)
	}
	p.resources[id], p.digests[id.of] = h, ""
	count := func(v *resourceVersion, n int) {
		if v == nil {
			return
		}
		if h.subscribed {
			p.missing[id.of] -= n
		}
		for _, to := range v.references {
			target := p.resources[to]
			target.referrers += int32(n)
			p.resources[to], p.unsettled = target, append(p.unsettled, to)
		}
	}
	count(next, 1)
	count(old, -1)
}

// updateSubscriptions subscribes to the resources that the proxy's resources refer to, and unsubscribes from all others.
// After the first clusters, it also subscribes to the listeners.
func (p *proxy) updateSubscriptions() error {
	var more, less [typeCount][]string
	for i := 0; i < len(p.unsettled); i++ { // removing a resource extends the list
		switch id := p.unsettled[i]; {
		case p.resources[id].referrers > 0 && !p.resources[id].subscribed:
			p.resources[id] = holding{referrers: p.resources[id].referrers, subscribed: true}
			p.missing[id.of]++
			more[id.of] = append(more[id.of], p.catalog.name(id))
		case p.resources[id].referrers == 0 && p.resources[id].subscribed:
			p.replace(id, nil)
			delete(p.resources, id)
			p.missing[id.of]--
			less[id.of] = append(less[id.of], p.catalog.name(id))
		}
	}
	p.unsettled = nil
	for _, t := range []resourceType{secretType, endpointType, extensionType, routeType} {
		if len(more[t])+len(less[t]) > 0 {
			if err := p.request(t, more[t], less[t]); err != nil {
				return err
			}
		}
	}
	if !p.floor && len(p.held[clusterType]) > 0 && !p.requested[listenerType] {
		return p.request(listenerType, nil, nil)
	}
	return nil
}

// The acknowledge method ACKs a response. It delays the ACK for clusters until their endpoints have arrived.
func (p *proxy) acknowledge(t resourceType, nonce string) error {
	if t == clusterType {
		p.warming = append(p.warming, nonce)
	} else if err := p.stream.send(&discoveryv3.DeltaDiscoveryRequest{TypeUrl: typeURLs[t], ResponseNonce: nonce}); err != nil {
		return err
	}
	for ; len(p.warming) > 0 && p.missing[endpointType] == 0; p.warming = p.warming[1:] {
		if err := p.stream.send(&discoveryv3.DeltaDiscoveryRequest{TypeUrl: xds.ClusterType, ResponseNonce: p.warming[0]}); err != nil {
			return err
		}
	}
	return nil
}

// noteComplete calls onComplete if the proxy has all resources, and its agent has confirmed them.
func (p *proxy) noteComplete() {
	complete := len(p.held[listenerType]) > 0 && p.missing == [typeCount]int{} && p.confirms == p.confirmed
	if p.onComplete != nil && (complete || p.floor && len(p.held[clusterType]) > 0) {
		p.onComplete()
		p.onComplete = nil
	}
}

// lacks returns an error that describes what an incomplete proxy is waiting for, or nil.
func (p *proxy) lacks() error {
	p.state.Lock()
	defer p.state.Unlock()
	if p.onComplete == nil {
		return nil
	}
	for id, h := range p.resources {
		if h.subscribed && h.version == 0 {
			return fmt.Errorf("a proxy of %s lacks %s (%s)", p.Workload, p.catalog.name(id), typeURLs[id.of])
		}
	}
	return fmt.Errorf("a proxy of %s has %d clusters and %d listeners", p.Workload, len(p.held[clusterType]), len(p.held[listenerType]))
}
