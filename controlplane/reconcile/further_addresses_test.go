package reconcile

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/xds"
)

// report replaces the further addresses of an instance.
func (m *peerLoop) report(id string, addresses ...*logv1.FurtherAddress) {
	m.apply(&logv1.Entry{Op: &logv1.Entry_Place{Place: &logv1.Place{Instance: id, FurtherAddresses: &logv1.FurtherAddresses{Addresses: addresses}}}})
}

func at(address string, closed ...uint32) *logv1.FurtherAddress {
	return &logv1.FurtherAddress{Address: address, ClosedPorts: closed}
}

const openDB = `finding: plaintext, subject: "db:db", peers: ["0.0.0.0/0", "::/0"], owner: o, reason: r, until: "2099-01-01T00:00:00Z"`

// TestFurtherAddressSelectsWorkload checks a workload's further addresses while its hosts join one by one.
func TestFurtherAddressSelectsWorkload(t *testing.T) {
	m := newPeerLoop(t)
	m.declare("Workload", "shop/web", "")
	m.declare("Workload", "shop/db", servesDB+", addresses: [10.0.0.100, 10.9.0.0/24]")
	m.declare("Grant", "shop/g", "from: {workloads: [web]}, to: {services: [db]}")
	m.declare("Exception", "shop/open", openDB)
	m.enroll("web", "shop/web", "10.0.0.9")
	m.step()
	m.intercept("web")
	m.selects("10.0.0.100:5432", "no agent of shop/db intercepts")

	m.enroll("a", "shop/db", "10.0.0.2")
	m.selects("10.0.0.100:5432", "no instance of shop/db reports")
	m.report("a", at("10.0.0.100"), at("10.9.0.2"), at("fd00::2"))
	m.selects("10.0.0.100:5432", "shop/db")
	m.selects("10.9.0.2:5432", "shop/db")
	m.selects("10.9.0.3:5432", "no instance serves")
	m.selects("[fd00::2]:5432", "add fd00::2 or its network to addresses in Workload shop/db")

	m.declare("Workload", "shop/db", servesDB+`, addresses: [10.0.0.100, 10.9.0.0/24, "fd00::/64"]`)
	m.selects("[fd00::2]:5432", "shop/db")
	m.enroll("b", "shop/db", "10.0.0.3")
	m.report("b", at("10.9.0.3"), at("fd00::3", 5432))
	m.selects("10.9.0.3:5432", "shop/db")
	m.selects("[fd00::3]:5432", "does not listen")

	m.withdraw("a") // the floating address may have moved to a host that has not joined
	m.selects("10.0.0.100:5432", "no instance of shop/db reports")
	m.selects("10.9.0.2:5432", "shop/db")
	m.report("a")
	m.selects("10.9.0.2:5432", "no instance serves")
	m.selects("10.0.0.100:5432", "no instance of shop/db reports")
	m.declare("Exception", "shop/open", `finding: plaintext, subject: "db:db", peers: [10.7.0.0/16], owner: o, reason: r, until: "2099-01-01T00:00:00Z"`)
	m.selects("10.0.0.100:5432", "shop/db")

	m.declare("Workload", "shop/db", servesDB)
	m.selects("10.0.0.100:5432", "no instance serves")
	m.selects("10.9.0.3:5432", "add 10.9.0.3")
}

// TestFurtherAddressNeedsConsent checks the addresses of another namespace, and their precedence.
func TestFurtherAddressNeedsConsent(t *testing.T) {
	m := newPeerLoop(t)
	m.declare("Workload", "shop/web", "")
	m.declare("Workload", "shop/db", servesDB)
	m.declare("Grant", "shop/g", "from: {workloads: [web]}, to: {services: [db]}")
	m.declare("Workload", "bank/db", servesDB+", addresses: [10.0.0.100, 10.0.0.101]")
	m.declare("Grant", "bank/g", "from: {workloads: [shop/web]}, to: {services: [db]}")
	m.enroll("web", "shop/web", "10.0.0.9")
	m.enroll("bank", "bank/db", "10.0.0.2")
	m.step()
	m.intercept("web")
	const fix = "to acceptAddresses in Workload shop/web"
	m.selects("10.0.0.100:5432", fix)

	m.declare("Workload", "shop/web", "acceptAddresses: [{workload: bank/db, addresses: [10.0.0.100]}, {workload: bank/other, addresses: [10.0.0.101]}]")
	m.selects("10.0.0.100:5432", "bank/db")
	m.selects("10.0.0.101:5432", fix)
	m.declare("Mesh", "mesh/mesh", `trustDomain: shop.example, acceptAddresses: [{workload: "bank/*", addresses: [10.0.0.0/24]}]`)
	m.selects("10.0.0.101:5432", "bank/db")

	m.declare("Workload", "third/app", "")
	m.enroll("third", "third/app", "10.0.0.101")
	m.selects("10.0.0.101:5432", "another namespace has proven")
	m.withdraw("third")
	m.selects("10.0.0.101:5432", "bank/db")

	m.enroll("own", "shop/db", "10.0.0.101")
	m.selects("10.0.0.101:5432", "shop/db")
	m.apply(&logv1.Entry{Op: &logv1.Entry_Place{Place: &logv1.Place{Instance: "own", Address: "10.0.0.3", ProvenAddress: "10.0.0.3"}}})
	m.selects("10.0.0.101:5432", "bank/db")
	m.declare("Workload", "shop/db", servesDB+", addresses: [10.0.0.100]")
	m.selects("10.0.0.100:5432", "shop/db")

	m.declare("Mesh", "mesh/mesh", "trustDomain: shop.example")
	m.selects("10.0.0.101:5432", fix)
}

// TestFurtherAddressRefusals checks from which further addresses a port with an Exception denies plaintext calls.
func TestFurtherAddressRefusals(t *testing.T) {
	m := newPeerLoop(t)
	m.declare("Workload", "shop/db", servesDB)
	m.declare("Exception", "shop/open", openDB)
	m.declare("Workload", "shop/web", "")
	m.declare("Workload", "bank/app", "addresses: [10.8.0.0/24]")
	m.enroll("db", "shop/db", "10.0.0.2")
	m.enroll("web", "shop/web", "10.0.0.9")
	m.enroll("app", "bank/app", "10.0.0.8")
	m.report("web", at("10.9.0.9"))
	m.report("app", at("10.8.0.8"))
	m.step()
	m.intercept("db")
	check := func(what string, want ...xds.Refusal) {
		t.Helper()
		m.step()
		if diff := cmp.Diff(want, m.loop.configs[spec.Ref{Namespace: "shop", Name: "db"}].Inbound[0].Refusals); diff != "" {
			t.Errorf("%s (-want +got):\n%s", what, diff)
		}
	}
	joined := func(more ...string) xds.Refusal {
		return xds.Refusal{Addresses: append([]string{"10.0.0.2/32", "10.0.0.8/32", "10.0.0.9/32"}, more...)}
	}
	check("unlisted and unaccepted addresses", joined())
	m.declare("Workload", "shop/web", "addresses: [10.9.0.0/24]")
	check("a listed address without a Grant", joined("10.9.0.9/32"))
	m.declare("Grant", "shop/g", "from: {workloads: [web]}, to: {services: [db]}")
	check("a Grant for the whole port", joined())

	m.report("db", at("10.9.0.2"))
	tolerant := func(r xds.Refusal) xds.Refusal {
		r.Tolerated, r.ToleratedAt = []string{"10.0.0.9/32"}, []string{"10.9.0.2/32"}
		return r
	}
	check("the callee has a further address", tolerant(joined()))
	m.declare("Workload", "shop/db", servesDB+", acceptAddresses: [{workload: bank/app, addresses: [10.8.0.0/16]}]")
	check("consent", tolerant(joined("10.8.0.8/32")))
	m.declare("Block", "shop/b", "workloads: [web], reason: r")
	check("a Block", tolerant(joined("10.8.0.8/32")), xds.Refusal{Block: "shop/b", Addresses: []string{"10.0.0.9/32", "10.9.0.9/32"}})
}

// refusals returns the refusals of the first port of shop/db.
func (m *peerLoop) refusals() []xds.Refusal {
	m.t.Helper()
	m.step()
	return m.loop.configs[spec.Ref{Namespace: "shop", Name: "db"}].Inbound[0].Refusals
}

// TestBlockCoversReportedAddresses checks whose Block denies a further address that the callee has not accepted.
func TestBlockCoversReportedAddresses(t *testing.T) {
	for namespace, want := range map[string][]string{
		"mesh": {"10.0.0.8/32", "fd00::8/128"}, "shop": {"10.0.0.8/32", "fd00::8/128"}, "bank": {"10.0.0.8/32"},
	} {
		m := newPeerLoop(t)
		m.declare("Workload", "shop/db", servesDB)
		m.declare("Exception", "shop/open", openDB)
		m.declare("Workload", "bank/app", "")
		m.declare("Block", namespace+"/b", "workloads: [bank/app], services: [shop/db], reason: r")
		m.enroll("db", "shop/db", "10.0.0.2")
		m.enroll("app", "bank/app", "10.0.0.8")
		m.step()
		m.intercept("db")
		m.report("app", at("10.0.0.2"), at("fd00::8")) // shop has proven the first address
		if got := m.refusals(); len(got) != 2 || !slices.Equal(got[1].Addresses, want) {
			t.Errorf("a Block in %s: got %v, want it to deny %v", namespace, got, want)
		}
	}
}

// TestToleranceEnds checks at which further addresses a joined host with a Grant may call without TLS.
func TestToleranceEnds(t *testing.T) {
	const serves = "serves: [{name: db, port: 8080, protocol: http}]"
	m := newPeerLoop(t)
	m.declare("Workload", "shop/db", serves)
	m.declare("Exception", "shop/open", strings.Replace(openDB, "0.0.0.0/0", "10.0.0.0/8", 1))
	m.declare("Workload", "shop/web", "addresses: [10.9.0.0/24]")
	m.declare("Workload", "bank/app", "")
	m.declare("Grant", "shop/g", "from: {workloads: [web, bank/app]}, to: {services: [db]}")
	m.enroll("db", "shop/db", "10.0.0.2")
	m.enroll("web", "shop/web", "10.0.0.9")
	m.enroll("app", "bank/app", "10.0.0.8")
	m.report("db", at("10.9.0.2"))
	m.report("web", at("10.9.0.9"))
	m.step()
	m.intercept("db")
	check := func(what, dialed string, want ...string) {
		t.Helper()
		refusals, s := m.refusals(), m.loop.served
		for _, source := range []string{"10.0.0.8", "10.0.0.9", "10.9.0.9"} {
			denied := slices.ContainsFunc(refusals, func(r xds.Refusal) bool {
				return slices.Contains(r.Addresses, source+"/32") && !(slices.Contains(r.Tolerated, source+"/32") && slices.Contains(r.ToleratedAt, dialed+"/32"))
			})
			d := s.index.Decide(policy.Request{
				Plaintext: true, Source: netip.MustParseAddr(source), ToFurther: netip.MustParseAddr(dialed), Instances: s.instances(),
				Service: spec.Ref{Namespace: "shop", Name: "db"}, Port: "db", Method: "GET", Path: "/", Time: s.at,
			})
			if allowed := slices.Contains(want, source); denied == allowed || d.Allowed != allowed {
				t.Errorf("%s: %s has the verdict %q and the refusals %v, want allowed = %t", what, source, d.Reason, refusals, allowed)
			}
		}
	}
	check("an unlisted address", "10.9.0.2", "10.0.0.8", "10.0.0.9", "10.9.0.9")
	m.declare("Workload", "shop/db", serves+", addresses: [10.9.0.0/24]")
	check("a listed address", "10.9.0.2", "10.0.0.8")
	m.report("db", at("10.7.0.2"), at("10.9.0.2"))
	check("a listed address beside an unlisted one", "10.9.0.2", "10.0.0.8")
	check("an unlisted address beside a listed one", "10.7.0.2", "10.0.0.8", "10.0.0.9", "10.9.0.9")
	m.declare("Workload", "bank/app", "acceptAddresses: [{workload: shop/db, addresses: [10.9.0.0/24]}]")
	check("an accepted address", "10.9.0.2")
	m.declare("Exception", "shop/open", openDB)
	check("a port that is open to all", "10.9.0.2", "10.0.0.8", "10.0.0.9", "10.9.0.9")
	m.declare("Workload", "shop/db", "serves: [{name: db, port: 8080, protocol: http, upgrades: [websocket]}]")
	check("no Grant for WebSockets", "10.9.0.2")
	m.declare("Grant", "shop/ws", "from: {workloads: [bank/app]}, to: {services: [db], upgrades: [websocket]}")
	check("a Grant for WebSockets", "10.9.0.2", "10.0.0.8")
}

// TestClustersFollowConsent checks that further addresses change a caller's clusters only if they apply to that caller.
func TestClustersFollowConsent(t *testing.T) {
	for _, from := range []string{"workloads: [shop/web, bank/web]", "anyWorkload: true"} {
		m := newPeerLoop(t)
		m.declare("Workload", "bank/db", servesDB+", addresses: [10.0.0.100, 10.9.0.0/24]")
		m.declare("Grant", "bank/g", "from: {"+from+"}, to: {services: [db]}")
		for n, namespace := range []string{"shop", "bank"} {
			m.declare("Workload", namespace+"/web", "")
			m.enroll(namespace, namespace+"/web", fmt.Sprint("10.0.0.", n+1))
			m.step()
			m.intercept(namespace)
		}
		check := func(what, namespace string, further, floating bool) {
			t.Helper()
			m.step()
			if d := m.loop.configs[spec.Ref{Namespace: namespace, Name: "web"}].Destinations[0]; d.Further != further || d.Floating != floating {
				t.Errorf("%s, %s: got Further = %t and Floating = %t", from, what, d.Further, d.Floating)
			}
		}
		check("the same namespace", "bank", true, true)
		check("no consent", "shop", false, false)
		m.declare("Mesh", "mesh/mesh", "trustDomain: shop.example")
		check("a Mesh without consent", "shop", false, false)
		m.declare("Mesh", "mesh/mesh", "trustDomain: shop.example, acceptAddresses: [{workload: bank/db, addresses: [10.9.0.0/24]}]")
		check("the Mesh's consent to a range", "shop", true, false)
		m.declare("Workload", "shop/web", "acceptAddresses: [{workload: bank/db, addresses: [10.0.0.100]}]")
		check("consent to a single address", "shop", true, true)
	}
}
