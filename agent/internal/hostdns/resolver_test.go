package hostdns

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/fakedns"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	"github.com/ztmesh/ztmesh/xds"
)

func run(t *testing.T, dial Dialer, changes ...func(*Config)) *Resolver {
	cfg := Config{
		Dial: dial, Files: func() Files { return Files{Resolv: "search example"} }, Servers: func() []string { return nil },
		File: filepath.Join(t.TempDir(), "hosts.json"), Logger: slog.New(slog.DiscardHandler),
	}
	for _, change := range changes {
		change(&cfg)
	}
	r := New(cfg)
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
	old := &xds.HostLookup{Host: "old.example"}
	r.Watch(old)
	await(t, r, old) // the first host also waits for the servers' own addresses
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

// TestOnlyResultsAreStored checks that the agent's next run does not take an unfinished lookup for a failed one.
func TestOnlyResultsAreStored(t *testing.T) {
	t.Parallel()
	r := run(t, func(context.Context, string, string) (net.Conn, error) {
		<-t.Context().Done()
		return nil, context.Canceled
	})
	r.Watch(&xds.HostLookup{Host: "api.example"})
	if got := r.answers().(map[string]answer); len(got) != 0 {
		t.Errorf("before the first lookup ends: got %v, want no answers", got)
	}
	r.record("api.example", r.hosts["api.example"], result{failure: "no such host"})
	if got := r.answers().(map[string]answer); got["api.example"].Failure != "no such host" {
		t.Errorf("after a failed lookup: got %v, want its failure", got)
	}
}

// await waits until the addresses of a watched host are ready, and returns them.
func await(t *testing.T, r *Resolver, l *xds.HostLookup) (text string) {
	t.Helper()
	poll.Wait(t, time.Minute, "the addresses are ready", poll.Equal(true, func() bool {
		got, ready := r.Addresses(l)
		text = fmt.Sprint(got)
		return ready
	}))
	return text
}

// TestServersAreReserved checks that the addresses at which the agent reaches the servers are discarded, and logged once.
func TestServersAreReserved(t *testing.T) {
	t.Parallel()
	server := fakedns.New(t)
	server.Set("ztd.corp.example", fakedns.Name{Addresses: []string{"10.0.0.1"}})
	server.Set("api.example", fakedns.Name{Addresses: []string{"10.0.0.1", "10.0.0.2", "10.0.0.3"}})
	var log strings.Builder
	r := run(t, server.Dial, func(cfg *Config) {
		cfg.Servers = func() []string { return []string{"ztd.corp:7443", "10.0.0.2:7443"} }
		cfg.Logger = slog.New(slog.NewTextHandler(&log, nil))
	})
	for _, port := range []uint32{80, 443} {
		l := &xds.HostLookup{Host: "api.example", Port: port}
		if r.Watch(l); await(t, r, l) != "[10.0.0.3]" {
			t.Errorf("port %d: got %s, want only 10.0.0.3", port, await(t, r, l))
		}
	}
	if got := log.String(); strings.Count(got, "\n") != 1 || !strings.Contains(got, "[10.0.0.1 10.0.0.2]") {
		t.Errorf("got the log %q, want one line with the servers' addresses", got)
	}
}

// TestRestoredAnswers checks that an old stored result serves only if the servers have no address.
func TestRestoredAnswers(t *testing.T) {
	t.Parallel()
	server := fakedns.New(t)
	server.Set("api.example", fakedns.Name{Silent: true})
	for age, want := range map[time.Duration]string{0: "[10.0.0.1]", time.Hour: "[10.0.0.9]"} {
		r := run(t, server.Dial, func(cfg *Config) {
			if err := os.WriteFile(cfg.File, []byte(`{"api.example": {"addresses": ["10.0.0.1"]}}`), 0o600); err != nil {
				t.Fatal(err)
			}
			if err := os.Chtimes(cfg.File, time.Time{}, time.Now().Add(-age)); err != nil {
				t.Fatal(err)
			}
		})
		public, private := &xds.HostLookup{Host: "api.example", Addresses: addresses("10.0.0.9")}, &xds.HostLookup{Host: "api.example"}
		r.Watch(public)
		r.Watch(private)
		if got, alone := await(t, r, public), await(t, r, private); got != want || alone != "[10.0.0.1]" {
			t.Errorf("after %s: got %s, and %s without the servers' address, want %s and [10.0.0.1]", age, got, alone, want)
		}
	}
}

// TestOneFamilyFails checks that a host keeps the addresses of a family whose query fails, for a limited time.
func TestOneFamilyFails(t *testing.T) {
	server, h := fakedns.New(t), &host{}
	r := run(t, server.Dial)
	for _, step := range []struct {
		name fakedns.Name
		age  time.Duration
		want string
	}{
		{fakedns.Name{Addresses: []string{"2001:db8::1"}, FailsIPv4: true}, 0, "[]the query for IPv4 addresses failed"},
		{fakedns.Name{Addresses: []string{"10.0.0.1", "2001:db8::1"}}, 0, "[10.0.0.1 2001:db8::1]"},
		{fakedns.Name{Addresses: []string{"10.0.0.2"}, FailsIPv6: true}, 0, "[10.0.0.2 2001:db8::1]"},
		{fakedns.Name{Addresses: []string{"2001:db8::2"}, FailsIPv4: true}, 0, "[10.0.0.2 2001:db8::2]"},
		{fakedns.Name{Addresses: []string{"10.0.0.3"}, FailsIPv6: true}, maxFamilyAge, "[10.0.0.3]"},
	} {
		server.Set("api.example", step.name)
		h.complete = h.complete.Add(-step.age)
		r.record("api.example", h, r.settings().lookUp(t.Context(), server.Dial, "api.example.", h.virtual))
		if got := fmt.Sprint(h.Addresses, h.Failure); got != step.want {
			t.Errorf("after %+v: got %s, want %s", step.name, got, step.want)
		}
	}
}
