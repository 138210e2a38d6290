// Package console is the server behind "ztctl ui". It serves the web console's files on a loopback address, and
// answers the console's calls with the user's own credential.
//
// proto/zt/console/v1/console.proto defines the routes and explains how the browser authenticates. Every request
// passes the checks in http_security.go. Every call to the cluster passes the allow-lists in api_allowlist.go, so no
// request can change anything. Most other files compute one view. The TypeScript source is in the web directory of the
// repository, and its build output is in the assets directory.
package console

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"html"
	"io/fs"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"sync"
	"time"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"google.golang.org/protobuf/encoding/protojson"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/clusterread"
	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/console/consolev1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Config configures a Server. All fields except Assets and Flags are required.
type Config struct {
	// Reconnect returns a new client with the user's current credential. The Server calls it after a credential
	// was rejected or renewed, and never concurrently.
	Reconnect func() (*client.Client, error)
	// Hints returns the suggested fixes for an error from Reconnect.
	Hints func(error) []string
	// Flags are added to each ztctl command that the console shows, so that the command uses the same cluster.
	Flags   []string
	Timeout time.Duration // limits each call to the cluster
	Version string        // the version of ztctl
	Assets  fs.FS         // nil selects the embedded files
}

// Server is the console's HTTP server.
type Server struct {
	token   string
	cluster *cluster
	views   *views
	api     http.Handler
	assets  http.Handler
}

// New returns a Server with a new random token. The Server takes ownership of the client.
func New(c *client.Client, cfg Config) *Server {
	s := &Server{token: rand.Text(), cluster: &cluster{cfg: cfg, client: c}, assets: newAssets(cfg.Assets)}
	api := ztv1.NewAdminServiceClient(allowList{s.cluster, readsForViews})
	s.views = &views{cfg: cfg, cluster: s.cluster, api: api, reader: clusterread.Reader{API: api, Timeout: cfg.Timeout, Retry: retryRateLimited}}
	noHeaders := func(string) (string, bool) { return "", false }
	mux := runtime.NewServeMux(
		runtime.WithMarshalerOption(runtime.MIMEWildcard, &runtime.JSONPb{MarshalOptions: protojson.MarshalOptions{EmitDefaultValues: true}}),
		runtime.WithIncomingHeaderMatcher(noHeaders),
		runtime.WithOutgoingHeaderMatcher(noHeaders),
		runtime.WithDisablePathLengthFallback(),
		runtime.WithErrorHandler(func(_ context.Context, _ *runtime.ServeMux, _ runtime.Marshaler, w http.ResponseWriter, _ *http.Request, err error) {
			failureOf(err).write(w)
		}),
		runtime.WithRoutingErrorHandler(func(_ context.Context, _ *runtime.ServeMux, _ runtime.Marshaler, w http.ResponseWriter, r *http.Request, _ int) {
			notFound("reload the page", "the console has no route for %s %q", r.Method, r.URL.Path).write(w)
		}),
	)
	// These functions only add routes to the mux, and always return nil.
	_ = consolev1.RegisterConsoleServiceHandlerServer(context.Background(), mux, s.views)
	_ = ztv1.RegisterAdminServiceHandlerClient(context.Background(), mux, ztv1.NewAdminServiceClient(allowList{s.cluster, forwarded}))
	s.api = compressed(mux)
	return s
}

// Token returns the secret that every call must present.
func (s *Server) Token() string { return s.token }

// URL returns the address that the user opens. The token is in the fragment, which browsers never send.
func (s *Server) URL(listening net.Addr) string {
	return "http://" + listening.String() + "/#token=" + s.token
}

// Serve serves the console until ctx is done, and then returns nil.
func (s *Server) Serve(ctx context.Context, l net.Listener) error {
	var background sync.WaitGroup
	defer background.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	server := &http.Server{
		Handler: s, BaseContext: func(net.Listener) context.Context { return ctx },
		ReadHeaderTimeout: 10 * time.Second, IdleTimeout: 2 * time.Minute, MaxHeaderBytes: maxRequestBytes,
	}
	context.AfterFunc(ctx, func() { server.Close() }) // requests only read, so they do not need to finish
	background.Go(func() { s.cluster.maintain(ctx) })
	// Read the spec while the browser starts. Close ends the attempt, and the page's own request reports any error.
	go func() { _, _ = s.views.state(ctx) }()
	if err := server.Serve(l); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}

// Close closes the connections to the cluster.
func (s *Server) Close() error { return s.cluster.current().Close() }

// ErrNotLoopback means that an address can be reached from other machines.
var ErrNotLoopback = errors.New("the console listens only on a loopback address, because it acts with your credential")

// Listen listens on a loopback address. If the address is empty, Listen uses a random port. With a predictable
// port, another local user could leave a page or a service worker in the browser that later reads the token.
func Listen(address string) (net.Listener, error) {
	if address == "" {
		return net.Listen("tcp", "127.0.0.1:0")
	}
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return nil, fmt.Errorf("%q must have the form HOST:PORT", address)
	}
	if !isLoopback(host) {
		return nil, fmt.Errorf("%q: %w", address, ErrNotLoopback)
	}
	if strings.EqualFold(host, "localhost") {
		host = "127.0.0.1" // a resolver could return any address
	}
	l, err := net.Listen("tcp", net.JoinHostPort(host, port))
	if err != nil {
		return nil, fmt.Errorf("%q: %w", address, err)
	}
	return l, nil
}

// isLoopback reports whether a host, without a port, is "localhost" or a loopback address.
func isLoopback(host string) bool {
	a, err := netip.ParseAddr(host)
	return err == nil && a.IsLoopback() || strings.EqualFold(host, "localhost")
}

// Redirect returns an HTML page that sends the browser to a URL.
func Redirect(url string) []byte {
	return fmt.Appendf(nil, `<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta http-equiv="refresh" content="0; url=%[1]s">
<title>ztmesh console</title>
<a href="%[1]s">Open the ztmesh console</a>
</html>
`, html.EscapeString(url))
}
