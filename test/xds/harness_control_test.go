package xds_test

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	alsv3 "github.com/envoyproxy/go-control-plane/envoy/service/accesslog/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	extensionv3 "github.com/envoyproxy/go-control-plane/envoy/service/extension/v3"
	secretv3 "github.com/envoyproxy/go-control-plane/envoy/service/secret/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/xds"
)

// pki issues the certificates for one test cluster, using package identity.
type pki struct {
	root      *identity.Root
	authority *identity.Authority
	roots     []*x509.Certificate
}

func newPKI(t *testing.T) *pki {
	t.Helper()
	return newPKIOf(t, td)
}

func newPKIOf(t *testing.T, td string) *pki {
	t.Helper()
	s := identity.Signing{Now: time.Now, Log: func(identity.Issuance) error { return nil }}
	root, err := identity.NewRoot(td, s)
	check(t, err)
	key, err := identity.NewKey()
	check(t, err)
	cert, err := root.SignIntermediate(key.Public(), "one")
	check(t, err)
	pair, err := identity.NewKeyPair(key, []*x509.Certificate{cert})
	check(t, err)
	a, err := identity.NewAuthority(root.Certificate(), pair, "one", s)
	check(t, err)
	return &pki{root: root, authority: a, roots: []*x509.Certificate{root.Certificate()}}
}

func (p *pki) svid(t *testing.T, id string) *identity.KeyPair {
	t.Helper()
	pair, err := p.authority.MakeSVID(id, time.Hour)
	check(t, err)
	return pair
}

func (p *pki) node(t *testing.T, instance string) *identity.KeyPair {
	t.Helper()
	key, err := identity.NewKey()
	check(t, err)
	chain, err := p.root.IssueNode(key.Public(), instance)
	check(t, err)
	pair, err := identity.NewKeyPair(key, chain)
	check(t, err)
	return pair
}

func certPEM(t *testing.T, p *identity.KeyPair) (chain, key []byte) {
	t.Helper()
	secret, err := p.Key.PEM()
	check(t, err)
	return identity.EncodePEM(p.Chain), secret.Reveal()
}

// control is a minimal delta ADS server. It sends each node the resources set for that node, and records
// NACKs. It does not respond to requests for unknown names, so a test can delay a resource.
type control struct {
	discoveryv3.UnimplementedAggregatedDiscoveryServiceServer
	addr        string // the address that proxies connect to
	unbound     bool   // proxies do not bind their source address
	transparent bool   // proxies have Features.Transparent and Features.CountsTraffic, like those of a current agent
	people      bool   // proxies have an agent and Features.RecordsPeople
	optimizes   bool   // proxies have Features.OptimizesEdge
	relays      bool   // proxies with an agent reach this server through a real relay
	jwtStats    bool   // proxies keep the statistics of their JWT filters instead of those of their gates
	pod         bool   // proxies have Features.Pod
	portal      string // if set, proxies have Features.ServesEdge and this portal socket
	stop        func() // stops the server
	publicRoots string // PEM: the root certificates on the proxies' hosts

	// If classifies is set, proxies have the features of an agent that intercepts calls to external services.
	classifies bool
	counts     *counts // if set, proxies have Features.CountsTraffic

	mu      sync.Mutex // guards the fields below
	nodes   map[string]map[string]map[string]*xds.Resource
	changed chan struct{} // closed and replaced on every change
	nacks   []string
	acked   map[string]string // node + type + name → version
	logs    []*accesslogv3.HTTPAccessLogEntry

	plaintext []*accesslogv3.TCPAccessLogEntry
	refused   []xds.Refused
	egress    []*accesslogv3.TCPAccessLogEntry // the entries about calls that leave the mesh

	short   []xds.PersonRequest // the short requests of people
	sockets []*grpc.Server      // the servers that stand in for agents

	received []byte // all log messages, as the proxies sent them
}

// logServer receives the decision log.
type logServer struct {
	alsv3.UnimplementedAccessLogServiceServer
	c *control
}

func (s logServer) StreamAccessLogs(stream grpc.ClientStreamingServer[alsv3.StreamAccessLogsMessage, alsv3.StreamAccessLogsResponse]) error {
	name := ""
	for {
		m, err := stream.Recv()
		if err != nil {
			return nil
		}
		if id := m.GetIdentifier(); id != nil {
			name = id.GetLogName()
		}
		if name == xds.PlaintextLog {
			s.c.mu.Lock()
			s.c.plaintext = append(s.c.plaintext, m.GetTcpLogs().GetLogEntry()...)
			s.c.mu.Unlock()
			continue
		}
		if name == xds.BytesLog && s.c.counts != nil {
			s.c.counts.addBytes(m.GetTcpLogs().GetLogEntry())
			continue
		}
		if name == xds.RefusedLog {
			s.c.mu.Lock()
			for _, e := range m.GetTcpLogs().GetLogEntry() {
				r, _ := xds.ReadRefused(e)
				s.c.refused = append(s.c.refused, r)
			}
			s.c.mu.Unlock()
			continue
		}
		if name == xds.EgressLog || name == xds.OpenCallsLog || name == xds.FailureLog {
			s.c.mu.Lock()
			s.c.egress = append(s.c.egress, m.GetTcpLogs().GetLogEntry()...)
			s.c.mu.Unlock()
			continue
		}
		if name != xds.DecisionLog && name != "ztmesh.people" {
			return fmt.Errorf("log %q is unknown", name)
		}
		sent, err := proto.Marshal(m)
		if err != nil {
			return err
		}
		s.c.mu.Lock()
		s.c.received = append(s.c.received, sent...)
		for _, e := range m.GetTcpLogs().GetLogEntry() {
			s.c.logs = append(s.c.logs, xds.LoggedRequest(e))
		}
		s.c.mu.Unlock()
	}
}

// logged returns the decision log entry for a request, or nil if there is none.
func (c *control) logged(requestID string) *accesslogv3.HTTPAccessLogEntry {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, e := range c.logs {
		if e.GetRequest().GetRequestId() == requestID {
			return e
		}
	}
	return nil
}

// plaintextCalls returns the number of plaintext calls logged for a port, and their source addresses.
func (c *control) plaintextCalls(port uint32) (count int, from []string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, e := range c.plaintext {
		if common := e.GetCommonProperties(); common.GetDownstreamLocalAddress().GetSocketAddress().GetPortValue() == port {
			count++
			from = append(from, common.GetDownstreamDirectRemoteAddress().GetSocketAddress().GetAddress())
		}
	}
	return count, slices.Compact(from)
}

// receivedLog reports whether text appears anywhere in the received logs.
func (c *control) receivedLog(text string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return bytes.Contains(c.received, []byte(text))
}

func newControl(t *testing.T, p *pki) *control {
	t.Helper()
	server, err := p.authority.MakeServer()
	check(t, err)
	conf, err := identity.ServerConfig(identity.Trust{
		TrustDomain: td,
		Roots:       func() []*x509.Certificate { return p.roots },
		Certificate: func() (*tls.Certificate, error) { return server.TLS(), nil },
		Now:         time.Now,
	})
	check(t, err)
	conf.NextProtos = []string{"h2"}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	c := &control{
		addr:    l.Addr().String(),
		nodes:   map[string]map[string]map[string]*xds.Resource{},
		changed: make(chan struct{}),
		acked:   map[string]string{},
	}
	srv := grpc.NewServer(
		grpc.Creds(credentials.NewTLS(conf)),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: time.Second, PermitWithoutStream: true}),
	)
	discoveryv3.RegisterAggregatedDiscoveryServiceServer(srv, c)
	alsv3.RegisterAccessLogServiceServer(srv, logServer{c: c})
	registerCounts(srv, c)
	done := make(chan struct{})
	go func() {
		defer close(done)
		_ = srv.Serve(l)
	}()
	c.stop = func() { srv.Stop(); <-done }
	t.Cleanup(c.stop)
	return c
}

// secretServer serves the same resources as control over delta SDS, like an agent.
type secretServer struct {
	secretv3.UnimplementedSecretDiscoveryServiceServer
	c *control
}

func (s secretServer) DeltaSecrets(stream grpc.BidiStreamingServer[discoveryv3.DeltaDiscoveryRequest, discoveryv3.DeltaDiscoveryResponse]) error {
	return s.c.DeltaAggregatedResources(stream)
}

// extensionServer is like secretServer, but for ECDS.
type extensionServer struct {
	extensionv3.UnimplementedExtensionConfigDiscoveryServiceServer
	c *control
}

func (s extensionServer) DeltaExtensionConfigs(stream grpc.BidiStreamingServer[discoveryv3.DeltaDiscoveryRequest, discoveryv3.DeltaDiscoveryResponse]) error {
	return s.c.DeltaAggregatedResources(stream)
}

// serveSocket serves SDS and all other services on a Unix socket, like an agent.
func (c *control) serveSocket(t *testing.T, socket string) {
	t.Helper()
	l, err := net.Listen("unix", socket)
	check(t, err)
	srv := grpc.NewServer()
	secretv3.RegisterSecretDiscoveryServiceServer(srv, secretServer{c: c})
	extensionv3.RegisterExtensionConfigDiscoveryServiceServer(srv, extensionServer{c: c})
	registerCounts(srv, c)
	discoveryv3.RegisterAggregatedDiscoveryServiceServer(srv, c)
	alsv3.RegisterAccessLogServiceServer(srv, logServer{c: c})
	done := make(chan struct{})
	go func() {
		defer close(done)
		_ = srv.Serve(l)
	}()
	t.Cleanup(func() { srv.Stop(); <-done })
	c.update(func() { c.sockets = append(c.sockets, srv) })
}

// stopSockets stops the servers of serveSocket, as if the agents had been killed.
func (c *control) stopSockets() {
	c.mu.Lock()
	sockets := c.sockets
	c.mu.Unlock()
	for _, srv := range sockets {
		srv.Stop()
	}
}

// set adds or replaces resources of a node.
func (c *control) set(node string, resources ...*xds.Resource) {
	c.update(func() {
		byType := c.nodes[node]
		if byType == nil {
			byType = map[string]map[string]*xds.Resource{}
			c.nodes[node] = byType
		}
		for _, r := range resources {
			if byType[r.Type] == nil {
				byType[r.Type] = map[string]*xds.Resource{}
			}
			byType[r.Type][r.Name] = r
		}
	})
}

func (c *control) remove(node, typeURL, name string) {
	c.update(func() { delete(c.nodes[node][typeURL], name) })
}

func (c *control) update(f func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	f()
	close(c.changed)
	c.changed = make(chan struct{})
}

func (c *control) rejected() []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.nacks)
}

// hasAcked reports whether a node has ACKed exactly this resource.
func (c *control) hasAcked(node string, r *xds.Resource) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.acked[node+r.Type+r.Name] == r.Version
}

// order lists the resource types in make-before-break order.
var order = []string{xds.RuntimeType, xds.ClusterType, xds.EndpointType, xds.SecretType, xds.ListenerType, xds.RouteType, xds.ExtensionType}

// stream is the state of one stream. Only one goroutine uses it.
type stream struct {
	c          *control
	s          grpc.BidiStreamingServer[discoveryv3.DeltaDiscoveryRequest, discoveryv3.DeltaDiscoveryResponse]
	node       string
	subscribed map[string]map[string]bool
	sent       map[string]map[string]string
	inFlight   map[string]*discoveryv3.DeltaDiscoveryResponse
	sentEmpty  map[string]bool
	nonce      int
}

func (c *control) DeltaAggregatedResources(s grpc.BidiStreamingServer[discoveryv3.DeltaDiscoveryRequest, discoveryv3.DeltaDiscoveryResponse]) error {
	st := &stream{
		c: c, s: s, subscribed: map[string]map[string]bool{}, sent: map[string]map[string]string{},
		inFlight: map[string]*discoveryv3.DeltaDiscoveryResponse{}, sentEmpty: map[string]bool{},
	}
	requests := make(chan *discoveryv3.DeltaDiscoveryRequest)
	go func() {
		defer close(requests)
		for {
			r, err := s.Recv()
			if err != nil {
				return
			}
			select {
			case requests <- r:
			case <-s.Context().Done():
				return
			}
		}
	}()
	for {
		c.mu.Lock()
		changed := c.changed
		c.mu.Unlock()
		if err := st.push(); err != nil {
			return err
		}
		select {
		case r, ok := <-requests:
			if !ok {
				return nil
			}
			st.request(r)
		case <-changed:
		case <-s.Context().Done():
			return nil
		}
	}
}

func (st *stream) request(r *discoveryv3.DeltaDiscoveryRequest) {
	if st.node == "" {
		st.node = r.GetNode().GetId()
	}
	st.handleAck(r)
	t := r.GetTypeUrl()
	if st.subscribed[t] == nil {
		st.subscribed[t], st.sent[t] = map[string]bool{}, map[string]string{}
		if len(r.GetResourceNamesSubscribe()) == 0 {
			st.subscribed[t]["*"] = true
		}
	}
	for _, n := range r.GetResourceNamesSubscribe() {
		st.subscribed[t][n] = true
		delete(st.sent[t], n) // a repeated subscription means that the client needs the resource again
	}
	for _, n := range r.GetResourceNamesUnsubscribe() {
		delete(st.subscribed[t], n)
		delete(st.sent[t], n)
	}
}

func (st *stream) handleAck(r *discoveryv3.DeltaDiscoveryRequest) {
	resp := st.inFlight[r.GetResponseNonce()]
	delete(st.inFlight, r.GetResponseNonce())
	st.c.mu.Lock()
	defer st.c.mu.Unlock()
	if e := r.GetErrorDetail(); e != nil {
		st.c.nacks = append(st.c.nacks, fmt.Sprintf("%s %s: %s", st.node, r.GetTypeUrl(), e.GetMessage()))
		return
	}
	for _, res := range resp.GetResources() {
		st.c.acked[st.node+resp.GetTypeUrl()+res.GetName()] = res.GetVersion()
	}
}

// push sends all changes, with one resource per response.
func (st *stream) push() error {
	st.c.mu.Lock()
	var out []*discoveryv3.DeltaDiscoveryResponse
	for _, t := range order {
		have := st.c.nodes[st.node][t]
		for name, r := range have {
			if !st.subscribed[t]["*"] && !st.subscribed[t][name] || st.sent[t][name] == r.Version {
				continue
			}
			st.sent[t][name] = r.Version
			if t == xds.ClusterType {
				delete(st.sent[xds.EndpointType], name) // a changed cluster waits for its endpoints
			}
			out = append(out, &discoveryv3.DeltaDiscoveryResponse{TypeUrl: t, Resources: []*discoveryv3.Resource{{
				Name: name, Version: r.Version, Resource: r.Body,
			}}})
		}
		for name := range st.sent[t] {
			if have[name] == nil {
				delete(st.sent[t], name)
				out = append(out, &discoveryv3.DeltaDiscoveryResponse{TypeUrl: t, RemovedResources: []string{name}})
			}
		}
		// Send an empty response if a wildcard subscription matches no resources.
		if st.subscribed[t]["*"] && len(have) == 0 && len(st.c.nodes[st.node]) > 0 && !st.sentEmpty[t] {
			st.sentEmpty[t] = true
			out = append(out, &discoveryv3.DeltaDiscoveryResponse{TypeUrl: t})
		}
	}
	st.c.mu.Unlock()
	for _, resp := range out {
		st.nonce++
		resp.Nonce = strconv.Itoa(st.nonce)
		st.inFlight[resp.Nonce] = resp
		if err := st.s.Send(resp); err != nil {
			return err
		}
	}
	return nil
}

// bundle returns the roots of the tests' trust domain.
func (p *pki) bundle() map[string][]byte { return map[string][]byte{td: identity.EncodePEM(p.roots)} }
