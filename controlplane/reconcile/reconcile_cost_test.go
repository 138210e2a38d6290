package reconcile

import (
	"context"
	"crypto/sha256"
	"fmt"
	"reflect"
	"runtime"
	"runtime/pprof"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/cluster"
	"github.com/ztmesh/ztmesh/controlplane/proxies"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// meshLoop is a Reconciler with a fleet of services that have two proxies each. All proxies have their
// resources, but none has a stream.
type meshLoop struct {
	*testLoop
	tracker *proxies.Tracker
}

func newMeshLoop(t *testing.T, services int) *meshLoop {
	m := &meshLoop{testLoop: newTestLoop(t, prometheus.NewRegistry())}
	m.tracker = proxies.New(proxies.Config{Cluster: cluster.New(cluster.Config{}), Fleet: m.loop.cfg.Fleet, Now: time.Now})
	m.begin()
	m.put("Workload", "ops", "spec: {}")
	for s := range services {
		m.put("Workload", m.name(s), "spec: {serves: [{name: http, port: 8080, protocol: http}]}")
	}
	for s := range services {
		m.grant(s, "GET")
		for k := range 2 {
			id := fmt.Sprintf("%s-%d", m.name(s), k)
			hash := sha256.Sum256([]byte(id))
			m.apply(&logv1.Entry{Op: &logv1.Entry_PutToken{PutToken: &logv1.PutToken{Token: &logv1.Token{
				Id: id, SecretHash: hash[:], Workload: "shop/" + m.name(s), Expires: timestamppb.New(time.Now().Add(time.Hour)),
			}}}})
			m.apply(&logv1.Entry{Op: &logv1.Entry_Redeem{Redeem: &logv1.Redeem{Id: id, SecretHash: hash[:], Instance: &logv1.Instance{
				Id: id, Workload: "shop/" + m.name(s), Address: fmt.Sprintf("10.0.%d.%d", s, k), EgressAddress: "127.0.0.1", KeyHash: hash[:], Agent: true,
			}}}})
		}
	}
	m.serve()
	for s := range services {
		for k := range 2 {
			m.loop.OnConnect(fmt.Sprintf("%s-%d", m.name(s), k))
		}
	}
	m.tracker.Refresh()
	return m
}

func (m *meshLoop) name(s int) string { return fmt.Sprintf("s%03d", s) }

func (m *meshLoop) grant(s int, method string) {
	m.t.Helper()
	m.put("Grant", m.name(s), fmt.Sprintf("spec: {from: {workloads: [ops]}, to: {services: [%s], methods: [%s]}}", m.name(s), method))
}

func (m *meshLoop) serve() {
	m.t.Helper()
	if err := m.update(); err != nil {
		m.t.Fatal(err)
	}
	if got, _ := m.loop.Served(); got != m.st.Revision() {
		m.t.Fatalf("revision %d is served, want %d", got, m.st.Revision())
	}
}

// TestOneChangeCostsWhatItChanges checks that the cost of changing a grant does not grow with the number of
// unaffected proxies. The cost covers all work from receiving the new state to updating the proxies' status.
// The test counts allocations, because they do not depend on machine load.
func TestOneChangeCostsWhatItChanges(t *testing.T) {
	cost := func(services int) float64 {
		m := newMeshLoop(t, services)
		round := 0
		return testing.AllocsPerRun(20, func() {
			round++
			m.grant(0, []string{"GET", "PUT"}[round%2])
			m.serve()
			m.tracker.Refresh()
		})
	}
	small, large := cost(10), cost(200)
	t.Logf("%.0f allocations with 20 proxies, %.0f with 400", small, large)
	if large > 1.2*small {
		t.Errorf("one changed grant costs %.0f allocations with 400 proxies, and %.0f with 20", large, small)
	}
}

// openFleet is a mesh in which every workload may call every service.
type openFleet struct {
	*peerLoop
	features     xds.Features
	perNamespace int
}

// newOpenFleet returns an openFleet that has ten workloads in each namespace.
func newOpenFleet(t testing.TB, workloads int, pods bool) *openFleet {
	m := newFleet(t, workloads, 10, pods)
	m.open()
	return m
}

// newFleet returns a fleet that has no Grants yet.
func newFleet(t testing.TB, workloads, perNamespace int, pods bool) *openFleet {
	m := &openFleet{newPeerLoop(t), xds.Features{
		Pod: pods, Intercepts: !pods, OnDemand: true, Transparent: true, InternalListeners: true, CountsTraffic: true, SortsEgress: true,
		CallerAddress: true, ChecksListening: true,
	}, perNamespace}
	m.declare("Mesh", "mesh/mesh", "trustDomain: shop.example, routing: address")
	for n := range workloads {
		m.add(n)
		m.changed = state.Changes{} // the first state needs no list of changes
	}
	return m
}

func (m *openFleet) open() {
	m.declare("Grant", "mesh/open", "from: {anyWorkload: true}, to: {allServices: true, ports: [http]}")
	m.step()
}

func (m *openFleet) ref(n int) spec.Ref {
	return spec.Ref{Namespace: fmt.Sprint("team", n/m.perNamespace), Name: fmt.Sprint("w", n)}
}

// add adds a workload with one instance. The port differs from those of the nine previous workloads.
func (m *openFleet) add(n int) {
	namespace, name, port := m.ref(n).Namespace, m.ref(n).Name, uint32(8000+n%10)
	ref := namespace + "/" + name
	m.declare("Workload", ref, fmt.Sprintf("serves: [{name: http, port: %d, protocol: http}], attest: {kubernetes: {cluster: main}}", port))
	m.apply(&logv1.Entry{Op: &logv1.Entry_Apply{Apply: &logv1.Apply{
		ValidatedAt: m.st.Revision(), VirtualAddresses: []*logv1.VirtualAddress{{Service: ref, Number: uint32(n + 1)}},
	}}})
	m.enroll(name, ref, fmt.Sprintf("10.1.%d.%d", n/250, 1+n%250))
	if m.features.Pod {
		m.apply(&logv1.Entry{Op: &logv1.Entry_KubernetesFacts{KubernetesFacts: &logv1.KubernetesFacts{Cluster: "main", PutServices: []*logv1.KubernetesService{{
			Cluster: "main", Namespace: namespace, Name: name, Domain: "cluster.local", Address: fmt.Sprintf("10.96.%d.%d", n/250, 1+n%250),
			Ports: []*logv1.KubernetesPort{{Port: 80, Target: port}}, Backends: []*logv1.KubernetesBackend{{Workload: ref}},
		}}}}})
	}
}

// connect is like OnConnect for a proxy with the fleet's features, which the xDS server could learn only from a stream.
func (m *openFleet) connect(n int) *xds.Resources {
	i, _ := m.st.Instance(fmt.Sprint("w", n))
	p := &proxy{workload: m.ref(n), hasAgent: true, features: m.features}
	c, err := m.loop.firstConfiguration(p.workload, nil)
	if err != nil {
		m.t.Fatal(err)
	}
	resources, _, err := c.resources(i, p.features, boundListeners{}, m.loop.pool)
	if err != nil {
		m.t.Fatal(err)
	}
	m.loop.configs[p.workload], m.loop.connected[i.Id] = c, p
	return m.loop.withPeers(m.loop.served, i, p, c, resources)
}

// TestOpenFleetSharing checks that a proxy's resources do not depend on the other proxies of the server.
func TestOpenFleetSharing(t *testing.T) {
	const workloads = 60
	for _, pods := range []bool{false, true} {
		m := newOpenFleet(t, workloads, pods)
		m.declare("Workload", "team0/w1", "attest: {kubernetes: {cluster: other}}")
		m.step()
		connected := []int{0, 1, 2, 3, 10}
		for _, n := range connected {
			m.connect(n)
		}
		m.add(workloads)
		u, err := m.loop.prepare(m.st, m.changed.InstanceIDs)
		if err != nil {
			t.Fatal(err)
		}
		for _, n := range connected {
			m.loop = newPeerLoop(t).loop
			m.step()
			got, want := u.resources[fmt.Sprint("w", n)].All(), m.connect(n).All()
			if !slices.EqualFunc(got, want, func(a, b *xds.Resource) bool { return a.Name == b.Name && a.Version == b.Version }) {
				t.Errorf("pods %v: workload %d has other resources than it has as the only proxy of a server", pods, n)
			}
		}
	}
}

// BenchmarkOpenFleet measures what a server spends on each proxy in an open mesh of 2,000 workloads: to configure the
// proxy, and to update it after a workload is added or removed, or a Block is added. The mesh has one, ten or all workloads in
// each namespace. The proxies of 400 workloads are connected, and nothing is sent.
func BenchmarkOpenFleet(b *testing.B) {
	const workloads, connected = 2000, 400
	for _, kind := range []string{"vm", "pod"} {
		for _, perNamespace := range []int{1, 10, workloads + 1} {
			b.Run(fmt.Sprint(kind, "/", min(perNamespace, workloads)), func(b *testing.B) {
				for b.Loop() {
					m := newFleet(b, workloads, perNamespace, kind == "pod")
					m.open()
					first := m.connect(connected) // builds what all proxies share
					b.ReportMetric(float64(newAgentStream().send(b, first))/1024, "KiB-sent/proxy")
					heap := liveHeap()
					perProxy(b, "connect", connected, func() {
						for n := range connected {
							m.connect(n)
						}
					})
					b.ReportMetric((liveHeap()-heap)/1024/connected, "KiB/proxy")
					m.add(workloads)
					perProxy(b, "update", connected, func() { m.updateAll(connected) })
					m.declare("Block", "team0/stolen", "workloads: [w0], reason: stolen")
					perProxy(b, "block", connected, func() { m.step() })
					m.remove("Workload", m.ref(workloads))
					perProxy(b, "remove", connected, func() { m.updateAll(connected) })
				}
			})
		}
	}
}

// updateAll serves the changes, which must update at least the given number of proxies.
func (m *openFleet) updateAll(proxies int) {
	if updated := m.step(); len(updated) < proxies {
		m.t.Fatalf("got updates for %d proxies, want at least %d", len(updated), proxies)
	}
}

// remove deletes a document.
func (m *openFleet) remove(kind string, ref spec.Ref) {
	m.apply(&logv1.Entry{Op: &logv1.Entry_Apply{Apply: &logv1.Apply{
		ValidatedAt: m.st.Revision(), Deletes: []*logv1.Key{{Kind: kind, Namespace: ref.Namespace, Name: ref.Name}},
	}}})
}

// perProxy reports the CPU time of a step for each proxy. CPU profiles have the step's name as a label.
func perProxy(b *testing.B, step string, proxies int, do func()) {
	start := processTime(b)
	pprof.Do(b.Context(), pprof.Labels("step", step), func(context.Context) { do() })
	b.ReportMetric((processTime(b)-start).Seconds()*1000/float64(proxies), "ms-"+step+"/proxy")
}

// newRing returns a fleet in which each workload may call five others.
func newRing(t testing.TB, workloads int, pods bool) *openFleet {
	m := newFleet(t, workloads, 10, pods)
	for n := range workloads {
		var callers []string
		for i := range 5 {
			callers = append(callers, m.ref((n+1+i)%workloads).String())
		}
		m.declare("Grant", m.ref(n).String(), fmt.Sprintf("from: {workloads: [%s]}, to: {services: [w%d], methods: [GET], paths: [/api/**, /status]}", strings.Join(callers, ", "), n))
	}
	m.step()
	return m
}

// BenchmarkRing is like BenchmarkOpenFleet for 1,000 workloads that call five services each. The update is a Grant for all services.
func BenchmarkRing(b *testing.B) {
	const workloads, rounds = 1000, 5
	for _, kind := range []string{"vm", "pod"} {
		b.Run(kind, func(b *testing.B) {
			for b.Loop() {
				m := newRing(b, workloads, kind == "pod")
				heap := liveHeap()
				perProxy(b, "connect", workloads, func() {
					for n := range workloads {
						m.connect(n)
					}
				})
				b.ReportMetric((liveHeap()-heap)/1024/workloads, "KiB/proxy")
				perProxy(b, "update", rounds*workloads, func() {
					for round := range rounds {
						m.declare("Grant", "mesh/all", fmt.Sprintf("from: {workloads: [team0/w0]}, to: {allServices: true, ports: [http], paths: [/round/%d]}", round))
						m.updateAll(workloads)
					}
				})
			}
		})
	}
}

func liveHeap() float64 {
	runtime.GC()
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return float64(stats.HeapAlloc)
}

func processTime(t testing.TB) time.Duration {
	var usage syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &usage); err != nil {
		t.Fatal(err)
	}
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

func newLoopWithGrant(t *testing.T) *peerLoop {
	m := newPeerLoop(t)
	m.declare("Workload", "shop/web", "")
	m.declare("Workload", "shop/orders", "serves: [{name: http, port: 8080, protocol: http}]")
	m.declare("Grant", "shop/g", "from: {workloads: [web]}, to: {services: [orders], methods: [GET]}")
	m.enroll("orders", "shop/orders", "10.0.0.1")
	m.step()
	return m
}

// TestCompiledByValidation checks that the configurations from a validation equal those that the Reconciler compiles,
// and that the Reconciler uses them unless there is a shadow proposal.
func TestCompiledByValidation(t *testing.T) {
	for _, proposal := range []bool{false, true} {
		m := newLoopWithGrant(t)
		if proposal {
			m.apply(&logv1.Entry{Op: &logv1.Entry_Propose{Propose: &logv1.Propose{Namespaces: []string{"shop"}}}})
		}
		evaluate := func() *servedState {
			s, err := newServedState(m.loop.cfg.Views, m.st, time.Now(), m.loop.cfg.Logger)
			if err != nil {
				t.Fatal(err)
			}
			return s
		}
		without := evaluate()
		all, compiled := without.index.AllWorkloads(without.index), view.NewCompiled(without.view, without.at)
		if _, err := compiled.Affected(without.view, without.view, all, func(spec.Ref) bool { return true }, nil); err != nil {
			t.Fatal(err)
		}
		m.loop.cfg.Views.SetCompiled(compiled)
		with := evaluate()
		for _, ref := range all {
			want, _ := without.compile(ref)
			if got, err := with.compile(ref); err != nil || !reflect.DeepEqual(got, want) {
				t.Errorf("%s: got %+v, %v, want %+v", ref, got, err, want)
			}
			if unused := compiled.Take(ref, m.st.VirtualAddress) != nil; unused != proposal {
				t.Errorf("%s: the configuration is unused: %t, want %t", ref, unused, proposal)
			}
		}
	}
}

// TestGrantKeepsEndpoints checks that a changed Grant rebuilds endpoints only together with another change.
func TestGrantKeepsEndpoints(t *testing.T) {
	m := newLoopWithGrant(t)
	rebuilds := func(method string, want int) {
		t.Helper()
		m.declare("Grant", "shop/g", "from: {workloads: [web]}, to: {services: [orders], methods: ["+method+"]}")
		u, err := m.loop.prepare(m.st, m.changed.InstanceIDs)
		if err != nil {
			t.Fatal(err)
		}
		if got := len(u.endpoints()); got != want {
			t.Errorf("the endpoints of %d clusters were rebuilt, want %d", got, want)
		}
		m.changed = state.Changes{}
		m.loop.push(u)
	}
	rebuilds("PUT", 0)
	m.withdraw("orders")
	rebuilds("GET", 1)
	m.declare("Workload", "shop/orders", "serves: [{name: http, port: 8081, protocol: http}]")
	rebuilds("PUT", 1)
}
