package meter

import (
	"fmt"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

func ungranted(count uint64, tcp bool) *ztv1.TrafficSample {
	return &ztv1.TrafficSample{Outbound: true, Denied: true, Reason: "default", Tcp: tcp, Count: count}
}

// log passes on a log entry from an instance of a workload.
func (f *fixture) log(workload string, call xds.Ungranted, count uint64) {
	f.t.Helper()
	check(f.t, f.addLogged(Reporter{"i-" + workload, workload}, map[xds.Ungranted]uint64{call: count}))
}

var ordersByHost = xds.Ungranted{Host: "orders.shop.mesh"}

func TestDestinationsOfUngrantedCalls(t *testing.T) {
	f := newFixture(t, Limits{})
	f.cfg.ServiceAt = func(_ string, dialed netip.AddrPort, _ string) (service, port string) { return "shop/orders", "http" }
	virtual := func(port uint16) netip.AddrPort { return netip.AddrPortFrom(f.index.VirtualRange().Addr(), port) }
	for _, c := range []struct {
		caller string
		call   xds.Ungranted
		want   string
	}{
		{"other/spy", xds.Ungranted{Host: "Orders.shop.mesh:80"}, "shop/orders:http"},
		{"other/spy", xds.Ungranted{Host: "checkout.shop.mesh"}, "shop/orders:http"},
		{"other/spy", xds.Ungranted{Host: "orders.shop.mesh:5432", Tunnel: true}, "shop/orders:db"},
		{"other/spy", xds.Ungranted{Host: "any", Dialed: virtual(80)}, "shop/orders:http"},
		{"other/spy", xds.Ungranted{TCP: true, Dialed: virtual(5432)}, "shop/orders:db"},
		{"other/spy", xds.Ungranted{TCP: true, Dialed: virtual(1)}, "unknown:"},
		{"other/spy", xds.Ungranted{Host: "ghost.shop.mesh"}, "unknown:"},
		{"other/spy", xds.Ungranted{Host: "pay.example"}, "unknown:"}, // not accepted
		{"shop/orders", xds.Ungranted{Host: "pay.example"}, "shop/pay:external"},
	} {
		f.log(c.caller, c.call, 2)
		f.report(c.caller, ungranted(2, c.call.TCP))
		f.pass(20 * time.Second)
		f.expect(time.Minute, fmt.Sprintf("%s > %s [] 2", c.caller, c.want))
		f.pass(2 * time.Minute)
	}
}

func TestLoggedCallsNeverChangeTotals(t *testing.T) {
	f := newFixture(t, Limits{})
	f.log("other/spy", xds.Ungranted{Host: "spy.other.mesh"}, 100) // its count is lost
	f.pass(2 * loggedMemory)
	f.log("other/spy", ordersByHost, 3)
	f.log("other/spy", xds.Ungranted{Host: "ghost"}, 1)
	f.log("other/spy", xds.Ungranted{Host: "spy.other.mesh", GRPC: true}, 50)
	f.log("shop/web", xds.Ungranted{Host: "spy.other.mesh"}, 50)
	f.report("other/spy", ungranted(2, false))
	f.sequence-- // a repeated report takes nothing from the queue
	f.report("other/spy", ungranted(2, false))
	f.report("other/spy", ungranted(6, false), ungranted(10, true))
	f.pass(20 * time.Second)
	f.expect(time.Minute, "other/spy > shop/orders:http [] 3", "other/spy > unknown: [] 15")

	for range 2 * maxLogged {
		f.senders.sender("i", f.now).logged(start).add(loggedCalls{count: 1, at: start, labels: Labels{Port: fmt.Sprint(f.sequence)}})
		f.sequence++
	}
	if n := len(f.senders.byInstance["i"].queue.calls); n != maxLogged {
		t.Errorf("the queue has %d elements, want %d", n, maxLogged)
	}
}

func TestCountsWaitForLogEntries(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, Limits{})
		waited := func(s *ztv1.TrafficSample) time.Duration {
			began := time.Now()
			f.awaitLogged(t.Context(), Reporter{"i-other/spy", "other/spy"}, report{samples: []*ztv1.TrafficSample{s}})
			return time.Since(began)
		}
		go func() {
			for range 2 {
				time.Sleep(time.Second)
				f.log("other/spy", ordersByHost, 1)
			}
		}()
		got := []time.Duration{waited(served(1)), waited(ungranted(2, false)), waited(ungranted(2, false)), waited(ungranted(1, true))}
		if want := []time.Duration{0, 2 * time.Second, 0, logDelay}; fmt.Sprint(got) != fmt.Sprint(want) {
			t.Errorf("the reports waited for %v, want %v", got, want)
		}
	})
}

func TestGateDenials(t *testing.T) {
	f := newFixture(t, Limits{})
	f.specs.update(f.index, f.now)
	failed := func(service, port string) *ztv1.TrafficSample {
		return &ztv1.TrafficSample{Outbound: true, Peer: service, Port: port, Failed: true, Status: 503, Count: 2, LatencyBuckets: []uint64{2}}
	}
	closed := func(caller string) *ztv1.TrafficSample {
		return &ztv1.TrafficSample{Peer: idOf(caller), Port: "http", Tcp: true, Denied: true, Reason: trafficstats.ReasonLeftToCaller, Count: 1}
	}
	expect := func(want string) {
		t.Helper()
		f.report("shop/web", failed("shop/orders", "http"), failed("shop/checkout", "http"))
		f.report("shop/orders", closed("shop/web"), closed("other/spy"))
		f.pass(20 * time.Second)
		var errors, denied, connections uint64
		for _, r := range f.query(20*time.Second, 0, 0).Rows {
			errors, denied, connections = errors+r.Counts.ServerErrors, denied+r.Counts.Denied, connections+r.Counts.DeniedConnections
		}
		if got := fmt.Sprint(errors, denied, connections); got != want {
			t.Errorf("the server errors, denied requests and denied connections are %s, want %s", got, want)
		}
		f.pass(20 * time.Second)
	}
	expect("4 0 1")
	f.apply(workloads + grants + document("Block", "shop/stolen", "{workloads: [web], reason: incident}"))
	expect("0 4 1")
	f.pass(specMemory)
	expect("0 4 1")
	f.apply(workloads + document("Grant", "shop/nights",
		`{from: {workloads: [web]}, to: {services: [orders, checkout], ports: [http]}, when: {windows: [{zone: UTC, start: "01:00", end: "02:00"}]}}`))
	expect("0 4 1")
	f.apply(workloads)
	f.specs.update(f.index, f.now)
	expect("4 0 1")
	f.pass(specMemory)
	expect("4 0 2")
}

// TestLoginRedirects checks that a redirect to the login is not counted, unlike a 401 and a redirect to the denial page.
func TestLoginRedirects(t *testing.T) {
	f := newFixture(t, Limits{})
	denied := func(why string, status uint32, count uint64) *ztv1.TrafficSample {
		return &ztv1.TrafficSample{Outbound: true, Peer: "shop/orders", Port: "http", Denied: true, Reason: why, Status: status, Count: count}
	}
	f.report("shop/web", denied("token", 302, 1), denied("token", 401, 2), denied("default", 302, 4))
	f.pass(20 * time.Second)
	if rows := f.query(20*time.Second, 0, 0).Rows; len(rows) != 1 || rows[0].Counts.Requests != 6 || rows[0].Counts.Denied != 6 {
		t.Errorf("the traffic is %v, want 6 denied requests", rows)
	}
}
