package credentials

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	secretv3 "github.com/envoyproxy/go-control-plane/envoy/service/secret/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

const lifetime = time.Hour

// bed runs a Holder between fake servers, a fake token endpoint and a fake Envoy. It must run in a synctest bubble.
type bed struct {
	*Holder
	t *testing.T

	mu        sync.Mutex
	preferred string
	failures  map[string]error // by server
	streams   map[string]*pipe // the newest stream of each server
	endpoint  http.HandlerFunc
}

func newBed(t *testing.T) *bed {
	t.Helper()
	b := &bed{t: t, preferred: "a", failures: map[string]error{}, streams: map[string]*pipe{}}
	b.Holder = New(Config{
		Servers:   func() []string { return []string{b.server(), "a", "b"} },
		Preferred: b.server,
		Connect: func(ctx context.Context, server string, use func(context.Context, grpc.ClientConnInterface) error) error {
			return use(ctx, &conn{bed: b, server: server})
		},
		Lifetime:    func() time.Duration { return lifetime },
		TokenClient: func(*ztv1.OAuthClient) (*http.Client, error) { return &http.Client{Transport: b}, nil },
		FlushCounts: func(context.Context) error { return nil },
		Prepare:     func(context.Context) error { return nil },
		Logger:      slog.New(slog.DiscardHandler),
	})
	go func() { _ = b.Run(t.Context()) }()
	return b
}

func (b *bed) server() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.preferred
}

// change modifies the bed, lets time pass, and waits until the Holder is idle.
func (b *bed) change(d time.Duration, f func()) {
	b.mu.Lock()
	f()
	b.mu.Unlock()
	b.pass(d)
}

func (*bed) pass(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

// list makes a server send a list.
func (b *bed) list(server string, values ...*ztv1.CredentialValue) {
	b.change(0, func() { b.streams[server].in <- &ztv1.WatchCredentialsResponse{Credentials: values} })
}

// fail ends the streams of both servers, and makes new streams fail.
func (b *bed) fail(d time.Duration, code codes.Code) {
	b.change(d, func() {
		b.preferred, b.failures["a"], b.failures["b"] = "", status.Error(code, "no"), status.Error(code, "no")
		for _, s := range b.streams {
			close(s.in)
		}
		clear(b.streams)
	})
}

func (b *bed) RoundTrip(r *http.Request) (*http.Response, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	w := httptest.NewRecorder()
	w.Header().Set("Content-Type", "application/json")
	b.endpoint(w, r)
	return w.Result(), nil
}

type conn struct {
	grpc.ClientConnInterface
	bed    *bed
	server string
}

func (c *conn) NewStream(ctx context.Context, _ *grpc.StreamDesc, _ string, _ ...grpc.CallOption) (grpc.ClientStream, error) {
	c.bed.mu.Lock()
	defer c.bed.mu.Unlock()
	if err := c.bed.failures[c.server]; err != nil || c.server == "" {
		return nil, status.Error(max(status.Code(err), codes.Unknown), "no")
	}
	p := newPipe(ctx)
	c.bed.streams[c.server] = p
	return p, nil
}

// pipe is the Holder's end of a stream to a server or from Envoy.
type pipe struct {
	grpc.ClientStream
	grpc.ServerStream
	ctx context.Context
	in  chan proto.Message

	mu          sync.Mutex
	first, last proto.Message
}

func newPipe(ctx context.Context) *pipe { return &pipe{ctx: ctx, in: make(chan proto.Message, 10)} }

func (p *pipe) Context() context.Context { return p.ctx }

func (p *pipe) RecvMsg(into any) error {
	select {
	case m, ok := <-p.in:
		if ok {
			proto.Reset(into.(proto.Message))
			proto.Merge(into.(proto.Message), m)
			return nil
		}
	case <-p.ctx.Done():
	}
	return io.EOF
}

func (p *pipe) SendMsg(m any) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.last = m.(proto.Message); p.first == nil {
		p.first = p.last
	}
	if r, ok := m.(*discoveryv3.DeltaDiscoveryResponse); ok {
		p.in <- &discoveryv3.DeltaDiscoveryRequest{ResponseNonce: r.GetNonce()}
	}
	return nil
}

func (p *pipe) sent() proto.Message {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.last
}

// secret returns the value that Envoy has, or "waiting" before the first response.
func (p *pipe) secret() string {
	r, ok := p.sent().(*discoveryv3.DeltaDiscoveryResponse)
	var s tlsv3.Secret
	if !ok || r.GetResources()[0].GetResource().UnmarshalTo(&s) != nil {
		return "waiting"
	}
	return string(s.GetGenericSecret().GetSecret().GetInlineBytes())
}

// subscribe makes Envoy ask for a binding of shop/pay.
func (b *bed) subscribe(binding string) *pipe { return b.resubscribe(binding, "") }

// resubscribe makes Envoy ask for a binding of which it has the given version.
func (b *bed) resubscribe(binding, version string) *pipe {
	p, name := newPipe(b.t.Context()), xds.CredentialSecretName("shop/pay", binding)
	p.in <- &discoveryv3.DeltaDiscoveryRequest{ResourceNamesSubscribe: []string{name}, InitialResourceVersions: map[string]string{name: version}}
	go func() {
		_ = b.Intercept(nil, p, &grpc.StreamServerInfo{FullMethod: secretv3.SecretDiscoveryService_DeltaSecrets_FullMethodName}, nil)
	}()
	synctest.Wait()
	return p
}

func (b *bed) want(p *pipe, secret string) {
	b.t.Helper()
	if got := p.secret(); got != secret {
		b.t.Errorf("Envoy has %q, want %q", got, secret)
	}
}

func (b *bed) wantStatus(version uint64, problem string) {
	b.t.Helper()
	got := b.Status()
	if len(got) != 1 || got[0].Version != version || !strings.Contains(got[0].Problem, problem) || problem == "" && got[0].Problem != "" ||
		strings.Contains(got[0].Problem, "CANARY") {
		b.t.Errorf("the status is %+v, want version %d and the problem %q", got, version, problem)
	}
}

func header(version uint64, binding string) *ztv1.CredentialValue {
	v := &ztv1.CredentialValue{Credential: "shop/pay", Binding: binding, Version: version}
	if version > 0 {
		v.Kind = &ztv1.CredentialValue_Header{Header: fmt.Append(nil, "v", version)}
	}
	return v
}

func TestVersionsAndBindings(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBed(t)
		if b.pass(time.Minute); len(b.streams) > 0 {
			t.Fatal("the agent contacts a server although Envoy needs no credential")
		}
		first := b.subscribe("first")
		b.want(first, "waiting")
		b.list("a", header(5, "first"))
		b.want(first, "v5")

		b.change(time.Second, func() { b.preferred = "b" })
		if got := b.streams["b"].first.(*ztv1.WatchCredentialsRequest).GetHeld(); len(got) != 1 || got[0].GetVersion() != 5 {
			t.Errorf("the next server cannot tell whether it lags behind the agent: the first message lists %v", got)
		}
		b.want(first, "v5")
		b.list("b", header(6, "first"))
		b.pass(time.Second)
		report := &ztv1.WatchCredentialsRequest{Held: []*ztv1.CredentialHolder{{Credential: "shop/pay", Version: 6}}}
		if got := b.streams["b"].sent(); !proto.Equal(got, report) {
			t.Errorf("the server has the report %v, want %v", got, report)
		}

		b.list("b", header(6, "second"))
		b.want(first, "v6")
		b.list("b", header(7, "second"))
		b.want(first, "")
		second, unknown := b.subscribe("second"), b.subscribe("unknown")
		b.want(second, "v7")
		b.pass(patience)
		b.want(unknown, "")
		b.list("b", header(0, "second"))
		b.want(second, "")
		b.list("b", header(8, "second"))
		b.list("b")
		b.want(second, "")
	})
}

// TestDrainingListener checks that an obsolete binding does not hide the value, unlike a binding that is still to come.
func TestDrainingListener(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBed(t)
		draining := b.subscribe("old")
		b.list("a", header(5, "old"))
		b.subscribe("current")
		b.list("a", header(6, "current"))
		b.want(draining, "")
		b.wantStatus(6, "")

		b.resubscribe("older", "414890e0") // an earlier agent has served this binding without a value
		b.pass(patience)
		b.wantStatus(6, "")

		b.subscribe("next")
		b.pass(patience)
		b.wantStatus(0, "no server has sent the value")
	})
}

func TestOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBed(t)
		envoy := b.subscribe("first")
		b.list("a", header(5, "first"))
		b.pass(2 * lifetime)
		b.fail(lifetime-time.Minute, codes.Unavailable)
		b.want(envoy, "v5")
		b.pass(2 * time.Minute)
		b.want(envoy, "")
		b.wantStatus(0, "no server has been reachable")

		b.change(2*xds.RetryMax, func() {
			b.preferred, b.failures["a"], b.failures["b"] = "b", status.Error(codes.Unimplemented, "old"), nil
		})
		b.list("b", header(5, "first"))
		b.want(envoy, "v5")
		b.fail(time.Minute, codes.PermissionDenied)
		b.want(envoy, "")
		b.wantStatus(0, "reject this instance")
	})
}
