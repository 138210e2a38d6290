package reconcile

import (
	"fmt"
	"runtime"
	"slices"
	"syscall"
	"testing"
	"time"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/wire/xdswire"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// openFleet is a mesh in which every workload may call every service. Each namespace has ten workloads.
type openFleet struct {
	*peerLoop
	features xds.Features
}

func newOpenFleet(t testing.TB, workloads int, pods bool) *openFleet {
	m := &openFleet{newPeerLoop(t), xds.Features{
		Pod: pods, Intercepts: !pods, OnDemand: true, Transparent: true, InternalListeners: true, CountsTraffic: true, SortsEgress: true,
	}}
	m.declare("Mesh", "mesh/mesh", "trustDomain: shop.example, routing: address")
	for n := range workloads {
		m.add(n)
		m.changed = state.Changes{} // the first state needs no list of changes
	}
	m.declare("Grant", "mesh/open", "from: {anyWorkload: true}, to: {allServices: true, ports: [http]}")
	m.step()
	return m
}

// add adds a workload with one instance. The port differs from those of the other workloads in the namespace.
func (m *openFleet) add(n int) {
	namespace, name, port := fmt.Sprint("team", n/10), fmt.Sprint("w", n), uint32(8000+n%10)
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
	p := &proxy{hasAgent: true, features: m.features}
	p.workload.Namespace, p.workload.Name = fmt.Sprint("team", n/10), i.Id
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
// proxy, and to update it after a workload or a Block is added. The proxies of 100 workloads are connected, and nothing is sent.
func BenchmarkOpenFleet(b *testing.B) {
	const workloads, connected = 2000, 100
	for _, name := range []string{"vm", "pod"} {
		b.Run(name, func(b *testing.B) {
			for b.Loop() {
				m := newOpenFleet(b, workloads, name == "pod")
				first := m.connect(connected) // builds what all proxies share
				b.ReportMetric(sentKiB(first), "KiB-sent/proxy")
				heap, start := liveHeap(), processTime(b)
				for n := range connected {
					m.connect(n)
				}
				b.ReportMetric((processTime(b)-start).Seconds()*1000/connected, "ms-connect/proxy")
				b.ReportMetric((liveHeap()-heap)/1024/connected, "KiB/proxy")
				m.add(workloads)
				start = processTime(b)
				if updated := m.step(); len(updated) <= connected {
					b.Fatalf("only %d proxies were updated", len(updated))
				}
				b.ReportMetric((processTime(b)-start).Seconds()*1000/connected, "ms-update/proxy")
				m.declare("Block", "team0/stolen", "workloads: [w1], reason: stolen")
				start = processTime(b)
				m.step()
				b.ReportMetric((processTime(b)-start).Seconds()*1000/connected, "ms-block/proxy")
			}
		})
	}
}

// sentKiB returns the size of the responses in which an agent receives the resources.
func sentKiB(resources *xds.Resources) (size float64) {
	responses := map[string][]*discoveryv3.Resource{}
	for _, r := range resources.All() {
		key := r.Type
		if r.Type == xds.ExtensionType { // each has its own response
			key = r.Name
		}
		responses[key] = append(responses[key], &discoveryv3.Resource{Name: r.Name, Version: r.Version, Resource: r.Compact()})
	}
	for _, list := range responses {
		m := &discoveryv3.DeltaDiscoveryResponse{Resources: list}
		xdswire.Compress(m)
		size += float64(proto.Size(m)) / 1024
	}
	return size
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
