// Package workloadapi serves two APIs to local applications on a Unix socket. The SPIFFE Workload API
// provides certificates and JWTs. Envoy's ext_authz protocol lets applications without a proxy authorize
// incoming requests.
//
// Access is controlled by the calling process's Unix user. The package does not contact servers or read files
// itself. Package agent supplies the certificates, the trust bundles and the callbacks that reach the
// servers.
package workloadapi

import (
	"context"
	"crypto/sha256"
	"errors"
	"log/slog"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	authv3 "github.com/envoyproxy/go-control-plane/envoy/service/auth/v3"
	"github.com/spiffe/go-spiffe/v2/proto/spiffe/workload"
	"golang.org/x/sync/singleflight"
	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/agent/internal/handover"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/util/broadcast"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Config configures a Server. All fields are required.
type Config struct {
	TrustDomain, SPIFFEID string
	Users                 []uint32 // UIDs that may use the socket
	// IssueJWT requests a JWT-SVID for the workload.
	IssueJWT func(context.Context, *ztv1.IssueJWTRequest) (*ztv1.IssueJWTResponse, error)
	// Authorize asks a server whether to allow a request that the application has received.
	Authorize func(context.Context, *ztv1.AuthorizeRequest) (*ztv1.AuthorizeResponse, error)
	// UpdateTrust fetches the current trust bundles and passes them to Server.SetTrust. If the control plane
	// denies the workload its identity, the callback calls Server.Withhold instead.
	UpdateTrust func(context.Context)
	// BeforeCall runs before each Workload API request. It can refresh trust bundles that became stale while
	// the API was idle.
	BeforeCall func(context.Context)
	Logger     *slog.Logger
	Now        func() time.Time
}

// Server serves the applications of one workload.
type Server struct {
	workload.UnimplementedSpiffeWorkloadAPIServer
	authv3.UnimplementedAuthorizationServer
	cfg     Config
	changed *broadcast.Signal
	issuing singleflight.Group
	streams atomic.Int64 // number of open streams
	// These fields limit log messages that other users and remote callers can trigger at will.
	limitLog, failureLog rate.Sometimes

	serving  sync.Mutex         // guards the following three fields
	server   *grpc.Server       // nil until Serve is called
	listener *handover.Listener // nil until Serve is called
	shutDown bool

	mu       sync.Mutex // guards the following fields
	svid     *identity.KeyPair
	trust    []*ztv1.TrustedDomain         // includes the mesh's own trust domain
	refused  map[uint32]bool               // rejected UIDs that have already been logged
	withheld error                         // why credentials are being withheld, or nil
	tokens   map[string]token              // keyed by audience list
	denials  uint64                        // number of times that the tokens were discarded
	verdicts map[[sha256.Size]byte]verdict // keyed by requestKey
	inputs   map[uint32][]string           // the headers that each port's policy uses
	revision uint64                        // verdicts from older revisions are not accepted
	budget   budget
}

// New returns a Server. Call SetSVID and SetTrust before Serve.
func New(cfg Config) *Server {
	return &Server{
		cfg: cfg, changed: broadcast.New(), refused: map[uint32]bool{},
		tokens: map[string]token{}, verdicts: map[[sha256.Size]byte]verdict{}, inputs: map[uint32][]string{},
		limitLog: rate.Sometimes{Interval: time.Minute}, failureLog: rate.Sometimes{First: 10, Interval: time.Second},
	}
}

// Streaming reports whether any application has an update stream open.
func (s *Server) Streaming() bool { return s.streams.Load() > 0 }

// SetSVID replaces the workload certificate and sends it on all open streams.
func (s *Server) SetSVID(pair *identity.KeyPair) {
	s.mu.Lock()
	s.svid = pair
	s.mu.Unlock()
	s.changed.Send()
}

// SetTrust replaces the trust bundles. The domains must include the mesh's own trust domain.
func (s *Server) SetTrust(domains []*ztv1.TrustedDomain) {
	s.mu.Lock()
	s.trust = domains
	s.mu.Unlock()
	s.changed.Send()
}

// Withhold closes all streams and stops providing credentials until Withhold(nil) is called. Applications
// receive the given error instead of credentials.
func (s *Server) Withhold(why error) {
	s.mu.Lock()
	same := (s.withheld == nil) == (why == nil)
	s.withheld = why
	if why != nil {
		s.discardJWTs()
	}
	s.mu.Unlock()
	if !same {
		s.changed.Send()
	}
}

// Serve handles requests on l until ctx is canceled.
func (s *Server) Serve(ctx context.Context, l net.Listener) error {
	server := grpc.NewServer(grpc.Creds(anyUser{}), grpc.ConnectionTimeout(10*time.Second),
		grpc.UnaryInterceptor(func(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
			if err := s.admit(ctx, info.FullMethod); err != nil {
				return nil, err
			}
			return handler(ctx, req)
		}),
		grpc.StreamInterceptor(func(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
			if err := s.admit(stream.Context(), info.FullMethod); err != nil {
				return err
			}
			return handler(srv, stream)
		}),
	)
	workload.RegisterSpiffeWorkloadAPIServer(server, s)
	authv3.RegisterAuthorizationServer(server, s)
	listener := handover.NewListener(&limitedListener{Listener: l, server: s, open: map[int64]int{}})
	s.serving.Lock()
	s.server, s.listener = server, listener
	if s.shutDown {
		server.Stop()
	}
	s.serving.Unlock()
	stop := context.AfterFunc(ctx, server.Stop)
	defer stop()
	if err := server.Serve(listener); err != nil && !errors.Is(err, grpc.ErrServerStopped) {
		return err
	}
	return nil
}

// Shutdown makes Serve return, even if Serve is called later. The calls on accepted connections get the grace period to
// finish, and clients are told to reconnect for further calls. Streams that are still open then end.
func (s *Server) Shutdown(grace time.Duration) {
	s.serving.Lock()
	server, listener := s.server, s.listener
	s.shutDown = true
	s.serving.Unlock()
	if server == nil {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), grace)
	defer cancel()
	defer context.AfterFunc(ctx, server.Stop)()
	listener.Drain(ctx)
	server.GracefulStop()
}

// admit returns an error unless the calling process may use this socket.
func (s *Server) admit(ctx context.Context, method string) error {
	p, _ := peer.FromContext(ctx)
	who, ok := p.AuthInfo.(user)
	if !ok {
		return status.Error(codes.PermissionDenied, "cannot determine the caller's Unix user")
	}
	if !slices.Contains(s.cfg.Users, who.uid) {
		s.mu.Lock()
		first := !s.refused[who.uid] && len(s.refused) < 100
		s.refused[who.uid] = true
		s.mu.Unlock()
		if first {
			s.cfg.Logger.Warn("a process of another user has asked for the identity of this workload; if it is the application, name its user with --user",
				"uid", who.uid, "pid", who.pid, "workload", s.cfg.SPIFFEID)
		}
		return status.Errorf(codes.PermissionDenied, "user %d is not allowed to use the identity %s; see the ztagent log", who.uid, s.cfg.SPIFFEID)
	}
	// Require the workload.spiffe.io header to prevent server-side request forgery. An attacker may trick an
	// application into connecting to this socket, but cannot make the application send the header.
	if method != authv3.Authorization_Check_FullMethodName {
		if md, _ := metadata.FromIncomingContext(ctx); !slices.Equal(md.Get("workload.spiffe.io"), []string{"true"}) {
			return status.Error(codes.InvalidArgument, "the required header \"workload.spiffe.io: true\" is missing")
		}
		if method != workload.SpiffeWorkloadAPI_FetchJWTSVID_FullMethodName { // the jwt method limits the wait for BeforeCall
			s.cfg.BeforeCall(ctx)
		}
	}
	return nil
}
