package main

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"sync"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/benchport"
	"github.com/ztmesh/ztmesh/xds"
)

// A proxy simulates one Envoy 1.40 process. It uses delta ADS on its own connection, and stores only the
// names and versions of its resources. It subscribes in the same order as Envoy:
//   - First to the runtime layer and the clusters.
//   - Then to the endpoints of the clusters.
//   - Last to the listeners and the resources that they refer to.
//
// Like Envoy, the proxy ACKs a cluster change only after it has received the endpoints. It ACKs everything
// else immediately.
//
// Any goroutine may access the fields that mu guards. All other fields belong to the goroutine that calls the
// run method.
type proxy struct {
	id     string
	floor  bool // whether the server is the floor baseline, which sends a single resource
	needs  *referenceCache
	stream discoveryv3.AggregatedDiscoveryService_DeltaAggregatedResourcesClient
	node   *corev3.Node // sent with the first request of a stream

	held       map[string]map[string]string          // type → name → version; kept across streams
	references map[string]map[string]references      // type → name → references
	subscribed map[string]map[string]bool            // type → names
	warming    []*discoveryv3.DeltaDiscoveryResponse // cluster responses that have not been ACKed yet
	complete   bool

	mu         sync.Mutex // guards the fields below
	received   counters   // reset by each "mark" request
	onComplete func()     // called once when the proxy has all resources
}

// The counters type describes the responses that a proxy has received. A "mark" request from the parent
// process resets the counters.
type counters struct {
	Responses int       `json:"responses"` // counts only responses that add, change or remove resources
	Bytes     int       `json:"bytes"`
	Last      time.Time `json:"last"`
}

func (p *proxy) resetCounters() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.received = counters{}
}

func (p *proxy) counters() counters {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.received
}

// initialTypes lists the resources that Envoy subscribes to first on a new ADS stream. An empty name means
// all resources of the type.
var initialTypes = []struct{ typeURL, name string }{{xds.RuntimeType, xds.GatesName}, {xds.ClusterType, ""}}

// The run method connects the proxy and handles responses until ctx is done or the connection closes. The
// first result reports whether the server sent anything.
func (p *proxy) run(ctx context.Context, begin chan struct{}, server string, creds *tls.Config) (spoke bool, err error) {
	raw, err := connect(ctx, begin, server, creds)
	if err != nil {
		return false, err
	}
	how := metadata.MD{}
	if creds == nil {
		how = metadata.Pairs(benchport.Header, p.id)
	}
	once := make(chan net.Conn, 1)
	once <- raw
	conn, err := grpc.NewClient("passthrough:///"+server, grpc.WithTransportCredentials(insecure.NewCredentials()), // the underlying connection already provides TLS
		grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) {
			select {
			case c := <-once:
				return c, nil
			default:
				return nil, net.ErrClosed
			}
		}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: keepaliveInterval, Timeout: keepaliveInterval, PermitWithoutStream: true}),
		grpc.WithReadBufferSize(4<<10), grpc.WithWriteBufferSize(4<<10))
	if err != nil {
		return false, errors.Join(err, raw.Close())
	}
	defer raw.Close() // in case gRPC has not taken ownership of the connection
	defer conn.Close()
	p.stream, err = discoveryv3.NewAggregatedDiscoveryServiceClient(conn).DeltaAggregatedResources(metadata.NewOutgoingContext(ctx, how))
	if err != nil {
		return false, err
	}
	p.node = newNode(p.id)
	p.subscribed, p.warming, p.complete = map[string]map[string]bool{}, nil, false
	if err := p.subscribe(); err != nil {
		return false, p.streamError(err)
	}
	for {
		m, err := p.stream.Recv()
		if err != nil {
			return spoke, err
		}
		spoke = true
		if err := p.handle(m); err != nil {
			return spoke, p.streamError(err)
		}
	}
}

// The connect function opens a TCP connection and completes the TLS handshake under a single timeout, as
// Envoy does. The "begin" channel is a semaphore that limits how many proxies start a handshake at once, and
// the timeout starts only after a slot is acquired. Without this limit, thousands of simulated proxies would
// compete for the CPU, and the resulting delays would be blamed on the server.
func connect(ctx context.Context, begin chan struct{}, server string, creds *tls.Config) (net.Conn, error) {
	select {
	case begin <- struct{}{}:
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	begun := sync.OnceFunc(func() { <-begin })
	defer begun()
	ctx, cancel := context.WithTimeout(ctx, xds.ServerTimeout)
	defer cancel()
	var d net.Dialer
	raw, err := d.DialContext(ctx, "tcp", server)
	if err != nil || creds == nil {
		return raw, err
	}
	conn := tls.Client(&helloConn{raw, begun}, creds)
	if err := conn.HandshakeContext(ctx); err != nil {
		return nil, errors.Join(err, raw.Close())
	}
	return conn, nil
}

// helloConn calls onHello when the client has sent its TLS ClientHello and starts waiting for the response.
type helloConn struct {
	net.Conn
	onHello func()
}

func (c *helloConn) Read(b []byte) (int, error) {
	c.onHello()
	return c.Conn.Read(b)
}

// keepaliveInterval is the interval between keepalive pings. The value matches the interval that the Envoy
// bootstrap configuration uses for a large fleet.
const keepaliveInterval = 10 * time.Second

// streamError returns the reason why a write to the ADS stream failed with err. gRPC reports why a stream was
// closed only through Recv, so streamError calls Recv and returns its error. If Recv succeeds, streamError
// returns err.
func (p *proxy) streamError(err error) error {
	if _, why := p.stream.Recv(); why != nil {
		return why
	}
	return err
}

// newNode returns node information that is about as large as a real Envoy's.
func newNode(id string) *corev3.Node {
	n := &corev3.Node{Id: id, Cluster: "ztmesh", UserAgentName: "envoy", UserAgentVersionType: &corev3.Node_UserAgentBuildVersion{
		UserAgentBuildVersion: &corev3.BuildVersion{},
	}}
	for i := range 60 { // Envoy lists every extension that it was built with
		n.Extensions = append(n.Extensions, &corev3.Extension{
			Name: fmt.Sprintf("envoy.filters.http.extension_%02d", i), Category: "envoy.filters.http", TypeUrls: []string{"envoy.extensions.filters.http.v3.Extension"},
		})
	}
	return n
}

func (p *proxy) subscribe() error {
	if p.floor {
		return p.subscribeTo(xds.ClusterType)
	}
	for _, f := range initialTypes {
		var names []string
		if f.name != "" {
			names = []string{f.name}
		}
		if err := p.subscribeTo(f.typeURL, names...); err != nil {
			return err
		}
	}
	// After a reconnect, the proxy resubscribes to all its resources and reports their versions.
	for _, typeURL := range []string{xds.EndpointType, xds.ListenerType, xds.RouteType, xds.ExtensionType, xds.SecretType} {
		if len(p.held[typeURL]) == 0 {
			continue
		}
		var names []string
		if typeURL != xds.ListenerType {
			names = slices.Sorted(maps.Keys(p.held[typeURL]))
		}
		if err := p.subscribeTo(typeURL, names...); err != nil {
			return err
		}
	}
	p.noteComplete()
	return nil
}

// subscribeTo subscribes to the named resources of a type, or to all of them if names is empty. The first
// subscription to a type also reports the versions that the proxy already has.
func (p *proxy) subscribeTo(typeURL string, names ...string) error {
	r := &discoveryv3.DeltaDiscoveryRequest{TypeUrl: typeURL, ResourceNamesSubscribe: names}
	if p.subscribed[typeURL] == nil {
		p.subscribed[typeURL] = map[string]bool{}
		r.InitialResourceVersions = p.held[typeURL]
	}
	for _, n := range names {
		p.subscribed[typeURL][n] = true
	}
	return p.send(r)
}

func (p *proxy) send(r *discoveryv3.DeltaDiscoveryRequest) error {
	r.Node, p.node = p.node, nil
	return p.stream.Send(r)
}

// handle processes one response.
func (p *proxy) handle(m *discoveryv3.DeltaDiscoveryResponse) error {
	p.mu.Lock()
	if len(m.GetResources())+len(m.GetRemovedResources()) > 0 {
		p.received.Responses++
		p.received.Bytes += proto.Size(m)
		p.received.Last = time.Now()
	}
	p.mu.Unlock()

	typeURL := m.GetTypeUrl()
	if p.held[typeURL] == nil {
		p.held[typeURL], p.references[typeURL] = map[string]string{}, map[string]references{}
	}
	for _, r := range m.GetResources() {
		p.held[typeURL][r.GetName()] = r.GetVersion()
		if p.floor || typeURL != xds.ClusterType && typeURL != xds.ListenerType {
			continue // only clusters and listeners cause subscriptions, and parsing takes CPU time from the server
		}
		want, err := p.needs.get(r.GetVersion(), r.GetResource())
		if err != nil {
			return fmt.Errorf("%s: %w", r.GetName(), err)
		}
		p.references[typeURL][r.GetName()] = want
	}
	for _, name := range m.GetRemovedResources() {
		delete(p.held[typeURL], name)
		delete(p.references[typeURL], name)
	}
	if err := p.updateSubscriptions(typeURL); err != nil {
		return err
	}
	p.warming = append(p.warming, m)
	if err := p.acknowledge(); err != nil {
		return err
	}
	p.noteComplete()
	return nil
}

// updateSubscriptions handles a change of clusters or listeners. It subscribes to the resources that the
// clusters or listeners refer to, and unsubscribes from unreferenced resources. After the proxy's first
// cluster response, the method also starts the proxy's subscription to listeners.
func (p *proxy) updateSubscriptions(typeURL string) error {
	if p.floor || typeURL != xds.ClusterType && typeURL != xds.ListenerType {
		return nil
	}
	lead := map[string]map[string]bool{}
	for _, t := range []string{xds.ClusterType, xds.ListenerType} {
		for _, n := range p.references[t] {
			for to, names := range n {
				if lead[to] == nil {
					lead[to] = map[string]bool{}
				}
				for _, name := range names {
					lead[to][name] = true
				}
			}
		}
	}
	for _, to := range []string{xds.SecretType, xds.EndpointType, xds.ExtensionType, xds.RouteType} {
		var more, less []string
		for name := range lead[to] {
			if !p.subscribed[to][name] {
				more = append(more, name)
			}
		}
		for name := range p.subscribed[to] {
			if !lead[to][name] {
				less = append(less, name)
			}
		}
		if err := p.resubscribe(to, more, less); err != nil {
			return err
		}
	}
	if typeURL == xds.ClusterType && p.subscribed[xds.ListenerType] == nil {
		return p.subscribeTo(xds.ListenerType)
	}
	return nil
}

func (p *proxy) resubscribe(typeURL string, more, less []string) error {
	slices.Sort(more)
	slices.Sort(less)
	if len(less) > 0 {
		for _, name := range less {
			delete(p.subscribed[typeURL], name)
			delete(p.held[typeURL], name)
		}
		if err := p.send(&discoveryv3.DeltaDiscoveryRequest{TypeUrl: typeURL, ResourceNamesUnsubscribe: less}); err != nil {
			return err
		}
	}
	if len(more) == 0 {
		return nil
	}
	return p.subscribeTo(typeURL, more...)
}

// The acknowledge method ACKs the pending responses. It delays the ACK for clusters until their endpoints
// have arrived.
func (p *proxy) acknowledge() error {
	var later []*discoveryv3.DeltaDiscoveryResponse
	for _, m := range p.warming {
		if m.GetTypeUrl() == xds.ClusterType && !p.hasAll(xds.EndpointType) {
			later = append(later, m)
			continue
		}
		if err := p.send(&discoveryv3.DeltaDiscoveryRequest{TypeUrl: m.GetTypeUrl(), ResponseNonce: m.GetNonce()}); err != nil {
			return err
		}
	}
	p.warming = later
	return nil
}

// hasAll reports whether the proxy has every resource of a type that it subscribed to.
func (p *proxy) hasAll(typeURL string) bool {
	for name := range p.subscribed[typeURL] {
		if _, ok := p.held[typeURL][name]; !ok {
			return false
		}
	}
	return true
}

// noteComplete calls onComplete the first time that the proxy has all resources.
func (p *proxy) noteComplete() {
	if p.complete {
		return
	}
	if p.floor {
		p.complete = len(p.held[xds.ClusterType]) > 0
	} else {
		p.complete = len(p.held[xds.ListenerType]) > 0 && len(p.warming) == 0
		for typeURL := range p.subscribed {
			p.complete = p.complete && p.hasAll(typeURL)
		}
	}
	if p.complete {
		p.mu.Lock()
		defer p.mu.Unlock()
		if p.onComplete != nil {
			p.onComplete()
			p.onComplete = nil
		}
	}
}
