package xds_test

import (
	"crypto/tls"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// newMultiplexedApp starts a server that echoes gRPC messages. For the path "/", it describes the request's connection.
func newMultiplexedApp(t *testing.T) (target string) {
	t.Helper()
	rpc := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, s grpc.ServerStream) error {
		s.SetTrailer(metadata.Pairs("result", "complete"))
		for {
			var m wrapperspb.StringValue
			if s.RecvMsg(&m) != nil || s.SendMsg(&m) != nil {
				return nil //nolint:nilerr // the client has finished
			}
		}
	}))
	app := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/" {
			rpc.ServeHTTP(w, r)
			return
		}
		w.Header().Set("Protocol", r.Proto)
		w.Header().Set("Peer", r.RemoteAddr)
	}))
	app.Config.Protocols = &http.Protocols{}
	app.Config.Protocols.SetHTTP1(true)
	app.Config.Protocols.SetUnencryptedHTTP2(true)
	app.Start()
	t.Cleanup(app.Close)
	return app.Listener.Addr().String()
}

// TestGRPCOnHTTPPort calls a port that serves both HTTP/1.1 and gRPC, from a sidecar and through a gateway.
func TestGRPCOnHTTPPort(t *testing.T) {
	t.Parallel()
	const host = "orders.corp.example"
	p, public, calls := newPKI(t), xdstest.PublicConfig(), xdstest.WebConfig()
	c := newControl(t, p)
	c.transparent = true
	public.Providers = []xds.Provider{xdstest.Provider("one", newSigner(t, "one").jwks())}

	served := xdstest.OrdersConfig(newMultiplexedApp(t), "127.0.0.1:1")
	served.Inbound, served.Providers = served.Inbound[:1], public.Providers
	port := &served.Inbound[0]
	port.GRPC = true
	port.Rules = []xds.Rule{{Grant: "shop/all", Callers: xds.Callers{IDs: []string{public.ID, calls.ID}}, Paths: xdstest.Patterns("/", "/shop.Echo/**")}}
	xdstest.AddGatewayAccess(port, xdstest.PublicGateway, host)
	orders := newProxy(t, p, c, served)

	calls.Destinations, calls.TCPCalls = calls.Destinations[:1], nil
	c.set("i-shop-web", endpoints(calls, orders.in.Address)...)
	web := newProxy(t, p, c, calls)

	public.Destinations, public.Gateway.Ingress.Tunnels = calls.Destinations, nil
	public.Gateway.Ingress.Sites = []xds.Site{{Route: "shop/orders", Hosts: xdstest.PublicHosts(xdstest.HTTPSPort, host), Rules: []xds.SiteRule{{
		Backends: []xds.Backend{{Service: served.Workload, Port: port.Name, Weight: 1, Anonymous: true}},
	}}}}
	c.set("i-edge-public", append(endpoints(public, orders.in.Address), publicSecret(t, "credential/corp", 1))...)
	gateway := &publicMesh{proxy: newProxy(t, p, c, public)}
	web.until(func() bool {
		return web.call(xdstest.OrdersHost, "GET", "/", false).status == 200 && gateway.send("GET", host, "/").status == 200
	})

	for _, tt := range []struct{ method, contentType, want string }{
		{"POST", "application/grpc", "HTTP/2.0"},
		{"POST", "application/grpc+proto", "HTTP/2.0"},
		{"POST", "application/grpc-web+proto", "HTTP/1.1"},
		{"POST", "application/json", "HTTP/1.1"},
		{"GET", "application/grpc", "HTTP/1.1"},
	} {
		t.Run(tt.method+" "+tt.contentType, func(t *testing.T) {
			web.call(xdstest.OrdersHost, tt.method, "/", true, "Content-Type: "+tt.contentType).expect(t, 200, "Protocol", tt.want)
			gateway.sendHTTP2(tt.method, host, "/", nil, "Content-Type", tt.contentType).expect(t, 200, "Protocol", tt.want)
		})
	}
	t.Run("logins", func(t *testing.T) {
		login := func() string {
			a := web.call(xdstest.OrdersHost, "POST", "/", true, "Content-Type: application/grpc", "Authorization: Negotiate a")
			return a.expect(t, 200, "Protocol", "HTTP/2.0").header.Get("Peer")
		}
		if first, second := login(), login(); first == second {
			t.Errorf("two logins shared the connection from %s", first)
		}
	})
	t.Run("sidecar", func(t *testing.T) {
		testEchoCalls(t, web.address(xds.EgressPort), xdstest.OrdersHost, insecure.NewCredentials(), codes.PermissionDenied)
	})
	t.Run("gateway", func(t *testing.T) {
		testEchoCalls(t, gateway.address(xdstest.HTTPSPort), host, credentials.NewTLS(&tls.Config{InsecureSkipVerify: true}), codes.Unauthenticated)
	})
}

// testEchoCalls checks a denied call and a bidirectional stream to the server of newMultiplexedApp.
func testEchoCalls(t *testing.T, address, host string, creds credentials.TransportCredentials, denial codes.Code) {
	conn, err := grpc.NewClient("passthrough:///"+address, grpc.WithAuthority(host), grpc.WithTransportCredentials(creds))
	check(t, err)
	defer conn.Close()
	var got wrapperspb.StringValue
	if err := conn.Invoke(t.Context(), "/shop.Admin/Echo", wrapperspb.String("a"), &got); status.Code(err) != denial {
		t.Errorf("a call without a grant ended with %v, want %v", err, denial)
	}
	stream, err := conn.NewStream(t.Context(), &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, "/shop.Echo/Echo")
	check(t, err)
	for _, size := range []int{1, 2 << 20, 2} {
		check(t, stream.SendMsg(wrapperspb.String(strings.Repeat("x", size))))
		if check(t, stream.RecvMsg(&got)); len(got.Value) != size {
			t.Errorf("received %d of %d bytes", len(got.Value), size)
		}
	}
	check(t, stream.CloseSend())
	if err := stream.RecvMsg(&got); !errors.Is(err, io.EOF) || !slices.Equal(stream.Trailer().Get("result"), []string{"complete"}) {
		t.Errorf("the stream ended with %v and the trailers %v", err, stream.Trailer())
	}
}
