package envoyoracle

import (
	"context"
	"net"
	"sync"

	authv3 "github.com/envoyproxy/go-control-plane/envoy/service/auth/v3"
	"google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
)

// The authorizer type is a fake external authorization service (ext_authz) that all workloads share. Before a
// test sends a request, the test tells the fake whether to allow or deny that request.
type authorizer struct {
	authv3.UnimplementedAuthorizationServer
	address string
	server  *grpc.Server
	done    chan struct{}

	mu     sync.Mutex      // guards the fields below
	denies map[string]bool // keyed by probe number
	asked  map[string]bool
}

func newAuthorizer() (*authorizer, error) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	a := &authorizer{
		address: l.Addr().String(), server: grpc.NewServer(), done: make(chan struct{}),
		denies: map[string]bool{}, asked: map[string]bool{},
	}
	authv3.RegisterAuthorizationServer(a.server, a)
	go func() {
		defer close(a.done)
		_ = a.server.Serve(l)
	}()
	return a, nil
}

func (a *authorizer) close() {
	a.server.Stop()
	<-a.done
}

// Check implements the ext_authz service.
func (a *authorizer) Check(_ context.Context, r *authv3.CheckRequest) (*authv3.CheckResponse, error) {
	ask := r.GetAttributes().GetRequest().GetHttp().GetHeaders()[probeHeader]
	a.mu.Lock()
	defer a.mu.Unlock()
	a.asked[ask] = true
	code := codes.OK
	if a.denies[ask] {
		code = codes.PermissionDenied
	}
	return &authv3.CheckResponse{Status: &status.Status{Code: int32(code)}}, nil // gRPC codes always fit in an int32
}

func (a *authorizer) deny(ask string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.denies[ask] = true
}

// wasAsked reports whether a proxy called the authorizer about a test request (a probe). It then deletes the
// authorizer's record of that probe.
func (a *authorizer) wasAsked(ask string) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	was := a.asked[ask]
	delete(a.asked, ask)
	delete(a.denies, ask)
	return was
}
