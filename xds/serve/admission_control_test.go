package serve

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/ztmesh/ztmesh/internal/zttest/adsclient"
	"github.com/ztmesh/ztmesh/xds"
)

// TestConcurrentConnects checks that the number of concurrent OnConnect calls is limited when many instances
// connect at once, and that every instance gets a response.
func TestConcurrentConnects(t *testing.T) {
	const proxies, limit = 60, 3
	var inside, peak atomic.Int64
	var s *server
	s = newServer(t, func(c *Config) {
		c.Admission.Arriving = limit
		c.OnConnect = func(instance string) {
			now := inside.Add(1)
			for old := peak.Load(); now > old && !peak.CompareAndSwap(old, now); old = peak.Load() {
			}
			time.Sleep(time.Millisecond) // simulates building a configuration
			s.SetSecrets(instance, []*xds.Resource{})
			s.SetResources(1, map[string]*xds.Resources{instance: target("cluster app@1")})
			inside.Add(-1)
		}
	})
	var all sync.WaitGroup
	for i := range proxies {
		c := s.connect(fmt.Sprintf("web-%d", i))
		all.Go(func() {
			if err := c.Subscribe(xds.ClusterType); err != nil {
				t.Error(err)
				return
			}
			m, err := c.Recv()
			if err != nil || adsclient.Format(m) != "+app@1" {
				t.Errorf("received %v, %v", m, err)
				return
			}
			if err := c.Ack(m); err != nil {
				t.Error(err)
			}
		})
	}
	all.Wait()
	if peak.Load() > limit {
		t.Errorf("%d instances were in OnConnect at the same time, want at most %d", peak.Load(), limit)
	}
	s.until("all proxies have ACKed", func() bool {
		n := 0
		for _, p := range s.Status() {
			if p.AckedRevision >= 1 {
				n++
			}
		}
		return n == proxies
	})
	if n := s.count("zt_serve_waiting_streams", ""); n != 0 {
		t.Errorf("%v streams are still waiting", n)
	}
}

// TestBeforeConnect checks that a stream that waits in BeforeConnect delays no other instance.
func TestBeforeConnect(t *testing.T) {
	waits, ready := make(chan struct{}), make(chan struct{})
	var s *server
	s = newServer(t, func(c *Config) {
		c.Admission.Arriving = 1
		c.BeforeConnect = func(ctx context.Context, instance string) error {
			if instance == "early" {
				close(waits)
				select {
				case <-ready:
				case <-ctx.Done():
				}
			}
			return ctx.Err()
		}
		c.OnConnect = func(instance string) {
			s.SetSecrets(instance, []*xds.Resource{})
			s.SetResources(1, map[string]*xds.Resources{instance: target("cluster app@1")})
		}
	})
	early, other := s.connect("early"), s.connect("other")
	if err := early.Subscribe(xds.ClusterType); err != nil {
		t.Fatal(err)
	}
	<-waits
	if err := other.Subscribe(xds.ClusterType); err != nil {
		t.Fatal(err)
	}
	if _, err := other.Recv(); err != nil || s.HasStream("early") {
		t.Errorf("the other instance got the error %v, or the waiting stream was admitted", err)
	}
	close(ready)
	if _, err := early.Recv(); err != nil {
		t.Error(err)
	}
}

// resourcesOfSize returns resources of about n bytes.
func resourcesOfSize(n int) *xds.Resources {
	r := res(xds.ClusterType, "app", "1")
	r.Body = &anypb.Any{TypeUrl: xds.ClusterType, Value: []byte(strings.Repeat("x", n))}
	return &xds.Resources{xds.ClusterType: {"app": r}}
}

// TestFirstAnswersAreBounded checks that a new proxy waits while the initial responses to other proxies use
// up Admission.Bytes. The wait ends when one of those proxies ACKs or disconnects, or when Admission.Hold
// elapses.
func TestFirstAnswersAreBounded(t *testing.T) {
	const hold = 300 * time.Millisecond
	var s *server
	start := func(hold time.Duration) {
		s = newServer(t, func(c *Config) {
			c.Admission.Bytes, c.Admission.Hold = 300<<10, hold
			c.OnConnect = func(instance string) {
				s.SetResources(1, map[string]*xds.Resources{instance: resourcesOfSize(200 << 10)})
			}
		})
	}
	start(hold)
	arrive := func(instance string) (*client, *discoveryv3.DeltaDiscoveryResponse) {
		c := s.connect(instance)
		c.subscribe(xds.ClusterType)
		m, err := c.Recv()
		if err != nil {
			t.Fatal(err)
		}
		return c, m
	}
	began := time.Now()
	arrive("silent") // it never ACKs
	second, m := arrive("second")
	if waited := time.Since(began); waited < hold {
		t.Errorf("the second proxy was served after %v, want at least %v", waited, hold)
	}
	second.must(second.Ack(m))
	s.status("second", func(p testStatus) bool { return true })
	s.until("the first responses no longer use up any bytes", func() bool {
		if s.admission.bytes.TryAcquire(s.admission.Bytes) {
			s.admission.bytes.Release(s.admission.Bytes)
			return true
		}
		s.notify()
		return false
	})

	// With a hold time that never elapses, only the disconnect can make room for the next proxy.
	start(time.Hour)
	gone, _ := arrive("gone")
	_ = gone.Close()
	arrive("next")
}

// TestFlapping checks that an instance that keeps opening streams is throttled and eventually rejected,
// without affecting other instances.
func TestFlapping(t *testing.T) {
	s := newServer(t, func(c *Config) { c.Admission.Streams = 0.0001 })
	conn := s.dial("node/web-1")
	for range streamBurst {
		c := s.stream(conn, "web-1")
		c.subscribe(xds.ClusterType)
		_ = c.Close()
	}
	for range maxStreams {
		s.stream(conn, "web-1").subscribe(xds.ClusterType)
	}
	s.until("the new streams are waiting", func() bool {
		s.notify()
		return s.count("zt_serve_waiting_streams", "") == maxStreams
	})
	c := s.stream(conn, "web-1")
	c.subscribe(xds.ClusterType)
	if _, err := c.Recv(); status.Code(err) != codes.ResourceExhausted {
		t.Errorf("one more stream: got %v, want ResourceExhausted", err)
	}
	if n := s.count("zt_serve_refused_streams_total", rejectedCrowd); n != 1 {
		t.Errorf("%v streams were rejected, want 1", n)
	}
	s.connectedClient("web-2")
}

// TestTooManyWaiting checks that streams are rejected immediately while too many are waiting.
func TestTooManyWaiting(t *testing.T) {
	s := newServer(t, func(c *Config) { c.Admission.Waiting, c.Admission.Streams = 2, 0.0001 })
	for i := range 2 {
		instance := fmt.Sprintf("web-%d", i)
		conn := s.dial("node/" + instance)
		for n := range streamBurst + 1 { // open streams sequentially, so that only the last one waits
			waiting := i
			if n == streamBurst {
				waiting++
			}
			s.stream(conn, instance).subscribe(xds.ClusterType)
			s.until("the stream was admitted, or is waiting", func() bool {
				s.notify()
				s.admission.mu.Lock()
				defer s.admission.mu.Unlock()
				from := s.admission.queues[instance]
				return from != nil && from.limit.Tokens() < streamBurst-float64(n)-0.5 && s.admission.waiting == waiting
			})
		}
	}
	c := s.connect("web-3")
	c.subscribe(xds.ClusterType)
	if _, err := c.Recv(); status.Code(err) != codes.Unavailable {
		t.Errorf("third instance: got %v, want Unavailable", err)
	}
}

// TestTooManyRequests checks that a stream that sends too many requests is throttled, without affecting other
// streams.
func TestTooManyRequests(t *testing.T) {
	s := newServer(t, func(c *Config) { c.Admission.Requests = 1 })
	quiet := s.connectedClient("quiet")
	chatty := s.connectedClient("chatty")
	stop := make(chan struct{})
	var talk sync.WaitGroup
	talk.Go(func() {
		for i := 0; ; i++ {
			select {
			case <-stop:
				return
			default:
			}
			if chatty.Subscribe(xds.RouteType, fmt.Sprintf("r%d", i%100)) != nil {
				return
			}
		}
	})
	s.until("chatty has used up its burst", func() bool {
		s.notify()
		p := s.find("chatty")
		p.mu.Lock()
		defer p.mu.Unlock()
		return len(p.streams) > 0 && p.streams[0].requestLimit.Tokens() < 1
	})
	s.SetResources(2, map[string]*xds.Resources{"quiet": with("cluster svc/a@2")})
	quiet.accept(xds.ClusterType, "+svc/a@2")
	quiet.accept(xds.EndpointType, "+svc/a@e1")
	s.status("quiet", func(p testStatus) bool { return p.AckedRevision >= 2 })
	close(stop)
	s.stop() // unblocks the sender if the HTTP/2 window is full
	talk.Wait()
}

// TestSlowReaderDoesNotBlock checks that a peer which does not read does not block
// others, even with a single sender.
func TestSlowReaderDoesNotBlock(t *testing.T) {
	s := newServer(t, func(c *Config) { c.Admission.Sending = 1 })
	deaf := s.stream(s.dial("node/deaf", grpc.WithInitialWindowSize(64<<10), grpc.WithStaticStreamWindowSize(64<<10)), "deaf")
	deaf.subscribe(xds.ClusterType)
	s.await("deaf")
	s.SetSecrets("deaf", []*xds.Resource{})
	s.SetResources(1, map[string]*xds.Resources{"deaf": resourcesOfSize(4 << 20)})
	reads := s.connectedClient("reads")
	for i := range uint64(50) {
		s.SetResources(2+i, map[string]*xds.Resources{"reads": with(fmt.Sprintf("cluster svc/a@%d", 2+i))})
		reads.accept(xds.ClusterType, fmt.Sprintf("+svc/a@%d", 2+i))
		reads.accept(xds.EndpointType, "+svc/a@e1")
	}
}
