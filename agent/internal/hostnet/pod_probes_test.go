package hostnet

import (
	"maps"
	"net/netip"
	"slices"
	"testing"
	"time"
)

func TestPodProbes(t *testing.T) {
	now, announced := time.Now(), map[netip.AddrPort]bool{}
	p := podProbes{now: func() time.Time { return now }, announce: func(all []netip.AddrPort, enabled bool) error {
		for _, to := range all {
			if announced[to] = true; !enabled {
				delete(announced, to)
			}
		}
		return nil
	}}
	db := netip.MustParseAddrPort("192.0.2.1:5432")
	expect := func(when string, want ...netip.AddrPort) {
		t.Helper()
		if got := slices.Collect(maps.Keys(announced)); !slices.Equal(got, want) {
			t.Errorf("%s: got %v, want %v", when, got, want)
		}
	}
	p.reset()
	p.add(db)
	expect("after a passed connection", db)
	p.reset()
	p.add(db)
	expect("after a change and a late log entry")

	now = now.Add(logDelay)
	for port := range uint16(maxProbed + 1) {
		p.add(netip.AddrPortFrom(db.Addr(), port))
	}
	clear(announced)
	if p.renew(); len(announced) != maxProbed {
		t.Errorf("renewed %d destinations, want %d", len(announced), maxProbed)
	}
	now = now.Add(probedTime + 1)
	p.add(db)
	clear(announced)
	p.renew()
	expect("a day later", db)
}
