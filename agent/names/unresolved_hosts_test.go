package names_test

import (
	"context"
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/agent/names"
)

func TestStandIn(t *testing.T) {
	t.Parallel()
	proxy := func() *names.Proxy {
		return &names.Proxy{StandIn: func(_ context.Context, name string, searched bool) netip.Addr {
			if searched || strings.HasPrefix(name, "other.") {
				return netip.Addr{}
			}
			return netip.MustParseAddr("240.77.0.9")
		}}
	}
	server, _ := nameServer(t)
	expect(t, runProxy(t, proxy(), "", server), map[string]string{
		"Pay.example A":              "NOERROR 240.77.0.9",
		"pay.example AAAA":           "NOERROR",
		"pay.example TXT":            "NXDOMAIN",
		"other.example A":            "NXDOMAIN",
		"pay.example.corp.example A": "NXDOMAIN",
		"www.corp.example A":         "NOERROR 192.0.2.1",
	}, "udp", "tcp")
	expect(t, runProxy(t, proxy(), "", server), map[string]string{"silent.example A": "NOERROR 240.77.0.9"}, "udp")
	expect(t, runProxy(t, proxy(), "", deadServer), map[string]string{"pay.example A": "NOERROR 240.77.0.9"}, "udp")
	expect(t, runProxy(t, proxy(), "", deadServer, "127.0.0.2"), map[string]string{"pay.example A": "SERVFAIL"}, "udp")
}

func TestResolved(t *testing.T) {
	t.Parallel()
	server, _ := nameServer(t)
	seen := make(chan names.Lookup, 1)
	at := runProxy(t, &names.Proxy{Resolved: func(_ context.Context, l names.Lookup) { seen <- l }}, "", server)
	for _, network := range []string{"udp", "tcp"} {
		exchange(t, dial(t, network, at), question("db.corp.example AAAA"))
		select {
		case l := <-seen:
			if got, want := fmt.Sprint(l), "{db.corp.example [2001:db8::2]}"; got != want {
				t.Errorf("over %s: got %s, want %s", network, got, want)
			}
		default:
			t.Errorf("over %s, the client got the response before Resolved was called", network)
		}
	}
}
