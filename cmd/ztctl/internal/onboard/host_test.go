package onboard

import (
	"net/netip"
	"testing"
)

func TestHostUsers(t *testing.T) {
	listeners := []Listener{
		{Address: netip.MustParseAddrPort("0.0.0.0:80"), User: "www-data", Process: "nginx"},
		{Address: netip.MustParseAddrPort("[::]:80"), User: "www-data", Process: "nginx"},
		{Address: netip.MustParseAddrPort("10.0.0.1:13306"), User: "_mysql", Process: "mysqld"},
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
