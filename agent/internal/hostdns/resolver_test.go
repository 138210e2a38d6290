package hostdns

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"path/filepath"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/fakedns"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	"github.com/ztmesh/ztmesh/xds"
)

func run(t *testing.T, dial Dialer) *Resolver {
	r := New(Config{Dial: dial, File: filepath.Join(t.TempDir(), "hosts.json"), Logger: slog.New(slog.DiscardHandler)})
	ended := make(chan error)
	go func() { ended <- r.Run(t.Context()) }()
	t.Cleanup(func() { <-ended })
	return r
}

// TestRateLimit checks that hundreds of hosts with a TTL of zero cause a bounded number of queries.
func TestRateLimit(t *testing.T) {
	t.Parallel()
	const hosts = 200
	server, began := fakedns.New(t), time.Now()
	r := run(t, server.Dial)
	for n := range hosts {
		host := fmt.Sprintf("h%d.example", n)
		server.Set(host, fakedns.Name{Addresses: []string{"192.0.2.1"}})
		r.Watch(&xds.HostLookup{Host: host, Port: 80})
		r.Watch(&xds.HostLookup{Host: host, Port: 443})
	}
	poll.Wait(t, time.Minute, "the hosts are resolved again", poll.Equal(true, func() bool { return server.Queries() > hosts+3*refreshRate }))
	if got, limit := server.Queries(), hosts+refreshRate*(time.Since(began).Seconds()+1); float64(got) > limit {
		t.Errorf("got %d queries, want at most %.0f", got, limit)
	}
}

// TestDNSIsDown checks that a new host does not wait for its first lookup if the DNS servers are known to be silent.
func TestDNSIsDown(t *testing.T) {
	t.Parallel()
	r := run(t, func(context.Context, string, string) (net.Conn, error) { return nil, context.DeadlineExceeded })
	r.Watch(&xds.HostLookup{Host: "old.example"})
	poll.Wait(t, time.Minute, "the lookup times out", poll.Equal("the DNS servers did not respond", func() (problem string) {
		for _, l := range r.Lookups(func(*xds.HostLookup) bool { return true }) {
			problem = l.Problem
		}
		return problem
	}))
	l := &xds.HostLookup{Host: "new.example", Addresses: addresses("192.0.2.9")}
	r.Watch(l)
	if got, ready := r.Addresses(l); !ready || fmt.Sprint(got) != "[192.0.2.9]" {
		t.Errorf("Addresses of a new host: got %v, %t, want the servers' address at once", got, ready)
	}
}
