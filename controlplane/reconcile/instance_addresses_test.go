package reconcile

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// peerLoop is a testLoop that records the peer lists that the proxies receive.
type peerLoop struct {
	*testLoop
	lists map[string]*xds.Resource // by instance
}

func newPeerLoop(t testing.TB) *peerLoop {
	m := &peerLoop{newTestLoop(t, prometheus.NewRegistry()), map[string]*xds.Resource{}}
	m.begin()
	return m
}

func (m *peerLoop) declare(kind, ref, fields string) {
	m.t.Helper()
	namespace, name, _ := strings.Cut(ref, "/")
	docs, problems := spec.Parse([]spec.File{{Name: "f", Content: fmt.Appendf(nil,
		"{apiVersion: ztmesh.dev/v1alpha1, kind: %s, metadata: {namespace: %s, name: %s}, spec: {%s}}", kind, namespace, name, fields)}})
	if len(problems) > 0 {
		m.t.Fatal(problems)
	}
	m.apply(&logv1.Entry{Op: &logv1.Entry_Apply{Apply: &logv1.Apply{ValidatedAt: m.st.Revision(), Puts: []*logv1.Put{
		{Key: &logv1.Key{Kind: kind, Namespace: namespace, Name: name}, Document: spec.Canonical(docs[0])},
	}}}})
}

// enroll adds an intercepting instance that has proven its address, unless the edit function changes that.
func (m *peerLoop) enroll(id, workload, address string, edit ...func(*logv1.Instance)) {
	m.t.Helper()
	hash := sha256.Sum256([]byte(id))
	i := &logv1.Instance{
		Id: id, Workload: workload, Address: address, ProvenAddress: address, EgressAddress: "127.0.0.1", KeyHash: hash[:], Agent: true, Intercepts: true,
	}
	for _, f := range edit {
		f(i)
	}
	m.apply(&logv1.Entry{Op: &logv1.Entry_PutToken{PutToken: &logv1.PutToken{Token: &logv1.Token{
		Id: id, SecretHash: hash[:], Workload: workload, Expires: timestamppb.New(time.Now().Add(time.Hour)),
	}}}})
	m.apply(&logv1.Entry{Op: &logv1.Entry_Redeem{Redeem: &logv1.Redeem{Id: id, SecretHash: hash[:], Instance: i}}})
}

func (m *peerLoop) withdraw(id string) {
	m.apply(&logv1.Entry{Op: &logv1.Entry_Endpoints{Endpoints: &logv1.Endpoints{Withdraw: []string{id}}}})
}

// step serves the current state, and returns the instances that received resources.
func (m *peerLoop) step() (updated []string) {
	m.t.Helper()
	u, err := m.loop.prepare(m.st, m.changed.InstanceIDs)
	if err != nil {
		m.t.Fatal(err)
	}
	m.changed = state.Changes{}
	m.loop.push(u)
	for id, resources := range u.resources {
		m.lists[id], updated = resources.Get(xds.ExtensionType, xds.PeersName), append(updated, id)
	}
	slices.Sort(updated)
	return updated
}

// intercept connects an instance's proxy. The fleet learns features only from a stream, so they are set afterward.
func (m *peerLoop) intercept(id string) {
	m.t.Helper()
	m.loop.OnConnect(id)
	i, _ := m.st.Instance(id)
	p := m.loop.connected[id]
	p.features = xds.Features{Intercepts: true, Transparent: true, InternalListeners: true}
	c := m.loop.configs[p.workload]
	resources, _, err := c.resources(i, p.features, boundListeners{}, m.loop.pool)
	if err != nil {
		m.t.Fatal(err)
	}
	m.lists[id] = m.loop.withPeers(m.loop.served, i, p, c, resources).Get(xds.ExtensionType, xds.PeersName)
}

// selects checks the workload that an address selects for the instance "web", both in its proxy's list and
// according to view.PeerAt. If want is not a workload, it is part of the explanation why there is none.
func (m *peerLoop) selects(address, want string) {
	m.t.Helper()
	m.step()
	from, _ := m.st.Instance("web")
	s, dialed := m.loop.served, netip.MustParseAddrPort(address)
	peer, err := s.view.PeerAt(s.state, s.index, spec.Ref{Namespace: "shop", Name: "web"}, from, dialed)
	list := string(m.lists["web"].Any().GetValue())
	var none *view.NoPeerError
	if errors.As(err, &none) {
		if !strings.Contains(none.Error(), want) || strings.Contains(list, "'"+address+"':") {
			m.t.Errorf("%s: got %q and the list %q, want %s", address, err, list, want)
		}
	} else if peer.Workload.String() != want || !strings.Contains(list, "'"+address+"':'peer/"+want+"/") {
		m.t.Errorf("%s: got %s and the list %q, want %s", address, peer.Workload, list, want)
	}
}

const servesDB = "serves: [{name: db, port: 5432, protocol: tcp}]"

// TestAddressSelectsInstance checks which instance an address selects while instances and documents change.
func TestAddressSelectsInstance(t *testing.T) {
	m := newPeerLoop(t)
	m.declare("Workload", "shop/web", "")
	for _, w := range []string{"shop/db", "shop/private", "bank/db", "evil/db", "evil/silent"} {
		m.declare("Workload", w, servesDB)
	}
	m.declare("Service", "shop/all", "workloads: [db]")
	m.declare("Grant", "shop/g", "from: {workloads: [web]}, to: {services: [all]}")
	m.declare("Grant", "bank/g", "from: {workloads: [shop/web]}, to: {services: [db]}")
	m.declare("Grant", "evil/g", "from: {workloads: [shop/web]}, to: {services: [db]}")
	m.enroll("web", "shop/web", "10.0.0.1")
	m.enroll("a", "shop/db", "10.0.0.2")
	m.step()
	m.intercept("web")
	m.selects("10.0.0.2:5432", "shop/db")
	m.selects("10.0.0.2:5433", "no instance serves")

	t.Log("only proven addresses count")
	m.enroll("claims", "evil/db", "10.0.0.3", func(i *logv1.Instance) { i.ProvenAddress = "10.0.0.4" })
	m.selects("10.0.0.3:5432", "has not proven")
	m.selects("10.0.0.4:5432", "no instance serves")
	m.enroll("nat", "bank/db", "192.168.0.5", func(i *logv1.Instance) { i.DialAddress, i.ProvenAddress = "10.0.0.5", "10.0.0.5" })
	m.selects("10.0.0.5:5432", "bank/db")
	m.selects("192.168.0.5:5432", "has not proven")
	for address, why := range map[string]string{"127.0.0.9": "loopback", "fe80::1": "link-local", "240.77.0.9": "virtual"} {
		m.enroll(why, "evil/db", address)
		m.selects(netip.AddrPortFrom(netip.MustParseAddr(address), 5432).String(), why)
	}

	m.enroll("six", "bank/db", "fd00::5")
	m.selects("[fd00::5]:5432", "bank/db")

	t.Log("another namespace cannot take a port at a shared address")
	m.enroll("z1", "evil/db", "10.0.0.2")
	m.selects("10.0.0.2:5432", "shop/db")
	m.enroll("z2", "evil/db", "10.0.0.5")
	m.selects("10.0.0.5:5432", "bank/db")
	m.enroll("first", "evil/silent", "10.0.0.6")
	m.enroll("second", "bank/db", "10.0.0.6")
	m.selects("10.0.0.6:5432", "bank/db")
	m.enroll("private", "shop/private", "10.0.0.6")
	m.selects("10.0.0.6:5432", "no grant")
	m.declare("Workload", "shop/private", "")
	m.selects("10.0.0.6:5432", "bank/db")

	t.Log("an instance stays callable until a connected instance has its address")
	m.enroll("b", "shop/db", "10.0.0.7")
	m.apply(&logv1.Entry{Op: &logv1.Entry_SetInstanceState{SetInstanceState: &logv1.SetInstanceState{
		Instance: "b", State: logv1.InstanceState_INSTANCE_STATE_LEAVING,
	}}})
	m.withdraw("b")
	m.selects("10.0.0.7:5432", "shop/db")
	m.enroll("c", "bank/db", "10.0.0.7")
	m.selects("10.0.0.7:5432", "bank/db")
	m.declare("Grant", "bank/g", "from: {workloads: [db]}, to: {services: [db]}")
	m.selects("10.0.0.7:5432", "shop/db")

	t.Log("localhost selects only the own namespace, and only if the mesh routes by address")
	m.declare("Mesh", "mesh/mesh", "trustDomain: shop.example, routing: address")
	m.enroll("foreign-neighbor", "evil/db", "10.0.0.1")
	m.selects("10.0.0.1:5432", "evil/db")
	m.selects("127.0.0.1:5432", "loopback")
	m.enroll("neighbor", "shop/db", "10.0.0.1")
	m.selects("127.0.0.1:5432", "shop/db")
	m.declare("Mesh", "mesh/mesh", "trustDomain: shop.example, routing: name")
	m.selects("127.0.0.1:5432", "loopback")
}

// TestInstanceChangeUpdatesOnlyItsCallers checks which proxies receive resources when an instance changes.
func TestInstanceChangeUpdatesOnlyItsCallers(t *testing.T) {
	m := newPeerLoop(t)
	m.declare("Workload", "shop/db", servesDB)
	for n, name := range []string{"web", "explicit", "unrelated", "off"} {
		m.declare("Workload", "shop/"+name, "")
		m.enroll(name, "shop/"+name, fmt.Sprint("10.0.1.", n))
	}
	m.declare("Workload", "shop/off", `intercept: "off"`)
	m.declare("Grant", "shop/g", "from: {workloads: [web, explicit, \"off\"]}, to: {services: [db]}")
	m.step()
	m.loop.OnConnect("explicit")
	for _, id := range []string{"web", "unrelated", "off"} {
		m.intercept(id)
	}
	before := m.loop.configs[spec.Ref{Namespace: "shop", Name: "web"}]
	m.enroll("db", "shop/db", "10.0.0.2")
	if got := m.step(); !slices.Equal(got, []string{"web"}) {
		t.Errorf("a new instance updated %v, want only web", got)
	}
	if m.loop.configs[spec.Ref{Namespace: "shop", Name: "web"}] != before {
		t.Error("a new instance caused its caller to be compiled again")
	}
	m.withdraw("db")
	if got := m.step(); got != nil {
		t.Errorf("a change that affects no address updated %v", got)
	}
	m.apply(&logv1.Entry{Op: &logv1.Entry_Deregister{Deregister: &logv1.Deregister{Instance: "db"}}})
	m.selects("10.0.0.2:5432", "no instance serves")
}

// BenchmarkInstanceChange measures a server's work for one instance that moves, among 10,000 instances of 1,000
// workloads. Each workload has one intercepting proxy on the server, and calls five other workloads. One more
// workload calls all of them, as Prometheus does.
func BenchmarkInstanceChange(b *testing.B) {
	const workloads, instances = 1000, 10
	m := newPeerLoop(b)
	m.declare("Workload", "shop/web", "")
	m.enroll("web", "shop/web", "10.9.0.1")
	for w := range workloads {
		name, callers := fmt.Sprint("w", w), "web"
		for n := range 5 {
			callers += fmt.Sprint(", w", (w+n+1)%workloads)
		}
		m.declare("Workload", "shop/"+name, servesDB)
		m.declare("Grant", "shop/"+name, "from: {workloads: ["+callers+"]}, to: {services: ["+name+"]}")
		for n := range instances {
			m.enroll(fmt.Sprint(name, "-", n), "shop/"+name, fmt.Sprintf("10.%d.%d.%d", w/250, w%250, n))
			m.changed = state.Changes{} // the first state needs no list of changes
		}
	}
	m.step()
	m.intercept("web")
	for w := range workloads {
		m.intercept(fmt.Sprint("w", w, "-0"))
	}
	for n := 0; b.Loop(); n++ {
		address := fmt.Sprint("10.8.0.", n%2)
		m.apply(&logv1.Entry{Op: &logv1.Entry_Place{Place: &logv1.Place{Instance: "w7-1", Address: address, ProvenAddress: address}}})
		if updated := m.step(); len(updated) != 6 {
			b.Fatalf("updated %v, want 6 proxies", updated)
		}
	}
}

// TestJoiningInstance checks how a caller reaches an instance whose agent starts for the first time.
func TestJoiningInstance(t *testing.T) {
	m := newPeerLoop(t)
	m.declare("Workload", "shop/web", "")
	m.declare("Workload", "shop/db", servesDB)
	m.declare("Grant", "shop/g", "from: {workloads: [web]}, to: {services: [db]}")
	m.enroll("web", "shop/web", "10.0.0.9")
	m.enroll("old", "shop/db", "10.0.0.3")
	m.step()
	m.intercept("web")
	m.intercept("old")
	joining := func(i *logv1.Instance) { i.Joining, i.Intercepts = true, false }
	tolerates := func(want ...string) {
		t.Helper()
		m.step()
		if got := m.loop.configs[spec.Ref{Namespace: "shop", Name: "db"}].Inbound[0].Refusals[0].ToleratedAt; !slices.Equal(got, want) {
			t.Errorf("callers that have joined may call %v without TLS, want %v", got, want)
		}
	}
	const direct = "starting for the first time"

	m.enroll("a", "shop/db", "10.0.0.2", joining)
	m.selects("10.0.0.2:5432", "shop/db") // the port has no Exception
	m.declare("Exception", "shop/open", openDB)
	m.selects("10.0.0.2:5432", direct)
	tolerates("10.0.0.2/32")

	intercepts := true
	m.apply(&logv1.Entry{Op: &logv1.Entry_Place{Place: &logv1.Place{Instance: "a", Intercepts: &intercepts}}})
	m.selects("10.0.0.2:5432", "shop/db")
	tolerates("10.0.0.2/32")
	m.apply(&logv1.Entry{Op: &logv1.Entry_Place{Place: &logv1.Place{Instance: "a", Joined: true}}})
	tolerates()
	m.withdraw("a")
	m.selects("10.0.0.2:5432", "shop/db")

	t.Log("a joining instance does not turn off TLS for another instance, or for a blocked caller")
	m.enroll("same", "shop/db", "10.0.0.2", joining)
	m.selects("10.0.0.2:5432", "shop/db")
	m.enroll("b", "shop/db", "10.0.0.4", joining)
	m.selects("10.0.0.4:5432", direct)
	tolerates("10.0.0.2/32", "10.0.0.4/32")
	m.declare("Workload", "bank/app", "")
	m.declare("Block", "bank/b", "workloads: [app], reason: r")
	m.selects("10.0.0.4:5432", direct)
	m.declare("Block", "shop/b", "workloads: [web], reason: r")
	m.selects("10.0.0.4:5432", "shop/db")
}
