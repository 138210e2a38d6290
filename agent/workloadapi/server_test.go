package workloadapi_test

import (
	"bytes"
	"context"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	authv3 "github.com/envoyproxy/go-control-plane/envoy/service/auth/v3"
	"github.com/google/go-cmp/cmp"
	"github.com/spiffe/go-spiffe/v2/proto/spiffe/workload"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/agent/workloadapi"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const web = "spiffe://shop.example/ns/shop/sa/web"

// socketPath returns a temporary path that is short enough for a Unix socket.
func socketPath(t *testing.T) string {
	t.Helper()
	dir, err := os.MkdirTemp("", "zt")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	return filepath.Join(dir, "s")
}

// TestWhoMayCall checks that other Unix users are rejected, that the log names the flag to set, and that
// requests require the security header.
func TestWhoMayCall(t *testing.T) {
	t.Parallel()
	own := uint32(os.Geteuid())
	for _, tt := range []struct {
		users []uint32
		head  []string
		want  codes.Code
	}{
		{[]uint32{own + 1}, []string{"workload.spiffe.io", "true"}, codes.PermissionDenied},
		{[]uint32{own + 1, own}, nil, codes.InvalidArgument},
		{[]uint32{own + 1, own}, []string{"workload.spiffe.io", "true"}, codes.OK},
	} {
		var logged bytes.Buffer
		s := workloadapi.New(workloadapi.Config{
			TrustDomain: "shop.example", SPIFFEID: web, Users: tt.users, Logger: slog.New(slog.NewTextHandler(&logged, nil)), Now: time.Now,
			BeforeCall: func(context.Context) {},
		})
		s.SetTrust([]*ztv1.TrustedDomain{{TrustDomain: "shop.example", X509Authorities: [][]byte{{1}, {2}}}})
		l, err := net.Listen("unix", socketPath(t))
		if err != nil {
			t.Fatal(err)
		}
		ctx, stop := context.WithCancel(t.Context())
		ended := make(chan error, 1)
		go func() { ended <- s.Serve(ctx, l) }()
		conn, err := grpc.NewClient("unix://"+l.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
		if err != nil {
			t.Fatal(err)
		}
		stream, err := workload.NewSpiffeWorkloadAPIClient(conn).FetchX509Bundles(metadata.AppendToOutgoingContext(ctx, tt.head...), &workload.X509BundlesRequest{})
		if err != nil {
			t.Fatal(err)
		}
		resp, err := stream.Recv()
		if status.Code(err) != tt.want {
			t.Errorf("%v as %d with %v: %v", tt.users, own, tt.head, err)
		}
		if want := map[string][]byte{"spiffe://shop.example": {1, 2}}; err == nil && !cmp.Equal(resp.Bundles, want) {
			t.Errorf("bundles %v", resp.Bundles)
		}
		conn.Close()
		stop()
		if err := <-ended; err != nil {
			t.Error(err)
		}
		if (tt.want == codes.PermissionDenied) != strings.Contains(logged.String(), "--user") {
			t.Errorf("log: %s", &logged)
		}
	}
}

// lateListener withholds an accepted connection until the listener is closed.
type lateListener struct {
	net.Listener
	accepted, closed chan struct{}
	closing          sync.Once
}

func (l *lateListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err == nil {
		l.accepted <- struct{}{}
		<-l.closed
	}
	return conn, err
}

func (l *lateListener) Close() error {
	defer l.closing.Do(func() { close(l.closed) })
	return l.Listener.Close()
}

// TestShutdown checks that a call succeeds if its connection is accepted just as the shutdown starts. The parent
// process's copy of the socket lets the next agent serve a client that is told to reconnect.
func TestShutdown(t *testing.T) {
	t.Parallel()
	serve := func(s *workloadapi.Server, l net.Listener) <-chan error {
		ended := make(chan error, 1)
		go func() { ended <- s.Serve(t.Context(), l) }()
		return ended
	}
	newServer := func() *workloadapi.Server {
		return workloadapi.New(workloadapi.Config{
			TrustDomain: "shop.example", SPIFFEID: web, Users: []uint32{uint32(os.Geteuid())}, Logger: slog.New(slog.DiscardHandler),
			Now: time.Now, BeforeCall: func(context.Context) {},
		})
	}
	socket, err := net.ListenUnix("unix", &net.UnixAddr{Name: socketPath(t)})
	if err != nil {
		t.Fatal(err)
	}
	socket.SetUnlinkOnClose(false)
	held, err := socket.File()
	if err != nil {
		t.Fatal(err)
	}
	defer held.Close()
	inherit := func() net.Listener {
		l, err := net.FileListener(held)
		if err != nil {
			t.Fatal(err)
		}
		return l
	}
	first, late := newServer(), &lateListener{Listener: socket, accepted: make(chan struct{}), closed: make(chan struct{})}
	ended := serve(first, late)
	conn, err := grpc.NewClient("unix://"+socket.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	called := make(chan error, 1)
	go func() {
		ctx, cancel := context.WithCancel(metadata.AppendToOutgoingContext(t.Context(), "workload.spiffe.io", "true"))
		defer cancel()
		stream, err := workload.NewSpiffeWorkloadAPIClient(conn).FetchX509Bundles(ctx, &workload.X509BundlesRequest{})
		if err == nil {
			_, err = stream.Recv()
		}
		called <- err
	}()
	select {
	case <-late.accepted:
	case err := <-called:
		t.Fatal("the call has ended before the shutdown: ", err)
	}
	first.Shutdown(time.Minute)
	if err := <-ended; err != nil {
		t.Error(err)
	}

	// An agent that is replaced before it has started to serve accepts nothing.
	second := newServer()
	second.Shutdown(time.Minute)
	if err := <-serve(second, inherit()); err != nil {
		t.Error(err)
	}

	serve(newServer(), inherit())
	if err := <-called; err != nil {
		t.Error(err)
	}
}

// TestCheck checks when a cached verdict is used, and that servers receive only the headers that the policy
// uses. During an outage, a previously allowed request stays allowed unless the verdict depends on the time.
func TestCheck(t *testing.T) {
	t.Parallel()
	now := time.Unix(1_800_000_000, 0)
	var asked []*ztv1.AuthorizeRequest
	answer, outage := &ztv1.AuthorizeResponse{Allowed: true, Reason: "grant:shop/a", Revision: 7, Headers: []string{"x-env"}}, codes.OK
	s := workloadapi.New(workloadapi.Config{
		SPIFFEID: web, Logger: slog.New(slog.DiscardHandler), Now: func() time.Time { return now },
		Authorize: func(_ context.Context, req *ztv1.AuthorizeRequest) (*ztv1.AuthorizeResponse, error) {
			if outage != codes.OK {
				return nil, status.Error(outage, "gone")
			}
			asked = append(asked, req)
			return answer, nil
		},
	})
	check := func(path, env string) int32 {
		t.Helper()
		peer := func(ip string, port uint32) *corev3.Address {
			return &corev3.Address{Address: &corev3.Address_SocketAddress{SocketAddress: &corev3.SocketAddress{Address: ip, PortSpecifier: &corev3.SocketAddress_PortValue{PortValue: port}}}}
		}
		resp, err := s.Check(t.Context(), &authv3.CheckRequest{Attributes: &authv3.AttributeContext{
			Source:      &authv3.AttributeContext_Peer{Principal: "spiffe://shop.example/ns/shop/sa/orders", Address: peer("192.0.2.1", 40000)},
			Destination: &authv3.AttributeContext_Peer{Address: peer("192.0.2.2", 8080)},
			Request: &authv3.AttributeContext_Request{Http: &authv3.AttributeContext_HttpRequest{
				Method: "GET", Path: path, Host: "web.shop.mesh", Headers: map[string]string{"x-env": env, "cookie": "secret"},
			}},
		}})
		if err != nil {
			t.Fatal(err)
		}
		if resp.GetDeniedResponse() != nil {
			return int32(resp.GetDeniedResponse().Status.Code)
		}
		return 0
	}
	step := func(what string, got, want int32, questions int) {
		t.Helper()
		if got != want || len(asked) != questions {
			t.Errorf("%s: %d, want %d; %d questions, want %d", what, got, want, len(asked), questions)
		}
		asked = nil
	}
	step("the first request, without and with the header", check("/", "prod"), 0, 2)
	step("the same again", check("/", "prod"), 0, 0)
	step("another header", check("/", "test"), 0, 1)
	now = now.Add(6 * time.Second)
	if check("/", "prod"); len(asked) != 1 || !cmp.Equal(asked[0].Headers, map[string]string{"x-env": "prod"}) {
		t.Errorf("after some seconds: %v", asked)
	}
	asked, outage = nil, codes.Unavailable
	now = now.Add(time.Hour)
	step("an outage", check("/", "prod"), 0, 0)
	step("another request during it", check("/new", "prod"), 503, 0)
	outage = codes.DeadlineExceeded
	step("a server that does not answer", check("/", "prod"), 0, 0)
	outage = codes.OK
	s.Forget(8)
	step("a server that is behind", check("/", "prod"), 503, 3)
	answer = &ztv1.AuthorizeResponse{Reason: "default", Revision: 8, Headers: []string{"x-env"}}
	step("a new revision", check("/", "prod"), 403, 1)
	answer = &ztv1.AuthorizeResponse{Allowed: true, Reason: "health", Revision: 8}
	step("a health check", check("/health", "prod"), 200, 1)
	answer = &ztv1.AuthorizeResponse{Allowed: true, Reason: "grant:shop/a", Revision: 8, Timed: true}
	step("a grant that ends", check("/timed", "prod"), 0, 1)
	outage, now = codes.Unavailable, now.Add(time.Minute)
	step("an outage after it", check("/timed", "prod"), 503, 0)
}
