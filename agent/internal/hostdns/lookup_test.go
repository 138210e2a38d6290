package hostdns

import (
	"fmt"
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
		"IPv4 fails":      {fakedns.Name{Addresses: []string{"2001:db8::1"}, FailsIPv4: true}, "[]", "the query for IPv4 addresses failed", 0},
		"server fails":    {fakedns.Name{Addresses: one, FailsIPv4: true}, "[]", "*", 0},
	} {
		server.Set("api.example", tt.name)
		got := lookUp(t.Context(), server.Dial, "api.example", netip.MustParsePrefix("198.18.0.0/16"))
		if tt.failure == "*" && got.failure != "" { // the text depends on which response arrives first
			got.failure = "*"
		}
		if fmt.Sprint(got.addresses) != tt.addresses || got.failure != tt.failure || tt.failure == "" && got.ttl != tt.ttl || !got.queried {
			t.Errorf("%s: got %+v, want the addresses %s, the failure %q and the TTL %s", what, got, tt.addresses, tt.failure, tt.ttl)
		}
	}
	if got := lookUp(t.Context(), server.Dial, "localhost", netip.Prefix{}); got.queried || len(got.addresses) == 0 {
		t.Errorf("localhost: got %+v, want addresses from the hosts file", got)
	}
}
