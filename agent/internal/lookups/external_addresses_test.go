package lookups_test

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/agent/internal/lookups"
	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/xds"
)

var start = time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)

func settings() *xds.Intercepted {
	return &xds.Intercepted{
		Virtual: netip.MustParsePrefix("240.77.0.0/22"), Nobody: netip.MustParseAddr("240.77.0.1"),
		External: []xds.InterceptedService{
			{Hosts: []string{"a.test", "b.test", "*.db.test"}, Ports: []uint16{5432}, TCP: true, Granted: true},
			{Hosts: []string{"closed.db.test"}, Ports: []uint16{5432}, TCP: true},
			{Hosts: []string{"api.test", "*.web.test"}, Ports: []uint16{443}, Granted: true},
			{Hosts: []string{"*.far.test"}, Ports: []uint16{22}, TCP: true, Granted: true, Indirect: true},
		},
	}
}

func newBook(to *xds.Intercepted) *lookups.Book {
	b := lookups.NewBook(&lookups.Recent{})
	b.Configure(to)
	return b
}

// look records lookups such as "app a.test 192.0.2.1", in which the first word is "app" or "agent".
func look(b *lookups.Book, now time.Time, all ...string) {
	for _, text := range all {
		words := strings.Fields(text)
		var addresses []netip.Addr
		for _, a := range words[2:] {
			addresses = append(addresses, netip.MustParseAddr(a))
		}
		if words[0] == "app" {
			b.Resolved(words[1], addresses, now)
		} else {
			b.Learn(words[1], addresses, now)
		}
	}
}

// routes returns each redirected address, followed by its host if it has one.
func routes(b *lookups.Book) (out []string) {
	addresses, hosts := b.Routes()
	for _, at := range addresses {
		text := at.String()
		if i := slices.IndexFunc(hosts, func(n xds.DialedName) bool { return n.Address == at }); i >= 0 {
			text += " " + hosts[i].Host
		}
		out = append(out, text)
	}
	return out
}

func TestRoutes(t *testing.T) {
	for _, test := range []struct {
		name    string
		refuse  bool
		lookups []string
		want    []string
	}{
		{name: "other names", lookups: []string{"app db.test 192.0.2.1", "app xdb.test 192.0.2.2", "app sub.a.test 192.0.2.3"}},
		{name: "both families", lookups: []string{"app a.test 192.0.2.1", "app a.test 2001:db8::1"}, want: []string{"192.0.2.1:5432 a.test", "[2001:db8::1]:5432 a.test"}},
		{name: "wildcards", lookups: []string{"app x.y.db.test 192.0.2.1", "app x.web.test 192.0.2.2"}, want: []string{"192.0.2.1:5432 x.y.db.test", "192.0.2.2:443"}},
		{name: "a replaced address stays", lookups: []string{"app a.test 192.0.2.1", "agent a.test 192.0.2.2"}, want: []string{"192.0.2.1:5432 a.test", "192.0.2.2:5432 a.test"}},
		{
			name: "two hosts swap addresses", lookups: []string{"app a.test 192.0.2.1", "app b.test 192.0.2.2", "agent a.test 192.0.2.2", "agent b.test 192.0.2.1"},
			want: []string{"192.0.2.1:5432 b.test", "192.0.2.2:5432 a.test"},
		},
		{name: "the application's last lookup decides", lookups: []string{"app a.test 192.0.2.1", "app b.test 192.0.2.1", "agent a.test 192.0.2.1"}, want: []string{"192.0.2.1:5432 b.test"}},
		{name: "a granted host wins", lookups: []string{"app a.test 192.0.2.1", "app closed.db.test 192.0.2.1"}, want: []string{"192.0.2.1:5432 a.test"}},
		{name: "two names of one server", lookups: []string{"agent b.test 192.0.2.1", "agent a.test 192.0.2.1"}, want: []string{"192.0.2.1:5432 a.test"}},
		{
			name: "a host lists another service's address", lookups: []string{"agent b.test 192.0.2.2", "agent a.test 192.0.2.1 192.0.2.2"},
			want: []string{"192.0.2.1:5432 a.test", "192.0.2.2:5432"},
		},
		{name: "a host lists a passed destination", lookups: []string{"app own.test 192.0.2.1", "agent a.test 192.0.2.1"}, want: []string{"192.0.2.1:5432"}},
		{name: "a host shares a refused destination", refuse: true, lookups: []string{"app a.test 192.0.2.1", "app own.test 192.0.2.1"}, want: []string{"192.0.2.1:5432 a.test"}},
		{
			name: "a replaced address is reused", refuse: true, lookups: []string{"app a.test 192.0.2.1", "agent a.test 192.0.2.2", "app own.test 192.0.2.1"},
			want: []string{"192.0.2.1:5432", "192.0.2.2:5432 a.test"},
		},
		{name: "a host lists a virtual address", lookups: []string{"app a.test 240.77.2.2 0.0.0.0"}},
	} {
		t.Run(test.name, func(t *testing.T) {
			to := settings()
			to.Refuse = test.refuse
			b := newBook(to)
			for _, l := range test.lookups {
				version, before := b.Version(), routes(b)
				if look(b, start, l); b.Version() == version && !slices.Equal(before, routes(b)) {
					t.Errorf("%q changed the routes but not the version", l)
				}
			}
			if diff := cmp.Diff(test.want, routes(b)); diff != "" {
				t.Errorf("routes (-want +got):\n%s", diff)
			}
		})
	}
}

func TestLifetime(t *testing.T) {
	b := newBook(nil)
	expect := func(when string, want ...string) {
		t.Helper()
		if diff := cmp.Diff(want, routes(b)); diff != "" {
			t.Errorf("%s (-want +got):\n%s", when, diff)
		}
	}
	look(b, start, "app x.db.test 192.0.2.9")
	b.Configure(settings())
	expect("after the service was added", "192.0.2.9:5432 x.db.test")

	look(b, start, "agent a.test 192.0.2.1")
	look(b, start.Add(25*time.Hour), "agent a.test 192.0.2.2")
	saved := b.Sightings()
	b = lookups.NewBook(&lookups.Recent{})
	b.Restore(saved)
	b.Configure(settings())
	expect("after a day and a restart", "192.0.2.2:5432 a.test", "192.0.2.9:5432 x.db.test")

	b.Configure(nil)
	b.Configure(settings())
	expect("after the service was removed and added")
}

func TestBounds(t *testing.T) {
	b := newBook(settings())
	look(b, start, "agent a.test 192.0.2.1")
	for name := range 100 {
		text := fmt.Sprintf("app n%d.db.test", name)
		for n := range 100 {
			text += fmt.Sprintf(" 10.0.%d.%d", name, n)
		}
		look(b, start.Add(time.Duration(name)*time.Second), text)
	}
	got := routes(b)
	if len(got) != 4096+1 || !slices.Contains(got, "192.0.2.1:5432 a.test") || !slices.Contains(got, "10.0.99.99:5432 n99.db.test") {
		t.Errorf("got %d routes; want the exact host and the latest 4096 addresses", len(got))
	}
}

func TestStandIn(t *testing.T) {
	to := settings()
	b := newBook(to)
	for name, searched := range map[string]bool{"other.test": false, "closed.db.test": false, "x.db.test": false, "www.example.com.far.test": true} {
		if got := b.StandIn(name, searched, start); got.IsValid() {
			t.Errorf("%s has the stand-in address %s", name, got)
		}
	}
	if got := b.StandIn("api.test", true, start); got != to.Nobody {
		t.Errorf("an HTTP host has the stand-in address %s, want %s", got, to.Nobody)
	}
	used := map[netip.Addr]bool{}
	for n := range 127 {
		got := b.StandIn(fmt.Sprintf("n%d.far.test", n), false, start)
		if !to.Virtual.Contains(got) || used[got] {
			t.Fatalf("TCP host %d has the stand-in address %s, which is not a free virtual address", n, got)
		}
		used[got] = true
	}
	if got := b.StandIn("a.test", false, start); got.IsValid() {
		t.Errorf("got %s although no address is free", got)
	}
	first := b.StandIn("n0.far.test", false, start)
	route := first.String() + ":22 n0.far.test"
	if !slices.Contains(routes(b), route) {
		t.Errorf("the routes lack %q", route)
	}
	to.Hosts = first.String() + " db.shop.mesh\n"
	if b.Configure(to); slices.Contains(routes(b), route) {
		t.Errorf("the routes contain %q after a service got the address", route)
	}
}

// TestPortRangeRoutes checks that a range has a constant number of entries, and that more specific services divide it.
func TestPortRangeRoutes(t *testing.T) {
	to := settings()
	to.Refuse = true
	to.External = append(to.External,
		xds.InterceptedService{Hosts: []string{"ftp.test", "*.db.test"}, Ports: []uint16{21}, PortRanges: names.PortSet{{First: 1024, Last: 65535}}, TCP: true, Granted: true})
	b := newBook(to)
	look(b, start, "app ftp.test 192.0.2.1", "app a.test 192.0.2.1", "app x.db.test 2001:db8::1")
	addresses, hosts := b.Routes()
	got := []string{fmt.Sprint(addresses)}
	for _, n := range hosts {
		got = append(got, fmt.Sprint(n.Address, " ", n.LastPort, " ", n.Host))
	}
	want := []string{
		"[192.0.2.1:0 192.0.2.1:21 192.0.2.1:5432 [2001:db8::1]:0 [2001:db8::1]:21 [2001:db8::1]:5432]",
		"192.0.2.1:21 0 ftp.test", "192.0.2.1:1024 5431 ftp.test", "192.0.2.1:5432 0 a.test", "192.0.2.1:5433 65535 ftp.test",
		"[2001:db8::1]:21 0 x.db.test", "[2001:db8::1]:1024 5431 x.db.test", "[2001:db8::1]:5432 0 x.db.test", "[2001:db8::1]:5433 65535 x.db.test",
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("-want +got:\n%s", diff)
	}
}
