package connections

import (
	"context"
	"errors"
	"log/slog"
	"net/netip"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/xds"
)

func address(ip string, port uint32) *corev3.Address {
	return &corev3.Address{Address: &corev3.Address_SocketAddress{SocketAddress: &corev3.SocketAddress{
		Address: ip, PortSpecifier: &corev3.SocketAddress_PortValue{PortValue: port},
	}}}
}

// logEntry returns an Envoy access log entry for a connection from the given peer port.
func logEntry(
	port uint32, caller string, kind accesslogdatav3.AccessLogType,
) *accesslogdatav3.AccessLogCommon {
	return &accesslogdatav3.AccessLogCommon{
		DownstreamDirectRemoteAddress: address("10.0.0.9", port), DownstreamLocalAddress: address("10.0.0.7", 7000),
		UpstreamCluster: xds.AppCluster("feed"), AccessLogType: kind,
		TlsProperties: &accesslogdatav3.TLSProperties{PeerCertificateProperties: &accesslogdatav3.TLSProperties_CertificateProperties{
			SubjectAltName: []*accesslogdatav3.TLSProperties_CertificateProperties_SubjectAltName{{
				San: &accesslogdatav3.TLSProperties_CertificateProperties_SubjectAltName_Uri{Uri: caller},
			}},
		}},
	}
}

// fromHost sets a log entry's peer address to the address of host n, and returns the entry.
func fromHost(n uint32, p *accesslogdatav3.AccessLogCommon) *accesslogdatav3.AccessLogCommon {
	p.DownstreamDirectRemoteAddress.GetSocketAddress().Address = netip.AddrFrom4([4]byte{10, 1, 0, byte(n)}).String()
	return p
}

const (
	connStart = accesslogdatav3.AccessLogType_TcpUpstreamConnected
	connAlive = accesslogdatav3.AccessLogType_TcpPeriodic
	connEnd   = accesslogdatav3.AccessLogType_TcpConnectionEnd
)

// TestConnections checks which connections the tracker terminates when a gate closes, and when it stops
// tracking a connection.
func TestConnections(t *testing.T) {
	t.Parallel()
	const web, cart = "spiffe://shop.example/ns/feed/sa/web", "spiffe://shop.example/ns/feed/sa/cart"
	now := time.Unix(1e9, 0)
	var cut []uint16
	var closed map[string]bool
	var cutError error
	c := newInboundTracker(&inboundTracker{
		workload: "feed/prices", log: slog.New(slog.DiscardHandler), now: func() time.Time { return now },
		readClosedGates: func(context.Context) (map[string]bool, error) { return closed, nil },
		revoked:         func(port string, _ netip.Addr, _ time.Time) bool { return port == "feed" && closed != nil },
		terminate: oneByOne(func(local, peer netip.AddrPort) error {
			if local != netip.MustParseAddrPort("10.0.0.7:7000") || peer.Addr() != netip.MustParseAddr("10.0.0.9") {
				t.Errorf("cut the connection from %s to %s", peer, local)
			}
			if cutError == nil {
				cut = append(cut, peer.Port())
			}
			return cutError
		}),
	})
	enforce := func() error { return c.enforceGates(t.Context()) }
	c.record(logEntry(1, web, connStart))
	c.record(logEntry(2, cart, connStart))
	c.record(logEntry(3, web, connStart))
	c.record(logEntry(3, web, connEnd))
	c.record(logEntry(4, web, connAlive)) // opened before the agent started
	other := logEntry(5, web, connStart)
	other.UpstreamCluster = "svc/shop/orders/http" // not one of the workload's ports
	c.record(other)
	nonMesh := logEntry(6, web, connStart)
	nonMesh.TlsProperties = nil
	c.record(nonMesh)
	c.record(logEntry(7, "", connStart)) // TLS without an identity
	if err := enforce(); err != nil || cut != nil {
		t.Fatalf("no gate is closed, but ports %v were cut, %v", cut, err)
	}

	closed = map[string]bool{xds.GateKey("feed/prices", "feed", web): true}
	cutError = errNotPermitted
	if err := enforce(); !errors.Is(err, errNotPermitted) {
		t.Errorf("got %v, want errNotPermitted", err)
	}
	cutError = nil
	if err := enforce(); err != nil {
		t.Error(err)
	}
	slices.Sort(cut)
	if !slices.Equal(cut, []uint16{1, 4, 6}) {
		t.Errorf("cut the connections from ports %v, want 1, 4 and 6", cut)
	}

	// The tracker forgets connections that have no recent log entries.
	now = now.Add(4 * xds.ConnectionLogInterval)
	if err := enforce(); err != nil || len(c.snapshot()) != 0 {
		t.Errorf("the tracker still has %v, %v", c.snapshot(), err)
	}
	for i := range uint32(maxConnections + 5) {
		c.record(fromHost(i/60000, logEntry(1+i%60000, web, connStart)))
	}
	now = now.Add(2 * xds.ConnectionLogInterval)
	c.record(fromHost(0, logEntry(1, web, connAlive))) // a full tracker still updates known connections
	now = now.Add(2 * xds.ConnectionLogInterval)
	closed = nil
	if err := enforce(); err != nil || len(c.snapshot()) != 1 {
		t.Errorf("the tracker has %d connections, want 1; %v", len(c.snapshot()), err)
	}
	for i := range uint32(maxConnections + 5) {
		c.record(fromHost(i/60000, logEntry(1+i%60000, web, connStart)))
	}
	if n := len(c.snapshot()); n > maxConnections {
		t.Errorf("the tracker has %d connections", n)
	}
}

// withTimes sets the start time and duration of a log entry's connection, both in seconds, and returns the
// entry.
func withTimes(started, lasted int64, p *accesslogdatav3.AccessLogCommon) *accesslogdatav3.AccessLogCommon {
	p.StartTime, p.Duration = &timestamppb.Timestamp{Seconds: started}, durationpb.New(time.Duration(lasted)*time.Second)
	return p
}

// newTestTracker returns a tracker whose gates are closed for the callers listed in closed. Every attempt to
// terminate a connection increments *cuts and returns cutError.
func newTestTracker(now *time.Time, cuts *int, cutError error, closed ...string) *inboundTracker {
	shut := map[string]bool{}
	for _, caller := range closed {
		shut[xds.GateKey("feed/prices", "feed", caller)] = true
	}
	return newInboundTracker(&inboundTracker{
		workload: "feed/prices", log: slog.New(slog.DiscardHandler), now: func() time.Time { return *now },
		readClosedGates: func(context.Context) (map[string]bool, error) { return shut, nil },
		terminate:       oneByOne(func(_, _ netip.AddrPort) error { *cuts++; return cutError }),
	})
}

// TestLateLogEntries checks that a log entry affects only its own connection, regardless of arrival order. An
// entry must not affect a later connection between the same addresses or reopen a closed connection.
func TestLateLogEntries(t *testing.T) {
	t.Parallel()
	const web, cart = "spiffe://shop.example/ns/feed/sa/web", "spiffe://shop.example/ns/feed/sa/cart"
	now, cuts := time.Unix(1e9, 0), 0
	for name, entries := range map[string][]*accesslogdatav3.AccessLogCommon{
		"start after end":                          {withTimes(5, 1, logEntry(1, web, connEnd)), withTimes(5, 0, logEntry(1, web, connStart))},
		"periodic entry after end":                 {withTimes(5, 0, logEntry(1, web, connStart)), withTimes(5, 1, logEntry(1, web, connEnd)), withTimes(5, 1, logEntry(1, web, connAlive))},
		"end after start of the next connection":   {withTimes(5, 0, logEntry(1, web, connStart)), withTimes(7, 0, logEntry(1, cart, connStart)), withTimes(5, 1, logEntry(1, web, connEnd)), withTimes(7, 0, logEntry(1, cart, connAlive))},
		"start after start of the next connection": {withTimes(7, 0, logEntry(1, cart, connStart)), withTimes(5, 0, logEntry(1, web, connStart))},
	} {
		c := newTestTracker(&now, &cuts, nil, web)
		for _, p := range entries {
			c.record(p)
		}
		want := 0
		if entries[len(entries)-1].StartTime.Seconds == 7 || entries[0].StartTime.Seconds == 7 {
			want = 1
		}
		if err := c.enforceGates(t.Context()); err != nil || cuts != 0 || len(c.snapshot()) != want {
			t.Errorf("%s: %d connections were cut, %v are open, %v", name, cuts, c.snapshot(), err)
		}
		if len(c.unreported) != 0 {
			t.Errorf("%s: the tracker reports %v", name, c.unreported)
		}
		cuts = 0
	}
}

// TestClosedDuringEnforcement closes connections while gates are being enforced, and opens new connections
// between the same addresses. The tracker must neither terminate nor forget the new connections.
func TestClosedDuringEnforcement(t *testing.T) {
	t.Parallel()
	const web, cart = "spiffe://shop.example/ns/feed/sa/web", "spiffe://shop.example/ns/feed/sa/cart"
	now, cuts := time.Unix(1e9, 0), 0
	c := newTestTracker(&now, &cuts, nil, web)
	c.record(withTimes(5, 0, logEntry(1, web, connStart)))
	c.record(withTimes(5, 0, logEntry(2, cart, connStart)))
	now = now.Add(4 * xds.ConnectionLogInterval)
	closed := c.readClosedGates
	c.readClosedGates = func(ctx context.Context) (map[string]bool, error) {
		c.record(withTimes(5, 2, logEntry(1, web, connEnd)))
		c.record(withTimes(7, 0, logEntry(1, cart, connStart)))
		c.record(withTimes(5, 2, logEntry(2, cart, connEnd)))
		c.record(withTimes(7, 0, logEntry(2, cart, connStart)))
		return closed(ctx)
	}
	if err := c.enforceGates(t.Context()); err != nil || cuts != 0 || len(c.snapshot()) != 2 {
		t.Errorf("%d connections were cut, %v are open, %v", cuts, c.snapshot(), err)
	}
}

// TestConcurrentLogStreams sends the start and end entries of the same connections over two separate log
// streams while gates are being enforced.
func TestConcurrentLogStreams(t *testing.T) {
	t.Parallel()
	const web = "spiffe://shop.example/ns/feed/sa/web"
	now, cuts := time.Unix(1e9, 0), 0
	c := newTestTracker(&now, &cuts, nil)
	var all sync.WaitGroup
	for stream := range 2 {
		all.Go(func() {
			for i := range int64(2000) {
				port := 1 + uint32(i%7)
				if stream == 0 {
					c.record(withTimes(i, 0, logEntry(port, web, connStart)))
				} else {
					c.record(withTimes(i, 1, logEntry(port, web, connEnd)))
				}
			}
		})
	}
	all.Go(func() {
		for range 200 {
			if err := c.enforceGates(t.Context()); err != nil {
				t.Error(err)
			}
		}
	})
	all.Wait()
	if len(c.snapshot()) != 0 {
		t.Errorf("all connections have closed, but the tracker still has %v", c.snapshot())
	}
}

// TestReportedCuts checks that the agent reports a connection exactly once if it closes while its gate is
// closed, whether the agent, the maximum connection age or the peer closed it. The agent must not report
// connections that the gate itself terminated, because Envoy reports those.
func TestReportedCuts(t *testing.T) {
	const web = "spiffe://shop.example/ns/feed/sa/web"
	now, cuts := time.Unix(1e9, 0), 0
	c := newTestTracker(&now, &cuts, errNotPermitted, web)
	for port := range uint32(4) {
		c.record(withTimes(1e9, 0, logEntry(1+port, web, connStart)))
	}
	if err := c.enforceGates(t.Context()); !errors.Is(err, errNotPermitted) {
		t.Fatal(err)
	}
	c.record(withTimes(1e9, 3600, logEntry(1, web, connEnd))) // reached the maximum connection age
	byGate := withTimes(1e9, 7, logEntry(2, web, connEnd))
	byGate.ConnectionTerminationDetails = xds.CutDetailsPrefix + "default-deny]"
	c.record(byGate)
	c.terminate = oneByOne(func(_, peer netip.AddrPort) error {
		if peer.Port() == 4 {
			return errNoConnection // already closed; the log entry follows
		}
		// The log entry arrives before terminate returns.
		c.record(withTimes(1e9, 9, logEntry(uint32(peer.Port()), web, connEnd)))
		return nil
	})
	now = now.Add(9 * time.Second)
	if err := c.enforceGates(t.Context()); err != nil {
		t.Fatal(err)
	}
	c.record(withTimes(1e9, 8, logEntry(4, web, connEnd)))
	var lasted []time.Duration
	got := make(chan []*accesslogdatav3.TCPAccessLogEntry, 1)
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	synctest.Test(t, func(t *testing.T) {
		// The channel must be created inside the synctest bubble.
		c.hasReport = make(chan struct{}, 1)
		wait.Wake(c.hasReport)
		calls := 0
		err := c.report(ctx, func(_ context.Context, all []*accesslogdatav3.TCPAccessLogEntry) error {
			if calls++; calls < 3 {
				return errors.New("no server answers")
			}
			got <- all
			stop()
			return nil
		})
		if !errors.Is(err, context.Canceled) {
			t.Error(err)
		}
	})
	for _, e := range <-got {
		p := e.GetCommonProperties()
		lasted = append(lasted, p.GetDuration().AsDuration())
		if p.GetConnectionTerminationDetails() != xds.CutByAgent || p.GetDownstreamLocalAddress().GetSocketAddress().GetPortValue() != 7000 ||
			p.GetTlsProperties().GetPeerCertificateProperties().GetSubjectAltName()[0].GetUri() != web {
			t.Errorf("reported %v", e)
		}
	}
	slices.Sort(lasted)
	if !slices.Equal(lasted, []time.Duration{8 * time.Second, 9 * time.Second, time.Hour}) {
		t.Errorf("reported connections that lasted %v", lasted)
	}
}

// TestCutReportedOnce checks that a connection terminated by the agent is reported once, regardless of what
// Envoy logs later. A later connection between the same addresses is not reported, because its gate is open.
func TestCutReportedOnce(t *testing.T) {
	t.Parallel()
	const web = "spiffe://shop.example/ns/feed/sa/web"
	now, cuts := time.Unix(1e9, 0), 0
	c := newTestTracker(&now, &cuts, nil, web)
	c.record(withTimes(5, 0, logEntry(1, web, connStart)))
	if err := c.enforceGates(t.Context()); err != nil || cuts != 1 || len(c.unreported) != 1 {
		t.Fatalf("%d connections were cut, reported %v, %v", cuts, c.unreported, err)
	}
	c.record(withTimes(5, 20, logEntry(1, web, connAlive))) // from another Envoy thread
	c.record(withTimes(5, 21, logEntry(1, web, connEnd)))
	if len(c.snapshot()) != 0 || len(c.unreported) != 1 {
		t.Errorf("%v are open, reported %v", c.snapshot(), c.unreported)
	}
	c.readClosedGates = func(context.Context) (map[string]bool, error) { return nil, nil }
	c.record(withTimes(90, 0, logEntry(1, web, connStart))) // the caller is allowed again
	c.record(withTimes(90, 1, logEntry(1, web, connEnd)))
	if len(c.unreported) != 1 {
		t.Errorf("reported %v, although the gate was open", c.unreported)
	}
}

// TestPortWithoutPolicy checks that a connection which no policy covers does not last for the whole drain time.
func TestPortWithoutPolicy(t *testing.T) {
	t.Parallel()
	tcp := []string{xds.GateName("feed/prices", "feed")}
	for name, without := range map[string][]string{
		"an HTTP port":   append(tcp[:1:1], xds.PolicyName("feed/prices", "feed")),
		"a removed port": nil,
	} {
		now, cuts, resources := time.Unix(1e9, 0), 0, tcp
		c := newTestTracker(&now, &cuts, nil)
		c.hasPolicy = Options{Workload: "feed/prices", Resource: func(_, name string) *discoveryv3.Resource {
			if slices.Contains(resources, name) {
				return &discoveryv3.Resource{}
			}
			return nil
		}}.hasPolicy
		for n, step := range []struct {
			after     time.Duration
			resources []string
			cuts      int
		}{
			{0, nil, 0},
			{time.Hour, nil, 0}, // the port has never had a policy
			{time.Hour, tcp, 0},
			{9 * time.Minute, without, 0},
			{0, tcp, 0}, // the change is undone
			{9 * time.Minute, without, 0},
			{time.Minute, without, 1},
		} {
			now, resources = now.Add(step.after), step.resources
			c.record(withTimes(5, 0, logEntry(1, "spiffe://shop.example/ns/feed/sa/web", connAlive)))
			if err := c.enforceGates(t.Context()); err != nil || cuts != step.cuts {
				t.Fatalf("%s, step %d: got %d terminated connections and the error %v, want %d", name, n, cuts, err, step.cuts)
			}
		}
	}
}

// TestPortWithoutPolicyAfterAdoption replaces the agent just after a port has lost its policy.
func TestPortWithoutPolicyAfterAdoption(t *testing.T) {
	t.Parallel()
	now, cuts, hasPolicy := time.Unix(1e9, 0), 0, true
	start := func(saved []SavedConnection) *Monitor {
		m := NewMonitor(Options{Workload: "feed/prices", Now: func() time.Time { return now }})
		m.inbound = newTestTracker(&now, &cuts, nil)
		m.inbound.hasPolicy = func(portUse) bool { return hasPolicy }
		m.Restore(saved)
		return m
	}
	check := func(m *Monitor, after time.Duration, want int) {
		t.Helper()
		now = now.Add(after)
		m.inbound.record(withTimes(5, 0, logEntry(1, "spiffe://shop.example/ns/feed/sa/web", connAlive)))
		if err := m.inbound.enforceGates(t.Context()); err != nil || cuts != want {
			t.Fatalf("got %d terminated connections and the error %v, want %d", cuts, err, want)
		}
	}
	first := start(nil)
	check(first, 0, 0)
	hasPolicy = false
	second := start(first.Save())
	check(second, 9*time.Minute, 0)
	check(second, time.Minute, 1)
}
