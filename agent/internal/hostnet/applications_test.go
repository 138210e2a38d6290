package hostnet

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/netip"
	"sync"
	"testing"
	"time"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"

	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	"github.com/ztmesh/ztmesh/xds"
)

// fakeAccepted holds resources by type and name.
type fakeAccepted map[[2]string]*discoveryv3.Resource

func (f fakeAccepted) Resource(typeURL, name string) *discoveryv3.Resource {
	return f[[2]string{typeURL, name}]
}

func (fakeAccepted) Resources(string) []*discoveryv3.Resource { return nil }

func (fakeAccepted) Changed() <-chan struct{} { return nil }

// applicationsAt returns the applications of a workload whose port "db" has the given target.
func applicationsAt(t *testing.T, target netip.AddrPort, o ApplicationOptions) *Applications {
	t.Helper()
	cluster := &clusterv3.Cluster{LoadAssignment: assignment(t, xds.Endpoint{Address: target.Addr().String(), Port: uint32(target.Port())})}
	o.Accepted, o.Logger = fakeAccepted{{xds.ClusterType, xds.AppCluster("db")}: packed(t, cluster)}, slog.New(slog.DiscardHandler)
	a := NewApplications(o)
	a.translates = func() bool { return false }
	return a
}

func TestApplicationState(t *testing.T) {
	t.Parallel()
	const envoy = "10.0.0.3:5432" // without interception, Envoy has the same port on the instance's address
	envoyAt := func(at string) func(context.Context) ([]netip.AddrPort, error) {
		return func(context.Context) ([]netip.AddrPort, error) {
			return []netip.AddrPort{netip.MustParseAddrPort(at)}, nil
		}
	}
	for name, c := range map[string]struct {
		target  string
		sockets []string
		options ApplicationOptions
		err     error
		want    Listening
	}{
		"at the target":                      {target: "127.0.0.1:5432", sockets: []string{"127.0.0.1:5432"}, want: IsListening},
		"on all addresses":                   {target: "127.0.0.1:5432", sockets: []string{"0.0.0.0:5432"}, want: IsListening},
		"IPv6":                               {target: "[::1]:5432", sockets: []string{"[::]:5432"}, want: IsListening},
		"only in the other family":           {target: "127.0.0.1:5432", sockets: []string{"[::]:5432"}, want: NotListening},
		"another loopback address":           {target: "127.0.0.2:5432", sockets: []string{"127.0.0.3:5432"}, want: NotListening},
		"only Envoy":                         {target: "127.0.0.1:5432", sockets: []string{envoy}, want: NotListening},
		"one address, with interception":     {target: "127.0.0.1:5432", sockets: []string{envoy}, options: ApplicationOptions{Intercepts: true}, want: IsListening},
		"unreadable table":                   {target: "127.0.0.1:5432", sockets: []string{envoy}, err: errors.New("denied"), want: MayBeListening},
		"empty table":                        {target: "127.0.0.1:5432", want: MayBeListening},
		"a container without a socket":       {target: "127.0.0.1:8080", sockets: []string{envoy}, options: ApplicationOptions{Containers: true}, want: MayBeListening},
		"external Envoy":                     {target: "127.0.0.1:8080", sockets: []string{envoy}, options: ApplicationOptions{EnvoyAddresses: envoyAt(envoy)}, want: NotListening},
		"Envoy in another network namespace": {target: "127.0.0.1:8080", sockets: []string{envoy}, options: ApplicationOptions{EnvoyAddresses: envoyAt("10.9.0.1:80")}, want: MayBeListening},
	} {
		a := applicationsAt(t, netip.MustParseAddrPort(c.target), c.options)
		a.list = func() (out []Socket, _ error) {
			for _, s := range c.sockets {
				out = append(out, Socket{Address: netip.MustParseAddrPort(s)})
			}
			return out, c.err
		}
		if got := a.State(t.Context(), "db"); got != c.want {
			t.Errorf("%s: got %s, want %s", name, got, c.want)
		}
		if got := a.State(t.Context(), "other"); got != MayBeListening {
			t.Errorf("%s: an unknown port is %s", name, got)
		}
	}
}

// TestPublishedPortStops checks a real dual-stack socket, such as the one of Docker's userland proxy. Once the agent has
// seen it, its absence means that the container has stopped.
func TestPublishedPortStops(t *testing.T) {
	t.Parallel()
	var sockets [2]net.Listener // the second one stands for Envoy
	for n := range sockets {
		l, err := net.Listen("tcp", ":0")
		if err != nil {
			t.Fatal(err)
		}
		defer l.Close()
		sockets[n] = l
	}
	a := applicationsAt(t, netip.AddrPortFrom(localhost, sockets[0].Addr().(*net.TCPAddr).AddrPort().Port()), ApplicationOptions{Containers: true})
	if got := a.State(t.Context(), "db"); got != IsListening {
		t.Fatalf("with a socket: %s", got)
	}
	sockets[0].Close()
	poll.Wait(t, time.Minute, "the application stops", poll.Equal(NotListening, func() Listening { return a.State(t.Context(), "db") }))
}

func TestWaitingRequestsShareOneLook(t *testing.T) {
	t.Parallel()
	const requests = 100
	a, looks := applicationsAt(t, netip.AddrPortFrom(localhost, 5432), ApplicationOptions{}), 0
	a.list = func() ([]Socket, error) {
		looks++
		time.Sleep(20 * time.Millisecond) // the other requests arrive meanwhile
		return []Socket{{Address: netip.AddrPortFrom(localhost, 15001)}}, nil
	}
	var all sync.WaitGroup
	for range requests {
		all.Go(func() { a.State(t.Context(), "db") })
	}
	if all.Wait(); looks >= requests {
		t.Errorf("%d requests read the socket table %d times", requests, looks)
	}
	before := looks
	if a.State(t.Context(), "db"); looks == before {
		t.Error("a later request got an old result")
	}
}
