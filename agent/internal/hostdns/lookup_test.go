package hostdns

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/fakedns"
)

func TestLookUp(t *testing.T) {
	server, one := fakedns.New(t), []string{"192.0.2.1"}
	for what, tt := range map[string]struct {
		name               fakedns.Name
		addresses, failure string
		ttl                time.Duration
	}{
		"both families":   {fakedns.Name{Addresses: []string{"2001:db8::1", "192.0.2.2", "192.0.2.1"}, TTL: 7}, "[192.0.2.1 192.0.2.2 2001:db8::1]", "", 7 * time.Second},
		"only IPv6":       {fakedns.Name{Addresses: []string{"2001:db8::1"}, TTL: 7}, "[2001:db8::1]", "", 7 * time.Second},
		"mapped":          {fakedns.Name{Addresses: []string{"::ffff:127.0.0.1"}}, "[127.0.0.1]", "", 0},
		"long TTL":        {fakedns.Name{Addresses: one, TTL: 86400}, "[192.0.2.1]", "", maxRefresh},
		"alias":           {fakedns.Name{Addresses: one, TTL: 20, AliasTTL: 3}, "[192.0.2.1]", "", 3 * time.Second},
		"truncated":       {fakedns.Name{Addresses: one, TTL: 4, NeedsTCP: true}, "[192.0.2.1]", "", 4 * time.Second},
		"unknown":         {fakedns.Name{}, "[]", "no such host", 0},
		"virtual address": {fakedns.Name{Addresses: []string{"198.18.0.1"}}, "[]", "no such host", 0},
		"IPv4 fails":      {fakedns.Name{Addresses: []string{"2001:db8::1"}, FailsIPv4: true}, "[2001:db8::1]", "", 0},
		"server fails":    {fakedns.Name{Addresses: one, FailsIPv4: true}, "[]", "the DNS server responded with SERVFAIL", 0},
	} {
		server.Set("api.example", tt.name)
		got := Files{}.parse().lookUp(t.Context(), server.Dial, "api.example.", netip.MustParsePrefix("198.18.0.0/16"))
		if fmt.Sprint(got.addresses) != tt.addresses || got.failure != tt.failure || tt.failure == "" && got.ttl != tt.ttl || !got.queried {
			t.Errorf("%s: got %+v, want the addresses %s, the failure %q and the TTL %s", what, got, tt.addresses, tt.failure, tt.ttl)
		}
	}
}

// TestLookUpFollowsFiles checks the hosts file, the search list, the order of the sources, and the fallback to a second server.
func TestLookUpFollowsFiles(t *testing.T) {
	server := fakedns.New(t)
	for _, name := range []string{"both.example", "db.corp.example", "dotted.name.corp.example"} {
		server.Set(name, fakedns.Name{Addresses: []string{"192.0.2.1"}})
	}
	dial := func(ctx context.Context, network, address string) (net.Conn, error) {
		if address != "[2001:db8::53]:53" {
			return nil, net.ErrClosed
		}
		return server.Dial(ctx, network, address)
	}
	files := Files{
		Hosts:  "# 10.0.0.9 both.example\n10.0.0.1 alias Both.Example # db\n192.0.2.7\tlisted.example\nbad db\n",
		Resolv: "nameserver 192.0.2.53\nnameserver 2001:db8::53\nsearch . other.example corp.example\noptions ndots:5\n",
	}
	for _, tt := range [][3]string{
		{"", "both.example", "[10.0.0.1] true"},
		{"", "db", "[192.0.2.1] false"},
		{"", "dotted.name", "[] false"},
		{"hosts: files dns", "both.example", "[10.0.0.1] true"},
		{"hosts: dns files", "both.example", "[192.0.2.1] false"},
		{"hosts: dns files", "listed.example", "[192.0.2.7] true"},
	} {
		files.NSSwitch = tt[0]
		if got := files.parse().lookUp(t.Context(), dial, absolute(tt[1]), netip.Prefix{}); fmt.Sprint(got.addresses, got.hostsFile) != tt[2] {
			t.Errorf("%s with %q: got %+v, want the addresses and the hostsFile flag %s", tt[1], tt[0], got, tt[2])
		}
	}
}
