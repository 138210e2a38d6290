package why_test

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/why"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// put adds or replaces a document in the namespace shop.
func (f *fleet) put(kind, name, fields string) {
	text := fmt.Sprintf("{apiVersion: ztmesh.dev/v1alpha1, kind: %s, metadata: {namespace: shop, name: %s}, spec: {%s}}", kind, name, fields)
	docs, problems := spec.Parse([]spec.File{{Content: []byte(text)}})
	if len(problems) > 0 {
		panic(problems)
	}
	f.call.Index = f.call.Index.With(docs, nil)
}

// newPods returns a fleet of pods that routes by address. The ClusterIP Service "front" leads to shop/orders, and the
// headless Service "db" leads to shop/db.
func newPods(t *testing.T) *fleet {
	f := newFleet(t)
	f.call.Index = f.call.Index.WithDefaultRouting(spec.RoutingAddress)
	at := map[netip.Addr][]*why.Instance{}
	for name, address := range map[string]string{"web": "10.0.0.6", "jobs": "10.0.0.7", "orders": "10.0.0.8", "db": "10.0.0.9"} {
		i := f.proxies[name][0]
		i.Address, i.Pod, i.Transparent = address, "main/shop/"+name+"-0", true
		i.Record = &logv1.Instance{Address: address, Pod: &logv1.Pod{Cluster: "main", Namespace: "shop", Name: name + "-0", Services: []string{"front", "db"}}}
		at[netip.MustParseAddr(address)] = []*why.Instance{i}
		f.readings[i.Instance].Clusters = append(f.readings[i.Instance].Clusters,
			&ztv1.ClusterReading{Name: "kubernetes/main/shop/front/80", Hosts: []*ztv1.HostReading{{Address: "10.0.0.8:8080"}}})
	}
	f.call.Network = why.Network{
		Cluster: "main",
		Services: []*logv1.KubernetesService{{
			Cluster: "main", Namespace: "shop", Name: "front", Domain: "cluster.local", Address: "10.96.0.5",
			Backends: []*logv1.KubernetesBackend{{Workload: "shop/orders"}}, Ports: []*logv1.KubernetesPort{{Port: 80, Target: 8080}},
		}, {
			Cluster: "main", Namespace: "shop", Name: "db", Domain: "cluster.local",
			Backends: []*logv1.KubernetesBackend{{Workload: "shop/db", Addresses: []string{"10.0.0.9"}}},
		}},
		At:      func(a netip.Addr) []*why.Instance { return at[a] },
		Sources: func(netip.Addr) []policy.Instance { return nil },
		PeerAt: func(_ *why.Instance, dialed netip.AddrPort) (string, error) {
			return at[dialed.Addr()][0].Instance, nil
		},
	}
	return f
}

// addPod adds a healthy pod to a workload of a fleet that newPods has returned.
func (f *fleet) addPod(workload, id, address string) *why.Instance {
	first, i := f.proxies[workload][0], f.instance(workload, id)
	i.Address, i.Pod, i.Transparent = address, "main/shop/"+id, true
	i.Record = &logv1.Instance{Address: address, Pod: &logv1.Pod{Cluster: "main", Namespace: "shop", Name: id, Services: first.Record.Pod.Services}}
	f.readings[id], f.proxies[workload] = f.readings[first.Instance], append(f.proxies[workload], i)
	return i
}

// TestPortNumbers checks the diagnosis of calls through the explicit proxy port that select a port by its number.
func TestPortNumbers(t *testing.T) {
	for _, c := range []struct{ request, host, wrong string }{
		{"GET shop/orders:8080 /", "", ""},
		{"GET shop/orders:9090 /", "", "policy"},
		{"GET shop/orders:1 /", "", "names"},
		{"http://127.0.0.1:15001/", "orders.shop.mesh:80", ""},
		{"http://127.0.0.1:15001/", "http.orders.shop.mesh:9090", ""},
		{"http://127.0.0.1:15001/", "orders:9090", "policy"},
		{"http://127.0.0.1:15001/", "orders.shop.mesh:5432", "names"},
	} {
		f := newFleet(t)
		f.put("Workload", "orders", "serves: [{name: http, port: 8080, protocol: http}, {name: metrics, port: 9090, protocol: http}, {name: db, port: 5432, protocol: tcp}]")
		f.put("Grant", "all", "from: {workloads: [web]}, to: {services: [orders], ports: [http]}")
		f.call.Test = &ztv1.Test{As: &ztv1.Subject{Workload: "web"}, Request: c.request, Headers: map[string]string{"host": c.host}}
		resp, err := why.Follow(f.call)
		if err != nil {
			t.Fatal(err)
		}
		got := ""
		if i := slices.IndexFunc(resp.Checks, func(c *ztv1.WayCheck) bool { return c.State == "wrong" }); i >= 0 {
			got = resp.Checks[i].Part
		}
		if got != c.wrong {
			t.Errorf("%s with the host %q: the wrong part is %q, want %q in %v", c.request, c.host, got, c.wrong, resp.Checks)
		}
	}
}

// TestPods checks the diagnosis of calls between pods. Each case states the beginning of the most severe check.
func TestPods(t *testing.T) {
	noPods := func(f *fleet) { f.proxies["orders"][0].Record.Pod.Services = nil }
	plainPod := func(f *fleet) {
		noPods(f)
		f.call.Network.Services[0].Ports[0].Endpoints = []*logv1.KubernetesEndpoint{{Address: "10.0.0.20", Target: 8080, Workload: "shop/orders", NoSidecar: true}}
	}
	except := func(peers string) func(*fleet) {
		return func(f *fleet) {
			plainPod(f)
			f.put("Exception", "e", `finding: plaintext, subject: "orders:http", peers: [`+peers+`], owner: a, reason: test, until: "2026-07-09T00:00:00Z"`)
		}
	}
	web := func(fields string) func(*fleet) { return func(f *fleet) { f.put("Workload", "web", fields) } }
	listsHosts := func(f *fleet) {
		f.put("Workload", "orders", "serves: [{name: http, port: 8080, protocol: http, hosts: [www.shop.test]}]")
	}
	noGrant := func(f *fleet) { f.put("Grant", "all", "from: {workloads: [jobs]}, to: {services: [orders]}") }
	// rolledBack removes all sidecars from shop/orders, and moves the caller to a host without interception.
	rolledBack := func(peers string) func(*fleet) {
		return func(f *fleet) {
			except(peers)(f)
			f.proxies["orders"], f.proxies["web"][0].Pod = nil, ""
		}
	}
	terminating := func(f *fleet) {
		ending := f.proxies["orders"]
		rolledBack("10.0.0.6/32")(f)
		f.proxies["orders"], ending[0].Withdrawn, ending[0].Connected = ending, true, false
	}
	onlyGET := func(f *fleet) {
		except("10.0.0.6/32")(f)
		f.put("Grant", "all", "from: {workloads: [web]}, to: {services: [orders], methods: [GET]}")
	}
	// ended adds a pod of the caller whose sidecar has exited. Kubernetes may not have reported the end yet.
	ended := func(reported bool) func(*fleet) {
		return func(f *fleet) {
			i := f.addPod("web", "job", "10.0.0.40")
			i.Connected, i.Withdrawn, i.Record.Pod.Ready = false, reported, !reported
		}
	}
	// away disconnects a pod of shop/orders, and sets the result of the caller's health check of that pod.
	away := func(unhealthy, alone bool) func(*fleet) {
		return func(f *fleet) {
			front := f.readings["web1"].Clusters[7]
			f.proxies["orders"][0].Connected, front.Hosts[0].Unhealthy = false, unhealthy
			if !alone {
				f.addPod("orders", "other", "10.0.0.41")
				front.Hosts = append(front.Hosts, &ztv1.HostReading{Address: "10.0.0.41:8080"})
			}
		}
	}
	old := func(f *fleet) { f.proxies["web"][0].Transparent = false }
	// exposed gives the Service "front" one address of each kind, and puts its pod and the caller on different nodes.
	exposed := func(change func(*logv1.KubernetesService)) func(*fleet) {
		return func(f *fleet) {
			s := f.call.Network.Services[0]
			s.SecondAddress, s.Ports[0].NodePort, f.call.Network.Nodes = "fd00:96::5", 30080, &logv1.KubernetesNodes{Addresses: []string{"10.1.0.1"}}
			s.ExternalAddresses = []*logv1.KubernetesAddress{{Address: "192.0.2.1"}, {Address: "192.0.2.2", SourceRanges: []string{"10.9.0.0/16"}}}
			f.proxies["web"][0].Record.Pod.Node, f.proxies["orders"][0].Record.Pod.Node = "a", "b"
			if change != nil {
				change(s)
			}
		}
	}
	nodeLocal := exposed(func(s *logv1.KubernetesService) { s.NodeLocal = true })
	localNodePorts := exposed(func(s *logv1.KubernetesService) { s.LocalNodePorts = true })
	catchAll := func(f *fleet) { f.put("EdgeGateway", "public", `listeners: [{host: "*", scheme: http}]`) }
	foreign := exposed(func(s *logv1.KubernetesService) { s.Backends[0].Workload = "bank/vault" })
	for _, tt := range []struct {
		request, host, nonMesh string
		spoil                  func(*fleet)
		want                   string
	}{
		{request: "http://front"},
		{request: "http://[fd00:96::5]/", spoil: exposed(nil)},
		{request: "http://192.0.2.1/", spoil: exposed(nil)},
		{request: "http://10.1.0.1:30080/", spoil: exposed(nil)},
		{request: "http://10.1.0.1:30080/", spoil: localNodePorts, want: `unknown: Kubernetes Service shop/front sets "externalTrafficPolicy`},
		{request: "http://192.0.2.2/", spoil: exposed(nil), want: "wrong: the loadBalancerSourceRanges"},
		{request: "http://192.0.2.1/", spoil: foreign, want: "wrong: shop/web has not accepted the address"},
		{request: "http://front/", spoil: nodeLocal, want: `wrong: Kubernetes Service shop/front sets "internalTrafficPolicy`},
		{request: "POST http://front.shop/a?b"},
		{request: "GET front.shop.svc /"},
		{request: "http://Front.shop.svc.cluster.local.:80/"},
		{request: "GET front /"},
		{request: "GET orders /"},
		{request: "http://10.96.0.5/", host: "db.shop.mesh"},
		{request: "http://10.0.0.8:8080/"},
		{request: "TCP db"},
		{request: "postgres://user:secret@db-0.db/shop"},
		{request: "db-0.db.shop.svc:5432", spoil: old},
		{request: "http://front/", spoil: listsHosts},
		{request: "http://10.0.0.8:8080/", spoil: func(f *fleet) { f.proxies["orders"][0].Withdrawn = true }},
		{request: "http://10.0.0.8:8080/", nonMesh: "10.0.0.30", spoil: except("10.0.0.30/32")},
		{request: "http://front/", nonMesh: "10.0.0.30", want: "wrong: the caller at 10.0.0.30 has no mesh identity"},
		{request: "http://10.0.0.8:8080/", nonMesh: "10.0.0.30", spoil: func(f *fleet) { except("10.0.0.30/32")(f); catchAll(f) }},
		{request: "http://10.96.0.5:81/", nonMesh: "10.0.0.30", spoil: catchAll, want: "wrong: Kubernetes Service shop/front has no port 81"},
		{request: "http://front/", nonMesh: "10.0.0.31", spoil: catchAll, want: "wrong: the caller at 10.0.0.31 has no mesh identity"},
		{request: "http://192.0.2.9:81/", nonMesh: "10.0.0.30", spoil: catchAll, want: "wrong: EdgeGateway shop/public"},
		{request: "http://front/", host: "other.test", spoil: listsHosts, want: "wrong: denied (host)"},
		{request: "http://front:8080/", want: "wrong: Kubernetes Service shop/front has no port 8080"},
		{request: "https://front:80/", want: "wrong: port http of shop/orders accepts only HTTP"},
		{request: "TCP front:80", want: "unknown: port http of shop/orders accepts only HTTP"},
		{request: "TCP 10.0.0.9:22", want: "wrong: shop/db does not serve port 22"},
		{request: "http://orders.shop.mesh/", want: "wrong: pods cannot resolve"},
		{request: "http://front/", spoil: noGrant, want: "wrong: no grant allows the call"},
		{request: "http://front/", spoil: noPods, want: "wrong: Kubernetes Service shop/front has no ready pod"},
		{request: "http://front/", spoil: except("10.0.0.6/32"), want: "unknown: could not check the pods without a sidecar"},
		{request: "http://front/", spoil: except("10.0.0.7/32"), want: "wrong: the ready pods of Kubernetes Service shop/front have no sidecar"},
		{request: "POST http://front/", spoil: onlyGET, want: "unknown: could not check the pods without a sidecar"},
		{request: "GET orders /", spoil: rolledBack("10.0.0.6/32"), want: "unknown: could not check the pods without a sidecar"},
		{request: "http://orders.shop.mesh:15001/", spoil: terminating, want: "unknown: could not check the pods without a sidecar"},
		{request: "GET orders /", spoil: rolledBack("10.0.0.7/32"), want: "wrong: shop/orders has no proxy"},
		{request: "http://front/", spoil: func(f *fleet) {
			except("10.0.0.6/32")(f)
			f.addPod("web", "stranger", "10.0.0.40")
		}, want: "partly: for the calls from 10.0.0.40: the ready pods"},
		{request: "http://front.shop.svc.cluster.local/", spoil: ended(true)},
		{request: "TCP db", spoil: ended(true)},
		{request: "TCP db", spoil: ended(false), want: "unknown: the proxy of shop/web (instance job) appears to be running"},
		{request: "TCP db", spoil: func(f *fleet) {
			ended(true)(f)
			f.proxies["web"][0].Withdrawn = true
		}},
		{request: "TCP db", spoil: func(f *fleet) { f.proxies["web"][0].Connected = false }, want: "wrong: the proxy of shop/web (instance web1) is not connected"},
		{request: "http://front/", spoil: away(false, true), want: "unknown: the proxy of shop/orders (instance orders1) appears to be running"},
		{request: "http://front/", spoil: away(true, true), want: "wrong: the proxy of shop/orders (instance orders1) is not connected"},
		{request: "http://front/", spoil: away(true, false)},
		{request: "http://front.shop/", spoil: func(f *fleet) { // front.shop.shop.svc does not exist
			f.call.Network.Services[1].Name = "shop"
		}},
		{request: "http://front/", spoil: web(`intercept: "off"`), want: "wrong: the call arrives at port http of shop/orders without mutual TLS"},
		{request: "http://10.0.0.8:8080/", spoil: old, want: "wrong: the call arrives at port http of shop/orders without mutual TLS, because the caller's agent is too old"},
		{request: "http://other/", want: "unknown: no Kubernetes Service named other"},
		{request: "http://other/", spoil: web("intercept: all, otherDestinations: refuse"), want: "wrong: no Kubernetes Service named other"},
		{request: "TCP db-7.db:5432", want: "unknown: Kubernetes Service shop/db has no pod with a sidecar named db-7"},
		{request: "TCP db-0.db:5432", spoil: func(f *fleet) { f.proxies["db"][0].Record.Pod.Services = nil }, want: "wrong: db-0.db does not resolve"},
		{request: "TCP 10.0.0.9:5432", spoil: func(f *fleet) {
			f.call.Network.PeerAt = func(*why.Instance, netip.AddrPort) (string, error) { return "", errors.New("not proven") }
		}, want: "wrong: the call arrives at port sql of shop/db without mutual TLS"},
		{request: "TCP db", spoil: func(f *fleet) {
			f.readings["db1"].Clusters[1].Hosts[0].Refused = "connection refused"
		}, want: "wrong: the proxy of shop/db (instance db1) cannot connect to the application"},
		{request: "TCP db", spoil: func(f *fleet) {
			f.readings["web1"].Clusters[0] = &ztv1.ClusterReading{Name: xds.InterceptionReading, Hosts: []*ztv1.HostReading{{Refused: "flushed"}}}
		}, want: "wrong: the proxy of shop/web (instance web1) lacks its interception rules"},
		{request: "TCP db", spoil: func(f *fleet) {
			f.proxies["jobs"][0].Pod, f.proxies["web"] = "", append(f.proxies["web"], f.proxies["jobs"][0])
			f.put("Workload", "web", "")
		}, want: "partly: for the calls from 10.0.0.7: shop/web has no local port"},
	} {
		f := newPods(t)
		if tt.spoil != nil {
			tt.spoil(f)
		}
		f.call.Test = &ztv1.Test{As: &ztv1.Subject{Workload: "web"}, Request: tt.request, Source: tt.nonMesh, Headers: map[string]string{"host": tt.host}}
		if tt.nonMesh != "" {
			f.call.Test.As = nil
		}
		resp, err := why.Follow(f.call)
		if err != nil {
			t.Errorf("%s: %v", tt.request, err)
			continue
		}
		got := ""
		for _, state := range []string{"unknown", "partly", "wrong"} {
			if i := slices.IndexFunc(resp.Checks, func(c *ztv1.WayCheck) bool { return c.State == state }); i >= 0 {
				got = state + ": " + resp.Checks[i].Message
			}
		}
		if !strings.HasPrefix(got, tt.want) || tt.want == "" && got != "" {
			t.Errorf("%s: got %q, want %q in %v", tt.request, got, tt.want, resp.Checks)
		}
	}
}

// TestLargeWorkloads checks that Follow limits its work for large workloads, but still checks all of their proxies.
func TestLargeWorkloads(t *testing.T) {
	f := newPods(t)
	for n := range 300 {
		f.addPod("web", fmt.Sprint("web-", n), fmt.Sprintf("10.1.%d.%d", n/200, n%200))
		f.addPod("orders", fmt.Sprint("orders-", n), fmt.Sprintf("10.2.%d.%d", n/200, n%200))
	}
	f.proxies["web"][300].AckedRevision = 1
	lookups, instances := 0, f.call.Instances
	f.call.Instances = func(ref spec.Ref) []*why.Instance {
		lookups++
		return instances(ref)
	}
	f.call.Test = &ztv1.Test{As: &ztv1.Subject{Workload: "web"}, Request: "http://front/"}
	resp, err := why.Follow(f.call)
	if err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{"checked the routes of only 50 of the 301 instances", "1 of 301 proxies of shop/web have a problem"} {
		if !slices.ContainsFunc(resp.Checks, func(c *ztv1.WayCheck) bool { return strings.HasPrefix(c.Message, want) }) {
			t.Errorf("%v lacks %q", resp.Checks, want)
		}
	}
	if lookups != 2 {
		t.Errorf("listed the instances of two workloads %d times", lookups)
	}
}

// TestUnusualCalls checks that every kind of caller gets a diagnosis for every kind of destination.
func TestUnusualCalls(t *testing.T) {
	for _, as := range []*ztv1.Subject{nil, {Workload: "web"}, {Workload: "jobs"}, {Workload: "db"}, {SpiffeId: "spiffe://other.example/a"}} {
		f := newPods(t)
		f.proxies["jobs"][0].Pod, f.proxies["jobs"][0].Intercepts, f.proxies["db"] = "", true, nil
		f.call.Network.ServiceAt = func(netip.AddrPort, string) (spec.Ref, string) { return spec.Ref{}, "" }
		for _, host := range []string{
			"front", "db", "x.db", "orders.shop.mesh", "db.shop.mesh", "api.stripe.example", "localhost", "[::1]", "[fe80::1%25lo]",
			"0.0.0.0", "10.0.0.6", "10.0.0.8", "10.96.0.5", f.call.Index.VirtualRange().Addr().Next().String(),
		} {
			for _, form := range []string{"http://%s", "https://%s", "ws://%s:8080", "grpc://%s:5432/a.B/C", "x://%s", "TCP %s:15001", "TCP %s:5432"} {
				request := fmt.Sprintf(form, host)
				f.call.Test = &ztv1.Test{As: as, Request: request, Source: "10.0.0.30"}
				if resp, err := why.Follow(f.call); err != nil || len(resp.Checks) == 0 {
					t.Errorf("%s from %v: %v, %v", request, as, resp, err)
				}
			}
		}
	}
}

// TestInvalidCalls checks that Follow rejects malformed descriptions without repeating a password.
func TestInvalidCalls(t *testing.T) {
	for _, request := range []string{"orders", "GET /x", "http://", "redis://u:secret@db:99999", "TCP db:0", "get http://orders/", "mongodb://u:secret@a:1,b:x/"} {
		f := newPods(t)
		f.call.Test = &ztv1.Test{As: &ztv1.Subject{Workload: "web"}, Request: request}
		if _, err := why.Follow(f.call); err == nil || strings.Contains(err.Error(), "secret") {
			t.Errorf("%s: %v", request, err)
		}
	}
}
