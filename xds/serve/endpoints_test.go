package serve

import (
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	statuspb "google.golang.org/genproto/googleapis/rpc/status"
	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestEndpointFilter checks that a proxy's endpoints follow both its filter and the endpoints that only the filter
// selects.
func TestEndpointFilter(t *testing.T) {
	const cluster = "orders"
	s := newServer(t)
	c := s.connect("web-1")
	c.subscribe(xds.EndpointType, cluster)
	s.await("web-1")
	held := xds.EndpointFilter{Permits: []string{"other", "permit"}}
	set := func(plain string) *xds.Assignment {
		a := xds.NewAssignment(cluster, []xds.Endpoint{{Address: "192.0.2.1", Port: 80}, {Address: plain, Port: 80, Permit: "permit", Protocol: xds.HTTP}})
		s.SetEndpoints(map[string]*xds.Assignment{cluster: a})
		return a
	}
	expect := func(a *xds.Assignment) {
		t.Helper()
		c.accept(xds.EndpointType, "+"+cluster+"@"+a.ForZone("").Version)
	}
	a := set("192.0.2.2")
	s.SetResources(1, map[string]*xds.Resources{"web-1": {xds.ClusterType: {cluster: res(xds.ClusterType, cluster, "1")}}})
	expect(a)
	s.SetEndpointFilter("web-1", held)
	expect(a.Filtered(held))
	a = set("192.0.2.3")
	expect(a.Filtered(held))
	s.SetEndpointFilter("web-1", xds.EndpointFilter{})
	expect(a)
}

// TestEndpointsByCaller checks that proxies receive the endpoints of a cluster with caller affinity in different
// orders, although they share their clusters.
func TestEndpointsByCaller(t *testing.T) {
	d := xds.Destination{
		Service: "shop/db", Port: "pg", ID: "spiffe://test/ns/shop/sa/db", Protocol: xds.TCP, Host: "db.shop.mesh", PortNumber: 5432,
		Affinity: xds.Affinity{Caller: true},
	}
	resources, err := xds.Build(
		&xds.Config{TrustDomain: "test", Workload: "shop/web", ID: "spiffe://test/ns/shop/sa/web", MaxConnectionAge: time.Minute, Destinations: []xds.Destination{d}},
		xds.Instance{ID: "web-1", Address: "127.0.0.1", Egress: "127.0.0.1", Secrets: xds.FromADS})
	if err != nil {
		t.Fatal(err)
	}
	f := New(Config{})
	f.SetEndpoints(map[string]*xds.Assignment{
		d.Cluster(): xds.NewAssignment(d.Cluster(), []xds.Endpoint{{Address: "10.0.0.1", Port: 5432}, {Address: "10.0.0.2", Port: 5432}}),
	})
	orders := map[string]bool{}
	for i := range 20 {
		s := &stream{fleet: f, proxy: &proxy{instance: fmt.Sprint("web-", i)}}
		orders[s.desired(xds.EndpointType, &proxyConfig{resources: resources}).get(d.Cluster()).Version] = true
	}
	if len(orders) != 2 {
		t.Errorf("20 proxies received %d different orders of two endpoints, want 2", len(orders))
	}
}

// wideWatch drives the endpoint watch of a proxy with many clusters, without a transport.
type wideWatch struct {
	*watch
	names []string
}

func newWideWatch(clusters int) *wideWatch {
	f, w := New(Config{Retain: true}), &wideWatch{}
	byName := map[string]*xds.Resource{}
	for i := range clusters {
		name := fmt.Sprint("c", i)
		w.names, byName[name] = append(w.names, name), res(xds.ClusterType, name, "1")
	}
	f.SetEndpoints(nil)
	f.SetResources(1, map[string]*xds.Resources{"a": {xds.ClusterType: byName}})
	return w.connect(f)
}

// connect gives w a new stream, which ACKs the endpoints of all its names.
func (w *wideWatch) connect(f *Fleet) *wideWatch {
	s := &stream{fleet: f, proxy: f.find("a"), queued: true} // no sender takes a stream that seems to be queued
	w.watch = newWatch(s, &discoveryv3.DeltaDiscoveryRequest{TypeUrl: xds.EndpointType, ResourceNamesSubscribe: w.names})
	s.watches[typeIndex(xds.EndpointType)] = w.watch
	w.exchange()
	return w
}

func (w *wideWatch) config() *proxyConfig { return w.stream.proxy.currentConfig() }

func (w *wideWatch) move(cluster string, port uint32) {
	endpoints := []xds.Endpoint{{Address: "192.0.2.1", Port: port, Zone: "a"}, {Address: "192.0.2.2", Port: port, Zone: "b"}}
	w.stream.fleet.SetEndpoints(map[string]*xds.Assignment{cluster: xds.NewAssignment(cluster, endpoints)})
}

// setCluster sets a version of a cluster, or removes the cluster if the version is 0.
func (w *wideWatch) setCluster(name string, version uint32) {
	clusters := maps.Clone((*w.config().resources)[xds.ClusterType])
	if clusters[name] = res(xds.ClusterType, name, fmt.Sprint(version)); version == 0 {
		delete(clusters, name)
	}
	w.stream.fleet.SetResources(1, map[string]*xds.Resources{"a": {xds.ClusterType: clusters}})
}

// send sends the next response, and returns its content.
func (w *wideWatch) send() (content []string) {
	r := w.nextResponse(w.config())
	if r == nil {
		return nil
	}
	w.recordSent("nonce", r)
	for _, resource := range r.resources {
		content = append(content, resource.Name+"@"+resource.Version)
	}
	return append(content, r.removed...)
}

func (w *wideWatch) answer(rejection *statuspb.Status) {
	w.handleAck(&discoveryv3.DeltaDiscoveryRequest{ResponseNonce: "nonce", ErrorDetail: rejection})
	w.stream.stopRetries()
}

func (w *wideWatch) exchange() []string {
	content := w.send()
	w.syncState(w.config())
	w.answer(nil)
	w.syncState(w.config())
	return content
}

// TestEndpointChanges checks that a watch that shares and skips settled endpoints behaves like one that stores and compares all of them.
func TestEndpointChanges(t *testing.T) {
	rapidtest.Check(t, func(t *rapid.T) {
		skipping, thorough := newWideWatch(maxIndexedClusters+2), newWideWatch(maxIndexedClusters+2)
		if names := slices.Collect(skipping.unsettled(skipping.config())); len(names) > 0 {
			t.Fatalf("an ACKed watch compares %v", names)
		}
		thorough.entries.share(nil)
		thorough.subscribed.share(nil)
		for range 60 {
			name := rapid.SampledFrom([]string{"c0", "c1", "c2", "foreign"}).Draw(t, "name")
			port, action := rapid.Uint32Range(1, 3).Draw(t, "port"), rapid.IntRange(0, 16).Draw(t, "action")
			thorough.settled, thorough.unshared = 0, len(thorough.names)
			if got, want := skipping.act(action, name, port), thorough.act(action, name, port); got != want {
				t.Fatalf("got %s, want %s", got, want)
			}
		}
	})
}

// act performs a numbered action, and describes what was sent and the resulting state.
func (w *wideWatch) act(action int, name string, port uint32) string {
	var sent []string
	switch action {
	case 0, 1, 2:
		w.move(name, port)
	case 3:
		sent = w.send()
	case 4:
		w.answer(nil)
	case 5:
		w.answer(&statuspb.Status{Message: "rejected"})
	case 6:
		w.updateSubscription(&discoveryv3.DeltaDiscoveryRequest{ResourceNamesSubscribe: []string{name}})
	case 7:
		w.updateSubscription(&discoveryv3.DeltaDiscoveryRequest{ResourceNamesUnsubscribe: []string{name}})
	case 8:
		w.stream.resendEndpoints(&response{resources: []*xds.Resource{{Name: name}}})
	case 9:
		w.stream.fleet.SetZone("a", []string{"", "a", "b"}[port-1])
	case 10:
		for i := range maxEndpointChanges - 2 + port {
			w.move(name, 10+i)
		}
	case 11, 12:
		w.setCluster(name, port-1)
	default:
		sent = w.exchange()
	}
	return fmt.Sprintf("%v %+v", sent, w.syncState(w.config()))
}

// TestReturningCluster checks that a stream which missed the absence of a cluster gets the endpoints that changed meanwhile.
func TestReturningCluster(t *testing.T) {
	w := newWideWatch(2 * maxIndexedClusters)
	w.setCluster("c1", 0)
	w.move("c1", 2)
	w.setCluster("c1", 1)
	if sent := w.exchange(); len(sent) != 1 {
		t.Errorf("sent %v, want the new endpoints of c1", sent)
	}
}

// TestClusterChanges checks that the watches of a proxy with many clusters compare only the names of the clusters that have changed.
func TestClusterChanges(t *testing.T) {
	endpoints := newWideWatch(2 * maxIndexedClusters)
	s := endpoints.stream
	clusters := &wideWatch{watch: newWatch(s, &discoveryv3.DeltaDiscoveryRequest{TypeUrl: xds.ClusterType})}
	s.watches[typeIndex(xds.ClusterType)] = clusters.watch
	clusters.exchange()
	endpoints.exchange()
	check := func(w *wideWatch, sent int, want ...string) {
		t.Helper()
		if got := slices.Sorted(w.relevantNames(s.desired(w.typeURL, w.config()), w.config())); !slices.Equal(got, want) {
			t.Errorf("the %s watch compares %v, want %v", typeLabel(w.typeURL), got, want)
		}
		if got := w.exchange(); len(got) != sent || !w.syncState(w.config()).synced {
			t.Errorf("the %s watch sent %v and has the state %+v, want %d names and no more work", typeLabel(w.typeURL), got, w.syncState(w.config()), sent)
		}
	}
	changed := maps.Clone((*clusters.config().resources)[xds.ClusterType])
	changed["new"], changed["c1"] = res(xds.ClusterType, "new", "1"), res(xds.ClusterType, "c1", "2")
	delete(changed, "c2")
	s.fleet.SetResources(1, map[string]*xds.Resources{"a": {xds.ClusterType: changed}})
	check(clusters, 3, "c1", "c2", "new")
	endpoints.updateSubscription(&discoveryv3.DeltaDiscoveryRequest{ResourceNamesSubscribe: []string{"new"}, ResourceNamesUnsubscribe: []string{"c2"}})
	check(endpoints, 2, "c1", "new")
	check(clusters, 0)
	check(endpoints, 0)
}

// BenchmarkEndpointChange measures the work of one stream with 2,000 clusters for one changed endpoint.
func BenchmarkEndpointChange(b *testing.B) {
	w := newWideWatch(2000)
	for n := uint32(0); b.Loop(); n++ {
		w.move("c7", 1+n%2)
		if sent := w.exchange(); len(sent) != 1 {
			b.Fatalf("sent %v", sent)
		}
	}
}
