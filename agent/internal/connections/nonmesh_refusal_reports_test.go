package connections

import (
	"net/netip"
	"strconv"
	"testing"

	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"

	"github.com/ztmesh/ztmesh/xds"
)

// TestRefusedCallers checks that a report counts repeated connections, stays small during a scan, and still has room
// for other callers.
func TestRefusedCallers(t *testing.T) {
	c := newRefusedCallers()
	if c.record(&accesslogdatav3.TCPAccessLogEntry{}) {
		t.Error("an entry of another log was counted")
	}
	for port := range 1000 {
		c.record(xds.Refused{Address: netip.MustParseAddr("192.0.2.66"), Port: strconv.Itoa(port), Sent: xds.SentUnserved}.Entry(1))
	}
	balancer := xds.Refused{Address: netip.MustParseAddr("192.0.2.1"), Port: "http", Sent: xds.SentPlaintext}
	c.record(balancer.Entry(1))
	for host := range byte(200) {
		c.record(xds.Refused{Address: netip.AddrFrom4([4]byte{198, 51, 100, host}), Port: "http", Sent: xds.SentPlaintext}.Entry(1))
	}
	c.record(balancer.Entry(1))
	counts := map[xds.Refused]uint32{}
	for _, e := range c.take() {
		r, count := xds.ReadRefused(e)
		counts[r] = count
	}
	if len(counts) != maxRefused || counts[balancer] != 2 {
		t.Errorf("the report has %d entries and counts %d connections of the load balancer, want %d and 2", len(counts), counts[balancer], maxRefused)
	}
	if again := c.take(); len(again) > 0 {
		t.Errorf("%d entries are reported twice", len(again))
	}
}
