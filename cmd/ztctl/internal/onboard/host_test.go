package onboard

import (
	"net/netip"
	"testing"
	"time"
)

func TestHostUsers(t *testing.T) {
	listeners := []Listener{
		{Address: netip.MustParseAddrPort("0.0.0.0:80"), User: "www-data", Process: "nginx"},
		{Address: netip.MustParseAddrPort("[::]:80"), User: "www-data", Process: "nginx"},
		{Address: netip.MustParseAddrPort("10.0.0.1:13306"), User: "_mysql", Process: "mysqld"},
		{Address: netip.MustParseAddrPort("10.0.0.1:41234"), User: "ztagent-shop-web"},
	}
	for _, test := range []struct{ users, want []string }{
		{nil, []string{"mysql 13306/server-first", "www-data 80/tcp"}},
		{[]string{"www-data", "batch"}, []string{"batch", "www-data 80/tcp"}},
	} {
		r, err := Host(listeners, HostOptions{Users: test.users}, Options{Namespaces: []string{"shop"}, Now: start, Until: start})
		if err != nil {
			t.Fatal(err)
		}
		equal(t, "ports", ports(r), test.want)
	}
}

// TestHostAgain checks that a second run changes nothing.
func TestHostAgain(t *testing.T) {
	listeners := []Listener{{Address: netip.MustParseAddrPort("0.0.0.0:5432"), User: "db"}}
	stored := document("Workload shop/old", "serves: [{name: pg, port: 5432, protocol: tcp}]") + document("Service shop/db", "workloads: [old]")
	onboard := func(listeners []Listener, stored string) *Result {
		r, err := Host(listeners, HostOptions{}, Options{Namespaces: []string{"shop"}, Now: start, Until: start.Add(time.Hour), Online: true, Stored: parse(t, stored)})
		if err != nil {
			t.Fatal(err)
		}
		return r
	}
	first := onboard(listeners, stored)
	equal(t, "ports", ports(first), []string{"db-2 5432/tcp", "old 5432/tcp"})
	wantNotes(t, first, "add --name old")
	equal(t, "output if a Service has the user's name", onboard(listeners, first.YAML()).YAML(), first.YAML())
	stopped := onboard(nil, first.YAML())
	equal(t, "output while the application is stopped", stopped.YAML(), first.YAML())
	wantNotes(t, stopped, "warning: the output changes nothing")
}
