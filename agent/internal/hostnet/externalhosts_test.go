package hostnet

import (
	"context"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/xds"
)

// TestResolvedHosts checks that a host does not count as resolved after a brief DNS failure.
func TestResolvedHosts(t *testing.T) {
	t.Parallel()
	log, now := slog.New(slog.DiscardHandler), time.Unix(1e9, 0)
	e := NewExternalHosts(ExternalOptions{Disk: datadir.NewDisk(datadir.Dir(t.TempDir()), log, time.Now), Logger: log, Now: func() time.Time { return now }})
	e.book.Configure(&xds.Intercepted{External: []xds.InterceptedService{{Hosts: []string{"a.example", "b.example", "c.example"}}}})
	timeout := &net.DNSError{IsTimeout: true}
	errs := map[string]error{"b.example.": &net.DNSError{IsNotFound: true}, "c.example.": timeout}
	e.lookup = func(_ context.Context, _, host string) ([]netip.Addr, error) { return nil, errs[host] }
	for _, want := range [][]string{{"a.example", "b.example"}, {"a.example", "b.example"}, {"a.example", "b.example", "c.example"}} {
		e.lookUpAll(t.Context())
		if _, got := e.Hosts(); !slices.Equal(got, want) {
			t.Errorf("got %v, want %v", got, want)
		}
		errs["a.example."], now = timeout, now.Add(lookupPatience/2)
	}
}
