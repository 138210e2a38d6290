package connections

import (
	"net/netip"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"github.com/ztmesh/ztmesh/xds"
)

// TestOutgoingCalls checks that the agent names and merges destinations, and hurries only to report news.
func TestOutgoingCalls(t *testing.T) {
	one, two := netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("192.0.2.2")
	c := newEgressCounts(func(netip.Addr) string { return "db.example" })
	passed := func(address netip.Addr, protocol string) xds.Outgoing {
		return xds.Outgoing{Verdict: xds.VerdictPassed, Address: address, Port: 5432, Protocol: protocol}
	}
	for _, o := range []xds.Outgoing{passed(one, xds.DialedTCP), passed(two, xds.DialedTCP), passed(one, xds.DialedTLS)} {
		c.record(o.Entry(1))
	}
	refusedUDP := xds.Outgoing{Verdict: xds.VerdictRefused, Address: one, Port: 123, Protocol: xds.DialedUDP}
	c.addUnproxied(refusedUDP, passed(one, xds.DialedTCP)) // the failed connect adds nothing to the TLS call
	got := map[xds.Outgoing]uint32{}
	for _, e := range c.take() {
		o, count := xds.ReadOutgoing(e.CommonProperties)
		got[o] = count
	}
	want := map[xds.Outgoing]uint32{
		{Verdict: xds.VerdictPassed, Host: "db.example", Port: 5432, Protocol: xds.DialedTCP}: 2,
		passed(one, xds.DialedTLS): 1,
		{Verdict: xds.VerdictRefused, Host: "db.example", Address: one, Port: 123, Protocol: xds.DialedUDP}: 1,
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("report (-want +got):\n%s", diff)
	}
	<-c.urgent
	if c.record(passed(two, xds.DialedTCP).Entry(1)); len(c.urgent) > 0 {
		t.Error("a passed call to a known destination is urgent")
	}
	if c.addUnproxied(refusedUDP); len(c.urgent) == 0 {
		t.Error("a denial is not urgent")
	}
}

// TestWhoSentFirst checks that the reports of new connections gain the sender, and that the end of a connection is not a call.
func TestWhoSentFirst(t *testing.T) {
	c := newEgressCounts(func(netip.Addr) string { return "sftp.example" })
	started := xds.Outgoing{Verdict: xds.VerdictPassed, Host: "sftp.example", Port: 2222, Protocol: xds.DialedTCP}
	known := started
	known.SentFirst = xds.SentByServer
	ended, open := known, known
	ended.Ended, open.StillOpen = true, true
	for i, step := range []struct {
		logged []xds.Outgoing
		want   map[xds.Outgoing]uint32
	}{
		{[]xds.Outgoing{started}, map[xds.Outgoing]uint32{started: 1}},
		{[]xds.Outgoing{ended}, map[xds.Outgoing]uint32{open: 1}},
		{[]xds.Outgoing{started, ended, started}, map[xds.Outgoing]uint32{known: 2}},
		{[]xds.Outgoing{open}, map[xds.Outgoing]uint32{open: 1}},
	} {
		for _, o := range step.logged {
			c.add(o, 1)
		}
		got := map[xds.Outgoing]uint32{}
		for _, e := range c.take() {
			o, count := xds.ReadOutgoing(e.CommonProperties)
			got[o] = count
		}
		if diff := cmp.Diff(step.want, got, cmpopts.EquateComparable(netip.Addr{})); diff != "" {
			t.Errorf("report %d (-want +got):\n%s", i, diff)
		}
	}
}
