package leases

import (
	"context"
	"io"
	"log/slog"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	extprocv3 "github.com/envoyproxy/go-control-plane/envoy/service/ext_proc/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/internal/wire/leasecall"
	"github.com/ztmesh/ztmesh/internal/wire/opencalls"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
)

// bed runs a Holder between a fake Envoy and the fake servers "a" and "b". It must run in a synctest bubble.
type bed struct {
	*Holder
	t *testing.T

	mu       sync.Mutex
	failures map[string]error // by server
	silent   map[string]bool
	verdicts map[string]*edgev1.LeaseVerdict // by path
	messages int                             // the messages with new leases
	calls    map[string]*serverCall          // the newest call of each server
	current  bool                            // the servers know the leases of external calls
	lost     string                          // the result of CheckExternal
}

func newBed(t *testing.T) *bed {
	b := &bed{t: t, failures: map[string]error{}, silent: map[string]bool{}, verdicts: map[string]*edgev1.LeaseVerdict{}, calls: map[string]*serverCall{}}
	b.Holder = New(Config{
		Servers: func() []string { return []string{"a", "a", "b"} },
		Connect: func(ctx context.Context, server string, use func(context.Context, grpc.ClientConnInterface) error) error {
			return use(ctx, &serverCall{bed: b, name: server})
		},
		CheckExternal: func(*opencalls.Call) string {
			b.mu.Lock()
			defer b.mu.Unlock()
			return b.lost
		},
		Logger: slog.New(slog.DiscardHandler),
	})
	go func() { _ = b.Run(t.Context()) }()
	return b
}

// after changes the bed, lets time pass, and waits until the Holder is idle.
func (b *bed) after(d time.Duration, change func()) {
	b.mu.Lock()
	change()
	b.mu.Unlock()
	time.Sleep(d)
	synctest.Wait()
}

// serverCall is a connection to a server, and its only call. The server repeats all verdicts every 100 ms.
type serverCall struct {
	grpc.ClientConnInterface
	grpc.ClientStream
	*bed
	name   string
	ctx    context.Context
	first  *edgev1.HoldLeasesRequest
	leases map[uint64]*edgev1.Lease
}

func (c *serverCall) NewStream(ctx context.Context, _ *grpc.StreamDesc, _ string, _ ...grpc.CallOption) (grpc.ClientStream, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.ctx, c.leases, c.calls[c.name] = ctx, map[uint64]*edgev1.Lease{}, c
	return c, c.failures[c.name]
}

func (c *serverCall) SendMsg(m any) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	r := m.(*edgev1.HoldLeasesRequest)
	if c.first == nil {
		c.first = r
	}
	for _, l := range r.GetOpened() {
		c.leases[l.GetId()] = l
	}
	for _, id := range r.GetClosed() {
		delete(c.leases, id)
	}
	c.messages += min(1, len(r.GetOpened()))
	return nil
}

func (c *serverCall) RecvMsg(into any) error {
	for silent := true; silent; {
		select {
		case <-c.ctx.Done():
			return c.ctx.Err()
		case <-time.After(100 * time.Millisecond):
		}
		c.mu.Lock()
		silent = c.silent[c.name]
		c.mu.Unlock()
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	r := into.(*edgev1.HoldLeasesResponse)
	r.Index, r.EvaluatesExternal = 7, c.current
	for id, l := range c.leases {
		v := &edgev1.LeaseVerdict{Id: id}
		proto.Merge(v, c.verdicts[string(l.GetPath())])
		r.Verdicts = append(r.Verdicts, v)
	}
	return c.failures[c.name]
}

// envoyCall is the call of one stream.
type envoyCall struct {
	grpc.ServerStream
	ctx    context.Context
	hangUp func()
	first  chan *extprocv3.ProcessingRequest

	mu    sync.Mutex
	state string // "waiting", "open", "denied", "ended" or "released"
	final bool   // the call has its headers, so Envoy would not retry it

	headers map[string]string // those that the agent has added to the response
}

func (c *envoyCall) SendHeader(metadata.MD) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.final = true
	return nil
}

func (c *envoyCall) Context() context.Context { return c.ctx }

func (c *envoyCall) Recv() (*extprocv3.ProcessingRequest, error) {
	select {
	case m := <-c.first:
		return m, nil
	case <-c.ctx.Done():
		return nil, io.EOF
	}
}

func (c *envoyCall) Send(r *extprocv3.ProcessingResponse) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.state = "open"; r.GetImmediateResponse() != nil {
		c.state = "denied"
	}
	c.headers = map[string]string{}
	for _, h := range r.GetResponseHeaders().GetResponse().GetHeaderMutation().GetSetHeaders() {
		c.headers[h.GetHeader().GetKey()] = string(h.GetHeader().GetRawValue())
	}
	return nil
}

// eventStream returns the first message of a gateway's event stream. The token is omitted if its lifetime is zero.
func eventStream(path string, lifetime time.Duration) *extprocv3.ProcessingRequest {
	object := func(m map[string]any) *structpb.Struct {
		s, _ := structpb.NewStruct(m)
		return s
	}
	m := &extprocv3.ProcessingRequest{
		Attributes: map[string]*structpb.Struct{"filter": object(map[string]any{
			leasecall.Started: time.Now().Format(time.RFC3339Nano), leasecall.Service: "wiki/wiki", leasecall.Port: "http",
		})},
		MetadataContext: &corev3.Metadata{FilterMetadata: map[string]*structpb.Struct{
			leasecall.RequestMetadata: object(map[string]any{"headers": ":method GET\n:path " + path + "\nauthorization Basic a.b.c\nx-odd %FF"}),
		}},
	}
	if lifetime != 0 {
		m.MetadataContext.FilterMetadata[leasecall.TokenMetadata] = object(map[string]any{"user": map[string]any{"exp": time.Now().Add(lifetime).Unix()}})
	}
	return m
}

// start opens a call. The pairs are its gRPC metadata.
func (b *bed) start(m *extprocv3.ProcessingRequest, pairs ...string) *envoyCall {
	c := &envoyCall{first: make(chan *extprocv3.ProcessingRequest, 1), state: "waiting"}
	c.ctx, c.hangUp = context.WithCancel(metadata.NewIncomingContext(b.t.Context(), metadata.Pairs(pairs...)))
	c.first <- m
	go func() {
		err := b.Process(c)
		c.mu.Lock()
		defer c.mu.Unlock()
		if err == nil {
			c.state = "released"
		} else if c.state != "denied" {
			c.state = "ended"
		}
	}()
	return c
}

func (b *bed) want(state string, calls ...*envoyCall) {
	b.t.Helper()
	synctest.Wait()
	for i, c := range calls {
		c.mu.Lock()
		if c.state != state {
			b.t.Errorf("stream %d is %s, want %s", i, c.state, state)
		}
		c.mu.Unlock()
	}
}

func TestVerdicts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBed(t)
		b.after(time.Minute, func() { b.verdicts["/late"] = &edgev1.LeaseVerdict{Cause: leasecall.Logout} })
		if len(b.calls) > 0 {
			t.Fatal("the agent contacts a server although there are no streams")
		}
		late, blocked, released, other := b.start(eventStream("/late", 0)), b.start(eventStream("/blocked", 0)), b.start(eventStream("/released", 0)), b.start(eventStream("/", 0))
		b.want("waiting", late, other)
		b.after(time.Second, func() {})
		b.want("denied", late)
		b.after(time.Second, func() {
			b.verdicts["/blocked"], b.verdicts["/released"] = &edgev1.LeaseVerdict{Cause: leasecall.Block}, &edgev1.LeaseVerdict{Released: true}
		})
		b.want("ended", blocked)
		b.want("released", released)
		b.want("open", other)
		b.after(0, func() {
			if len(b.calls["a"].leases) != 1 {
				t.Errorf("the server has the leases %v, want only the open one", b.calls["a"].leases)
			}
			for _, l := range b.calls["a"].leases {
				if l.GetBearerToken() != "" || len(l.GetHeaders()) != 1 || string(l.GetHeaders()[0].GetValue()) != "\xff" {
					t.Errorf("the server received %v, want one binary header and no password", l)
				}
			}
		})
		if s := b.Status(); s.Open[leasecall.Events] != 1 || s.Unverified != 0 || s.Ended[leasecall.Block] != 1 || s.Ended[leasecall.Logout] != 1 {
			t.Errorf("the status is %+v", s)
		}
	})
}

// TestUndecided checks that a response keeps waiting while the server fetches the keys for its token.
func TestUndecided(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBed(t)
		b.after(0, func() {
			b.verdicts["/blocked"], b.verdicts["/"] = &edgev1.LeaseVerdict{Undecided: true}, &edgev1.LeaseVerdict{Undecided: true}
		})
		blocked, other := b.start(eventStream("/blocked", 0)), b.start(eventStream("/", 0))
		b.after(verdictTimeout/2, func() {})
		b.want("waiting", blocked, other)
		b.after(verdictTimeout, func() { b.verdicts["/blocked"] = &edgev1.LeaseVerdict{Cause: leasecall.Block} })
		b.want("denied", blocked)
		b.want("open", other)
	})
}

func TestWithoutServers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBed(t)
		b.after(0, func() {
			b.verdicts["/approved"] = &edgev1.LeaseVerdict{Cause: leasecall.Grant, Until: timestamppb.New(time.Now().Add(time.Minute))}
		})
		approved, other := b.start(eventStream("/approved", time.Hour)), b.start(eventStream("/", 0))
		b.after(time.Second, func() {})
		b.after(5*time.Second, func() { b.failures["a"], b.failures["b"] = io.EOF, io.EOF })
		brief, revoked := b.start(eventStream("/", 2*time.Minute)), b.start(eventStream("/revoked", 0))
		b.want("open", approved, other, brief, revoked)
		if s := b.Status(); s.Unverified != 4 {
			t.Errorf("the status is %+v, want 4 unverified streams", s)
		}
		b.after(time.Minute, func() {})
		b.want("ended", approved)
		b.want("open", brief)
		b.after(time.Minute, func() {})
		b.want("ended", brief)
		b.after(2*time.Second, func() { b.failures["b"], b.verdicts["/revoked"] = nil, &edgev1.LeaseVerdict{Cause: leasecall.Grant} })
		b.want("ended", revoked)
		b.want("open", other)
		b.after(2*time.Second, func() { b.failures["b"] = status.Error(codes.PermissionDenied, "not enrolled") })
		b.want("ended", other)
	})
}

func TestSilentServer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBed(t)
		revoked := b.start(eventStream("/revoked", 0))
		var others []*envoyCall
		for range 2500 {
			others = append(others, b.start(eventStream("/", 0)))
		}
		b.after(time.Second, func() {})
		b.after(serverSilence+time.Second, func() { b.silent["a"], b.verdicts["/revoked"] = true, &edgev1.LeaseVerdict{Cause: leasecall.Block} })
		b.want("ended", revoked)
		b.want("open", others...)
		b.after(0, func() {
			if c := b.calls["b"]; c.first.GetIndex() != 7 || len(c.leases) != len(others) || b.messages != 6 {
				t.Errorf("the next server got %v and %d leases, and both servers got %d batches", c.first, len(c.leases), b.messages)
			}
		})
	})
}

func TestUnaryCallsStayLocal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBed(t)
		m := eventStream("/", 0)
		m.ObservabilityMode, m.Request = true, &extprocv3.ProcessingRequest_RequestHeaders{RequestHeaders: &extprocv3.HttpHeaders{
			Headers: &corev3.HeaderMap{Headers: parseHeaders(":method POST\n:path /a.B/C")},
		}}
		unary := b.start(m)
		b.after(unaryTime/2, func() {})
		b.after(time.Minute, unary.hangUp)
		if len(b.calls) > 0 {
			t.Fatal("a unary call reached a server")
		}
		long := b.start(m)
		b.after(time.Second, func() { b.verdicts["/a.B/C"] = &edgev1.LeaseVerdict{Cause: leasecall.Grant} })
		b.want("ended", long)
	})
}

// TestExpiringStreamEndsWithAgent checks that a stream can move to the next agent only while its token would outlast the move.
func TestExpiringStreamEndsWithAgent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBed(t)
		m := eventStream("/", time.Minute)
		m.ObservabilityMode = true
		c := b.start(m)
		for i, pause := range []time.Duration{time.Minute - maxAbsence - time.Second, 2 * time.Second} {
			b.after(pause, func() {})
			c.mu.Lock()
			if want := i == 1; c.final != want || c.state == "ended" {
				t.Errorf("step %d: the stream is %s, and final is %t; want a running stream and %t", i, c.state, c.final, want)
			}
			c.mu.Unlock()
		}
		b.after(maxAbsence, func() {})
		b.want("ended", c)
	})
}

// TestExternalRequests checks that an older server, which would deny every such lease, ends none, and that the agent's own
// check needs no server. The agent also leaves its server while it has no lease.
func TestExternalRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBed(t)
		open := func(path string) *envoyCall {
			m := eventStream(path, 0)
			m.ObservabilityMode = true
			return b.start(m, leasecall.ExternalHeader, leasecall.Direct)
		}
		denied, kept := open("/denied"), open("/kept")
		b.after(5*time.Second, func() { b.verdicts["/denied"] = &edgev1.LeaseVerdict{Cause: leasecall.Grant} })
		b.want("waiting", denied, kept)
		b.after(time.Second, func() { b.current = true })
		b.want("ended", denied)

		b.after(externalInterval, func() { b.lost = "a configuration that Envoy is replacing" })
		b.after(externalInterval, func() { b.lost = "" })
		b.want("waiting", kept)
		b.after(2*externalInterval, func() { b.lost, b.silent["a"], b.silent["b"] = "removed", true, true })
		b.want("ended", kept)

		b.after(3*maxIdle, func() { b.lost = ""; clear(b.silent) })
		for server, call := range b.calls {
			if call.ctx.Err() == nil {
				t.Errorf("the idle agent still has a call to the server %s", server)
			}
		}
		later := open("/denied")
		b.after(time.Second, func() {})
		b.want("ended", later)
	})
}

// FuzzHeaders checks that no request yields a lease that cannot be encoded, which would stop the verification of all
// other streams.
func FuzzHeaders(f *testing.F) {
	f.Add(":method G%FF\n:authority %FF\n:path /%25\nauthorization bEaReR  a.%FF.c\nx-ztmesh-user %FF..\n\xff 1")
	f.Add(":method GET\nupgrade")
	f.Fuzz(func(t *testing.T, headers string) {
		m := eventStream("/", time.Minute)
		m.MetadataContext.FilterMetadata[leasecall.RequestMetadata].Fields["headers"] = structpb.NewStringValue(headers)
		if r, err := readRequest(m, nil); err == nil {
			if _, err := proto.Marshal(r.Lease); err != nil {
				t.Fatal(err)
			}
		}
	})
}
