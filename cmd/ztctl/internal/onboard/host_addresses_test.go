package onboard

import (
	"net/netip"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/net/hostaddr"
)

func TestHostAddresses(t *testing.T) {
	fixed := func(s string) hostaddr.Address {
		return hostaddr.Address{Prefix: netip.MustParsePrefix(s), Interface: "eth0"}
	}
	with := func(s string, edit func(*hostaddr.Address)) hostaddr.Address {
		a := fixed(s)
		edit(&a)
		return a
	}
	leased := func(a *hostaddr.Address) { a.Dynamic = true }
	onboard := func(h HostAddresses, stored string) (*Result, []string) {
		t.Helper()
		listeners := []Listener{{Address: netip.MustParseAddrPort("0.0.0.0:5432"), User: "db"}}
		r, err := Host(listeners, HostOptions{Addresses: h}, Options{Namespaces: []string{"shop"}, Now: start, Until: start.Add(time.Hour), Online: true, Stored: parse(t, stored)})
		if err != nil {
			t.Fatal(err)
		}
		for _, d := range r.Documents {
			if w := d.GetWorkload(); w != nil {
				return r, w.Addresses
			}
		}
		return r, nil
	}
	type assigned = []hostaddr.Address
	own := fixed("10.0.0.2/24")
	for name, test := range map[string]struct {
		have assigned
		want []string
	}{
		"one address":          {assigned{own}, nil},
		"one without a subnet": {assigned{fixed("10.0.0.2/32")}, nil},
		"both families":        {assigned{own, with("fd00::2/64", leased)}, []string{"10.0.0.0/24", "fd00::/64"}},
		"DHCPv6":               {assigned{own, with("fd00::2/128", leased)}, []string{"10.0.0.0/24", "fd00::/64"}},
		"a floating address":   {assigned{own, fixed("10.0.0.100/32")}, []string{"10.0.0.100"}},
		"a secondary address":  {assigned{own, with("10.0.0.100/24", func(a *hostaddr.Address) { a.Secondary = true })}, []string{"10.0.0.100"}},
		"an address on lo":     {assigned{own, with("10.5.0.1/24", func(a *hostaddr.Address) { a.Virtual = true })}, []string{"10.5.0.1"}},
		"the virtual range":    {assigned{own, fixed("240.77.0.1/32")}, nil},
	} {
		_, got := onboard(HostAddresses{Assigned: test.have}, "")
		equal(t, name, got, test.want)
	}

	primary, _ := onboard(HostAddresses{Assigned: assigned{own, fixed("10.0.0.100/32"), fixed("10.9.0.2/24")}}, "")
	wantNotes(t, primary, `acceptAddresses: [{workload: shop/db, addresses: ["10.0.0.0/24", "10.0.0.100", "10.9.0.0/24"]}]`)
	standby, _ := onboard(HostAddresses{Assigned: assigned{fixed("10.0.0.3/24"), fixed("10.9.0.3/24")}}, primary.YAML())
	equal(t, "output on the standby", standby.YAML(), primary.YAML())
	_, got := onboard(HostAddresses{Assigned: assigned{own}, Declared: []netip.Prefix{netip.MustParsePrefix("10.0.0.101/32")}}, primary.YAML())
	equal(t, "a declared address within a listed range", got, []string{"10.0.0.0/24", "10.0.0.100", "10.9.0.0/24", "10.0.0.101"})
	old, got := onboard(HostAddresses{Assigned: assigned{own, fixed("10.0.0.100/32")}, Unsupported: true}, "")
	equal(t, "addresses for older servers", got, []string(nil))
	wantNotes(t, old, "upgrade the servers")
}
