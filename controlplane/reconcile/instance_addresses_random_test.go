package reconcile

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// TestDerivedPeerLists checks under random changes that each proxy's list equals a list that is built without any other, and
// that no list outlives its proxies.
func TestDerivedPeerLists(t *testing.T) {
	random := rand.New(rand.NewPCG(trial.Seed(t), 0))
	pick := func(options ...string) string { return options[random.IntN(len(options))] }
	for range trial.ByTier(t, 8, 40) {
		m := newPeerLoop(t)
		m.declare("Mesh", "mesh/mesh", "trustDomain: shop.example")
		m.declare("Grant", "mesh/open", "from: {anyWorkload: true}, to: {allServices: true, ports: [db]}")
		for n := range random.IntN(2) * (maxIndexedCallees - 6) { // the lists are near the limit of the index
			m.declare("Workload", fmt.Sprint("idle/w", n), servesDB)
		}
		declare := func(ref string) {
			m.declare("Workload", ref, pick(servesDB, servesDB, "serves: [{name: db, port: 5432, protocol: http}, {name: admin, port: 81, protocol: tcp}]",
				"serves: [{name: admin, port: 5432, protocol: tcp}]")+pick("", "", ", addresses: [10.0.0.3, 10.0.0.100]")+
				pick("", "", ", acceptAddresses: [{workload: a/db, addresses: [10.0.0.100]}]"))
		}
		var callers, instances []string
		for n, namespace := range []string{"a", "b", "c", "d", "e", "f"} {
			declare(namespace + "/db")
			declare(namespace + "/web")
			m.enroll(namespace, namespace+"/web", fmt.Sprint("10.0.1.", n))
			callers = append(callers, namespace)
		}
		m.step()
		connected := 0
		for step := range 40 {
			namespace := pick(callers...)
			switch n := random.IntN(8); {
			case n == 0:
				declare(namespace + pick("/db", "/web", fmt.Sprint("/new", step)))
			case n == 1:
				m.declare("Grant", namespace+"/g", "from: {workloads: ["+pick(callers...)+"/web]}, to: {services: ["+pick("db", "web")+"]}")
			case n == 2:
				m.declare("Exception", namespace+"/open", openDB)
			case n == 3:
				m.declare("Block", namespace+"/b", "workloads: ["+pick("db", "web")+"], reason: r")
			case n == 4 && len(instances) > 0:
				m.apply(&logv1.Entry{Op: &logv1.Entry_Deregister{Deregister: &logv1.Deregister{Instance: instances[0]}}})
				instances = instances[1:]
			default:
				instances = append(instances, fmt.Sprint("i", step))
				m.enroll(fmt.Sprint("i", step), namespace+"/db", fmt.Sprint("10.0.0.", 1+random.IntN(8)), func(i *logv1.Instance) {
					i.Joining = random.IntN(3) == 0
					i.Intercepts = !i.Joining
				})
			}
			if random.IntN(3) == 0 { // the next update has several changes
				continue
			}
			m.step()
			if connected < len(callers) && random.IntN(3) == 0 {
				m.intercept(callers[connected])
				connected++
			} else if connected > 0 && random.IntN(8) == 0 {
				connected--
				m.loop.OnDisconnect(callers[connected])
			}
			for _, id := range callers[:connected] {
				i, _ := m.st.Instance(id)
				ref := spec.Ref{Namespace: id, Name: "web"}
				want := new(peerLists).listFor(m.loop.served, ref, m.loop.configs[ref].Config, i, nil).encode(m.loop.pool, nil)
				if got := m.lists[id]; got.Version != want.Version {
					t.Fatalf("step %d: %s has the list %q, want %q", step, ref, got.Body.Value, want.Body.Value)
				}
			}
		}
		for _, id := range callers[:connected] {
			m.loop.OnDisconnect(id)
		}
		if ls := m.loop.peers; len(ls.shared)+len(ls.byCallee)+len(ls.claiming)+len(ls.recent) > 0 {
			t.Fatalf("no proxy is connected, but the server still maintains lists: %+v", ls)
		}
	}
}

// TestPeerListsShareWork checks that the work for the lists of an open mesh does not grow with the number of namespaces times the
// number of instances.
func TestPeerListsShareWork(t *testing.T) {
	const workloads = 200
	m := newOpenFleet(t, workloads, false)
	for n := 0; n < workloads; n += 10 {
		m.connect(n)
	}
	m.add(workloads)
	m.step()
	added := 0
	allocations := testing.AllocsPerRun(3, func() {
		added++
		m.enroll(fmt.Sprint("new", added), "team0/w1", fmt.Sprint("10.2.0.", added))
		m.step()
	})
	if m.lists["w0"] == nil || m.lists["w0"] != m.lists["w190"] {
		t.Error("two namespaces do not share their list")
	}
	if limit := float64(workloads * workloads / 10); allocations > limit {
		t.Errorf("a new instance takes %.0f allocations, want at most %.0f, which is one for each entry of each list", allocations, limit)
	}
}
