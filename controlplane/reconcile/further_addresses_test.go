package reconcile

import (
	"testing"

	"github.com/google/go-cmp/cmp"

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
