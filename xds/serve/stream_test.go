package serve

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	secretservicev3 "github.com/envoyproxy/go-control-plane/envoy/service/secret/v3"
	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/ztmesh/ztmesh/internal/zttest/adsclient"
	"github.com/ztmesh/ztmesh/xds"
)

// refused checks that the server terminates the stream with the given code, without sending a response.
func (c *client) refused(code codes.Code) {
	c.t.Helper()
	m, err := c.Recv()
	if status.Code(err) != code {
		c.t.Errorf("received %v, %v; want %v", m, err, code)
	}
	if message := status.Convert(err).Message(); strings.Contains(message, "web") {
		c.t.Errorf("the error message reveals %q", message)
	}
}

// TestRefusals checks each reason for rejecting a stream, and that the server counts and logs the rejections.
func TestRefusals(t *testing.T) {
	var log syncBuffer
	s := newServer(t, func(c *Config) {
		c.Logger = slog.New(slog.NewTextHandler(&log, nil))
	})
	for _, test := range []struct {
		reason   string
		identity string
		code     codes.Code
		first    *discoveryv3.DeltaDiscoveryRequest
		node     string
	}{
		{rejectedAuth, "admin/web", codes.PermissionDenied, &discoveryv3.DeltaDiscoveryRequest{TypeUrl: xds.ClusterType}, "web-1"},
		{rejectedNode, "node/web-1", codes.PermissionDenied, &discoveryv3.DeltaDiscoveryRequest{TypeUrl: xds.ClusterType}, "web-2"},
		{rejectedNode, "node/web-1", codes.PermissionDenied, &discoveryv3.DeltaDiscoveryRequest{TypeUrl: xds.ClusterType}, ""},
		{rejectedType, "node/web-1", codes.InvalidArgument, &discoveryv3.DeltaDiscoveryRequest{TypeUrl: "type.googleapis.com/envoy.config.route.v3.ScopedRouteConfiguration"}, "web-1"},
		{rejectedType, "node/web-1", codes.InvalidArgument, &discoveryv3.DeltaDiscoveryRequest{}, "web-1"},
		{rejectedExcess, "node/web-1", codes.ResourceExhausted, &discoveryv3.DeltaDiscoveryRequest{TypeUrl: xds.EndpointType, ResourceNamesSubscribe: []string{strings.Repeat("x", maxNameLength+1)}}, "web-1"},
		{rejectedExcess, "node/web-1", codes.ResourceExhausted, &discoveryv3.DeltaDiscoveryRequest{TypeUrl: xds.ClusterType, InitialResourceVersions: map[string]string{strings.Repeat("x", maxNameLength+1): "1"}}, "web-1"},
		{rejectedExcess, "node/web-1", codes.ResourceExhausted, &discoveryv3.DeltaDiscoveryRequest{TypeUrl: xds.EndpointType, ResourceNamesSubscribe: manyNames(maxNames + 1)}, "web-1"},
	} {
		before := s.count("zt_serve_refused_streams_total", test.reason)
		c := s.stream(s.dial(test.identity), test.node)
		if err := c.Send(test.first); !errors.Is(err, io.EOF) { // if the certificate is wrong, the stream ends before the request
			c.must(err)
		}
		c.refused(test.code)
		if n := s.count("zt_serve_refused_streams_total", test.reason) - before; n != 1 {
			t.Errorf("%s: counted %v times", test.reason, n)
		}
	}
	s.until("end of the streams", func() bool { return len(s.Connected()) == 0 })
	if !strings.Contains(log.String(), "reason=node instance=web-1") {
		t.Errorf("log: %s", log.String())
	}
}

// TestSilentStream checks that a stream without a first request is closed.
func TestSilentStream(t *testing.T) {
	s := newServer(t, func(c *Config) { c.FirstRequest = 50 * time.Millisecond })
	s.connect("web-1").refused(codes.DeadlineExceeded)
	if n := s.count("zt_serve_refused_streams_total", rejectedSilent); n != 1 {
		t.Errorf("counted %v times", n)
	}
}

func manyNames(n int) []string {
	names := make([]string, n)
	for i := range names {
		names[i] = fmt.Sprint(i)
	}
	return names
}

// TestNodeCannotChange checks that every request with a node ID must match the certificate.
func TestNodeCannotChange(t *testing.T) {
	s := newServer(t)
	c := s.connectedClient("web-1")
	s.connectedClient("web-2")
	r := &discoveryv3.DeltaDiscoveryRequest{TypeUrl: xds.ClusterType, Node: &corev3.Node{Id: "web-2"}}
	c.must(c.Send(r))
	c.refused(codes.PermissionDenied)
}

// TestLogIsLimited checks that many rejected streams do not fill the log.
func TestLogIsLimited(t *testing.T) {
	var log syncBuffer
	s := newServer(t, func(c *Config) {
		c.Logger = slog.New(slog.NewTextHandler(&log, nil))
		c.Now = func() time.Time { return time.Unix(0, 0) }
	})
	conn := s.dial("admin/x")
	for range 50 {
		s.stream(conn, "x").refused(codes.PermissionDenied)
	}
	if n := strings.Count(log.String(), "\n"); n != 10 {
		t.Errorf("%d log lines for 50 rejected streams, want the burst of 10", n)
	}
	if n := s.count("zt_serve_refused_streams_total", rejectedAuth); n != 50 {
		t.Errorf("counted %v", n)
	}
}

// TestStateOfTheWorldIsRefused checks that the server supports only the delta variant of xDS.
func TestStateOfTheWorldIsRefused(t *testing.T) {
	s := newServer(t)
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	conn := s.dial("node/web-1")
	ads, err := discoveryv3.NewAggregatedDiscoveryServiceClient(conn).StreamAggregatedResources(ctx)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := ads.Recv(); status.Code(err) != codes.Unimplemented {
		t.Error(err)
	}
	sds, err := secretservicev3.NewSecretDiscoveryServiceClient(conn).StreamSecrets(ctx)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := sds.Recv(); status.Code(err) != codes.Unimplemented {
		t.Error(err)
	}
	if _, err := secretservicev3.NewSecretDiscoveryServiceClient(conn).FetchSecrets(ctx, &discoveryv3.DiscoveryRequest{}); status.Code(err) != codes.Unimplemented {
		t.Error(err)
	}
	if n := s.count("zt_serve_refused_streams_total", rejectedSotW); n != 2 {
		t.Errorf("counted %v", n)
	}
}

// TestDeregistered checks that a removed instance loses its streams and its configuration.
func TestDeregistered(t *testing.T) {
	s := newServer(t)
	c := s.connectedClient("web-1")
	other := s.connectedClient("web-2")
	s.SetResources(2, map[string]*xds.Resources{"web-1": nil, "nobody": nil})
	c.refused(codes.PermissionDenied)
	s.until("the end of the stream", func() bool { return slices.Equal(s.Connected(), []string{"web-2"}) })
	other.expectNothing()

	// It may connect again, but gets no response.
	c = s.connect("web-1")
	c.subscribe(xds.ClusterType)
	s.await("web-1")
	s.SetSecrets("web-1", []*xds.Resource{})
	c.expectNothing()
	if n := s.count("zt_serve_connected_proxies", ""); n != 2 {
		t.Errorf("%v proxies counted", n)
	}
}

func TestClose(t *testing.T) {
	s := newServer(t)
	c := s.connectedClient("web-1")
	mute := s.connect("web-1")
	s.Close()
	c.refused(codes.Unavailable)
	mute.refused(codes.Unavailable)
	c = s.connect("web-2")
	c.refused(codes.Unavailable)
}

// TestConnectAndDisconnect checks that the callbacks for one instance alternate and never
// overlap.
func TestConnectAndDisconnect(t *testing.T) {
	var (
		mu     sync.Mutex
		events []string
		inside int
	)
	record := func(event string) func(string) {
		return func(string) {
			mu.Lock()
			defer mu.Unlock()
			if inside++; inside > 1 {
				t.Error("two callbacks for one instance at the same time")
			}
			events = append(events, event)
			inside--
		}
	}
	s := newServer(t, func(c *Config) {
		c.OnConnect, c.OnDisconnect = record("+"), record("-")
		c.Admission.Streams = 1e6
	})
	conn := s.dial("node/web-1")
	var all sync.WaitGroup
	for range 8 {
		all.Go(func() {
			for range 25 {
				c := s.stream(conn, "web-1")
				if err := c.Subscribe(xds.ClusterType); err != nil {
					t.Error(err)
				}
				c.Close()
			}
		})
	}
	all.Wait()
	s.until("the end of all streams", func() bool {
		mu.Lock()
		defer mu.Unlock()
		return len(s.Connected()) == 0 && len(events) > 0 && events[len(events)-1] == "-"
	})
	mu.Lock()
	defer mu.Unlock()
	want := strings.Repeat("+-", len(events)/2)
	if diff := cmp.Diff(want, strings.Join(events, "")); diff != "" {
		t.Error(diff)
	}
	if n := s.count("zt_serve_connected_proxies", ""); n != 0 {
		t.Errorf("%v proxies counted", n)
	}
}

// TestForgetsAtDisconnect checks that the configuration from one connection is not reused for the next. It
// may be stale, and the proxy may have received a newer configuration from another server.
func TestForgetsAtDisconnect(t *testing.T) {
	gone := make(chan struct{}, 1)
	s := newServer(t, func(c *Config) { c.OnDisconnect = func(string) { gone <- struct{}{} } })
	c := s.connectedClient("web-1")
	c.Close()
	<-gone
	s.SetResources(2, map[string]*xds.Resources{"web-1": base()}) // ignored
	c = s.connect("web-1")
	c.subscribe(xds.ClusterType)
	s.await("web-1")
	s.SetSecrets("web-1", []*xds.Resource{})
	c.expectNothing()
	s.SetResources(3, map[string]*xds.Resources{"web-1": with("cluster svc/a@3")})
	c.accept(xds.ClusterType, "+app/http@1 +svc/a@3")
}

// TestTwoStreams checks that the server serves two streams of one instance. The status must describe the
// newer stream, and then the older stream once the newer one ends.
func TestTwoStreams(t *testing.T) {
	s := newServer(t)
	old := s.connectedClient("web-1")
	newer := s.connect("web-1")
	newer.subscribe(xds.ClusterType)
	newer.accept(xds.ClusterType, "+app/http@1 +svc/a@1")
	s.status("web-1", func(p testStatus) bool { return p.AckedRevision == 0 })
	s.SetResources(2, map[string]*xds.Resources{"web-1": with("extension policy/http@2")})
	old.accept(xds.ExtensionType, "+policy/http@2")
	old.expectNothing()
	if got := s.Status(); len(got) != 1 || got[0].AckedRevision != 0 {
		t.Errorf("%+v", got)
	}
	newer.Close()
	s.status("web-1", func(p testStatus) bool { return p.AckedRevision == 2 })
	if n := s.count("zt_serve_connected_proxies", ""); n != 1 {
		t.Errorf("%v proxies counted", n)
	}
}

// TestTooManyStreams checks that the oldest stream ends when an instance has more than
// maxStreams.
func TestTooManyStreams(t *testing.T) {
	s := newServer(t)
	conn := s.dial("node/web-1")
	first := s.stream(conn, "web-1")
	first.subscribe(xds.ClusterType)
	s.await("web-1")
	for range maxStreams {
		s.stream(conn, "web-1").subscribe(xds.ClusterType)
	}
	first.refused(codes.ResourceExhausted)
}

// TestTooManyNames checks that the limit for names applies to all types together.
func TestTooManyNames(t *testing.T) {
	s := newServer(t, func(c *Config) { c.Admission.Requests = 1e9 })
	c := s.stream(s.dial("node/web-1"), "web-1")
	half := manyNames(maxNames/2 + 1)
	c.subscribe(xds.EndpointType, half...)
	c.subscribe(xds.EndpointType, half...) // the same names
	s.await("web-1")
	c.subscribe(xds.SecretType, half...)
	c.refused(codes.ResourceExhausted)
}

// TestManyNamesAwaitAnAck checks that a name is not sent again, and that other types are still served, while a
// response with many names awaits an ACK. BenchmarkManyNamesAwaitAnAck measures the cost of such requests.
func TestManyNamesAwaitAnAck(t *testing.T) {
	s := newServer(t, func(c *Config) { c.Admission.Requests = 1e9 })
	c := s.connectedClient("web-1")
	c.subscribe(xds.ExtensionType, manyNames(maxNames/2)...)
	if m, err := c.Recv(); err != nil || len(m.GetRemovedResources()) != maxNames/2 {
		t.Fatalf("the response has %d removed names, %v", len(m.GetRemovedResources()), err)
	}
	for range 3 {
		c.subscribe(xds.ExtensionType, "0") // this name waits for an ACK
		c.subscribe(xds.SecretType, "fence")
		c.accept(xds.SecretType, "-fence")
	}
}

// TestSlowToAck checks that a proxy which is slow to ACK has one outstanding response per type,
// and then gets the newest version.
func TestSlowToAck(t *testing.T) {
	s := newServer(t)
	c := s.connectedClient("web-1")
	s.SetResources(2, map[string]*xds.Resources{"web-1": with("extension policy/http@2", "route out/http@2")})
	slow := c.recvAny(xds.ExtensionType, xds.RouteType)
	for revision := uint64(3); revision <= 50; revision++ {
		s.SetResources(revision, map[string]*xds.Resources{"web-1": with(
			fmt.Sprintf("extension policy/http@%d", revision), fmt.Sprintf("route out/http@%d", revision))})
	}
	c.expectNothing()
	c.must(c.Ack(slow[xds.ExtensionType]))
	c.accept(xds.ExtensionType, "+policy/http@50")
	c.must(c.Ack(slow[xds.RouteType]))
	c.accept(xds.RouteType, "+out/http@50")
	c.expectNothing()
	s.status("web-1", func(p testStatus) bool { return p.AckedRevision == 50 })
}

// withLargePolicy returns base with a policy of 1 MiB, which is more than any HTTP/2 window.
func withLargePolicy(version string) *xds.Resources {
	r := with("extension policy/http@" + version)
	(*r)[xds.ExtensionType]["policy/http"].Body = &anypb.Any{TypeUrl: xds.ExtensionType, Value: bytes.Repeat([]byte{'x'}, 1<<20)}
	return r
}

// TestDoesNotRead checks that a proxy that stops reading blocks only its own stream. When it resumes, it must
// receive the response in progress and then the newest version of each type.
func TestDoesNotRead(t *testing.T) {
	s := newServer(t)
	c := s.connectedClient("web-1")
	other := s.connectedClient("web-2")
	for revision := uint64(2); revision <= 40; revision++ {
		version := fmt.Sprint(revision)
		next := withLargePolicy(version)
		(*next)[xds.RouteType]["out/http"] = res(xds.RouteType, "out/http", version)
		s.SetResources(revision, map[string]*xds.Resources{"web-1": next, "web-2": with("route out/http@" + version)})
		other.accept(xds.RouteType, "+out/http@"+version)
	}
	var got []string
	for s.Status()[0].AckedRevision != 40 {
		m, err := c.Recv()
		c.must(err)
		got = append(got, adsclient.Format(m))
		c.must(c.Ack(m))
		if slices.Contains(got, "+policy/http@40") && slices.Contains(got, "+out/http@40") {
			s.status("web-1", func(p testStatus) bool { return p.AckedRevision == 40 })
		}
	}
	if len(got) > 4 {
		t.Errorf("received %d responses of two types, want at most the first and the newest of each: %v", len(got), got)
	}
}

// TestNeverReads checks that a proxy that never reads is disconnected. gRPC buffers one response of any size,
// so the second write blocks.
func TestNeverReads(t *testing.T) {
	s := newServer(t, func(c *Config) { c.SendTimeout = 3 * time.Second })
	s.connectedClient("web-1")
	next := withLargePolicy("2")
	(*next)[xds.RouteType]["out/http"] = res(xds.RouteType, "out/http", "2")
	s.SetResources(2, map[string]*xds.Resources{"web-1": next})
	s.until("the end of the stream", func() bool { return len(s.Connected()) == 0 })
	if n := s.count("zt_serve_refused_streams_total", rejectedUnread); n != 1 {
		t.Errorf("counted %v", n)
	}
}

// TestDeregisteredWhileNotReading checks that removing an instance ends its stream immediately,
// even if its peer does not read.
func TestDeregisteredWhileNotReading(t *testing.T) {
	s := newServer(t)
	s.connectedClient("web-1")
	next := withLargePolicy("2")
	(*next)[xds.RouteType]["out/http"] = res(xds.RouteType, "out/http", "2")
	s.SetResources(2, map[string]*xds.Resources{"web-1": next})
	s.status("web-1", func(p testStatus) bool { return p.SentRevision == 2 }) // the second response is being written
	s.SetResources(3, map[string]*xds.Resources{"web-1": nil})
	s.until("the end of the stream", func() bool { return len(s.Connected()) == 0 })
	if n := s.count("zt_serve_refused_streams_total", rejectedUnread); n != 0 {
		t.Errorf("the stream was ended by its timeout")
	}
}

// TestDeregisteredIsForgotten checks that a removed instance loses its configuration even if Config.Retain is
// set.
func TestDeregisteredIsForgotten(t *testing.T) {
	s := newServer(t, func(c *Config) { c.Retain = true })
	c := s.connectedClient("web-1")
	s.SetResources(2, map[string]*xds.Resources{"web-1": nil})
	c.refused(codes.PermissionDenied)
	s.until("the end of the stream", func() bool { return len(s.Connected()) == 0 })
	c = s.connect("web-1")
	c.subscribe(xds.ClusterType)
	s.await("web-1")
	s.SetSecrets("web-1", []*xds.Resource{})
	c.expectNothing()
}

// TestSecretsService covers how an agent uses SDS: secrets are served on several streams, set before the
// proxy connects, and retained after it disconnects.
func TestSecretsService(t *testing.T) {
	s := newServer(t, func(c *Config) { c.Retain = true })
	s.SetSecrets("web-1", []*xds.Resource{res(xds.SecretType, xds.SVIDSecret, "k1"), res(xds.SecretType, xds.BundleSecret, "b1")})
	conn := s.dial("node/web-1")
	open := func() *client {
		ctx, cancel := context.WithTimeout(context.Background(), patience)
		t.Cleanup(cancel)
		c, err := adsclient.OpenSecrets(ctx, conn, "web-1")
		if err != nil {
			t.Fatal(err)
		}
		return &client{Client: c, t: t}
	}
	svid, bundle := open(), open()
	svid.subscribe("", xds.SVIDSecret) // the service implies the type
	svid.accept(xds.SecretType, "+zt/svid@k1")
	bundle.subscribe(xds.SecretType, xds.BundleSecret)
	bundle.accept(xds.SecretType, "+zt/bundle@b1")
	s.SetSecrets("web-1", []*xds.Resource{res(xds.SecretType, xds.SVIDSecret, "k2"), res(xds.SecretType, xds.BundleSecret, "b1")})
	svid.accept(xds.SecretType, "+zt/svid@k2")
	bundle.expectNothing()
	if got := s.Status(); len(got) != 0 {
		t.Errorf("status of streams that are not ADS: %+v", got)
	}
	bundle.subscribe(xds.ClusterType)
	bundle.refused(codes.InvalidArgument)
	svid.Close()
	s.until("the end of all streams", func() bool { return len(s.Connected()) == 0 })
	again := open()
	again.must(again.Resume(xds.SecretType, map[string]string{xds.SVIDSecret: "k2", xds.BundleSecret: "b0"}, xds.SVIDSecret, xds.BundleSecret))
	again.accept(xds.SecretType, "+zt/bundle@b1")
}

// TestGatesCountForTheirRevision checks that a revision counts as ACKed only after the gates set before it
// are also ACKed.
func TestGatesCountForTheirRevision(t *testing.T) {
	s := newServer(t)
	c := s.connectedClient("web-1")
	c.subscribe(xds.RuntimeType, xds.GatesName)
	s.SetGates("web-1", res(xds.RuntimeType, xds.GatesName, "g1"))
	c.accept(xds.RuntimeType, "+zt/gates@g1")
	s.status("web-1", func(p testStatus) bool { return p.AckedRevision == 1 })
	s.SetGates("web-1", res(xds.RuntimeType, xds.GatesName, "g2"))
	s.SetResources(2, nil)
	m := c.recv(xds.RuntimeType, "+zt/gates@g2")
	c.expectNothing()
	if got := s.Status()[0]; got.AckedRevision != 1 {
		t.Errorf("ACKed without its gates: %+v", got)
	}
	c.must(c.Ack(m))
	s.status("web-1", func(p testStatus) bool { return p.AckedRevision == 2 && p.SentRevision == 2 })
}

// TestRevisionSetTwice checks that a revision stops counting as ACKed if it is set again with different
// resources.
func TestRevisionSetTwice(t *testing.T) {
	s := newServer(t)
	c := s.connectedClient("web-1")
	s.SetResources(5, nil)
	if got := s.Status()[0].AckedRevision; got != 5 {
		t.Errorf("revision %d", got)
	}
	s.SetResources(5, map[string]*xds.Resources{"web-1": with("route out/http@5")})
	if got := s.Status()[0].AckedRevision; got != 4 {
		t.Errorf("revision %d before the ACK", got)
	}
	c.accept(xds.RouteType, "+out/http@5")
	s.status("web-1", func(p testStatus) bool { return p.AckedRevision == 5 })
}

// syncBuffer is a log buffer that is safe for concurrent use.
type syncBuffer struct {
	mu sync.Mutex
	b  bytes.Buffer
}

func (b *syncBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.b.Write(p)
}

func (b *syncBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.b.String()
}

// TestBehind checks that a server that is catching up serves only proxies that have no configuration yet.
func TestBehind(t *testing.T) {
	var behind atomic.Bool
	behind.Store(true)
	s := newServer(t, func(c *Config) { c.Behind = behind.Load })
	s.connectedClient("new")

	resume := func() *client {
		c := s.connect("running")
		c.must(c.Resume(xds.ClusterType, map[string]string{"orders": "newer"}))
		return c
	}
	resume().refused(codes.Unavailable)
	behind.Store(false)
	resume()
	s.await("running")
}
