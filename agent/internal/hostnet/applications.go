package hostnet

import (
	"context"
	"iter"
	"log/slog"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	authv3 "github.com/envoyproxy/go-control-plane/envoy/service/auth/v3"
	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/ztmesh/ztmesh/xds"
)

// Listening is what the socket table shows about the application behind a served port.
type Listening string

// The values of Listening.
const (
	IsListening  Listening = "listening"
	NotListening Listening = "not-listening"
	// MayBeListening means that the socket table cannot tell. Such an application counts as listening.
	MayBeListening Listening = "unknown"
)

// listeningTime is how long an application counts as listening without another look at the socket table. The opposite
// result is never used for a later request, so that an application can be called as soon as it has started.
const listeningTime = 100 * time.Millisecond

// ApplicationOptions configures Applications.
type ApplicationOptions struct {
	Accepted   Accepted
	Tracker    *AppTracker // may be nil
	Pod        bool
	Intercepts bool // the rules lead Envoy's connections to 127.0.0.1 to a listener on another IPv4 address
	Containers bool
	// EnvoyAddresses returns the addresses of Envoy's listeners. It is nil if Envoy certainly shares the agent's network
	// namespace.
	EnvoyAddresses func(context.Context) ([]netip.AddrPort, error)
	Logger         *slog.Logger
}

// Applications reports whether the applications behind the served ports are listening. It never connects to them.
type Applications struct {
	authv3.UnimplementedAuthorizationServer
	options    ApplicationOptions
	list       func() ([]Socket, error)
	translates func() bool // requires mu

	mu    sync.Mutex
	ports map[string]applicationState // by the name of the port
}

type applicationState struct {
	at     xds.Application
	seen   time.Time // when a listening socket was last found; zero if never
	closed bool      // the last result was NotListening
	looked time.Time // when the last look at the socket table began
}

// NewApplications returns the applications of a workload.
func NewApplications(o ApplicationOptions) *Applications {
	reading, translates := rate.Sometimes{Interval: time.Second}, false // a host may have hundreds of interfaces
	return &Applications{options: o, list: acceptingSockets, ports: map[string]applicationState{}, translates: func() bool {
		reading.Do(func() { translates = translatesLoopback() })
		return translates
	}}
}

// Register adds the service that Envoy calls for each health check to the gRPC server on the agent's socket.
func (a *Applications) Register(server *grpc.Server) { authv3.RegisterAuthorizationServer(server, a) }

// Check makes a health check fail if the application is not listening (see xds.NotListeningHeader).
func (a *Applications) Check(ctx context.Context, _ *authv3.CheckRequest) (*authv3.CheckResponse, error) {
	ok := &authv3.OkHttpResponse{}
	if port := metadata.ValueFromIncomingContext(ctx, xds.ListeningPortKey); len(port) == 1 && a.State(ctx, port[0]) == NotListening {
		ok.Headers = []*corev3.HeaderValueOption{{Header: &corev3.HeaderValue{Key: xds.NotListeningHeader, Value: "true"}}}
		if metadata.ValueFromIncomingContext(ctx, xds.RefusableKey) != nil {
			ok.ResponseHeadersToAdd = ok.Headers
		}
	}
	return &authv3.CheckResponse{HttpResponse: &authv3.CheckResponse_OkResponse{OkResponse: ok}}, nil
}

// States returns the state of each served port by name.
func (a *Applications) States(ctx context.Context) map[string]Listening {
	out := map[string]Listening{}
	for _, listener := range a.options.Accepted.Resources(xds.ListenerType) {
		if port, ok := xds.ServedPortOf(listener.Name); ok {
			out[port] = a.State(ctx, port)
		}
	}
	return out
}

// State returns the state of the application behind the named port.
func (a *Applications) State(ctx context.Context, port string) Listening {
	at := a.locate(port)
	if at == (xds.Application{}) {
		return MayBeListening
	}
	asked := time.Now()
	a.mu.Lock()
	defer a.mu.Unlock()
	state := a.ports[port]
	if state.at != at {
		state = applicationState{at: at}
	}
	if time.Since(state.seen) < listeningTime {
		return IsListening
	}
	if state.closed && state.looked.After(asked) { // the requests of a burst share one look
		return NotListening
	}
	state.looked = time.Now()
	result := a.look(ctx, state)
	if result == NotListening && !state.closed { // the kernel may skip a socket while others are being closed
		result = a.look(ctx, state)
	}
	switch {
	case result == NotListening && !state.closed:
		a.options.Logger.Info("the application is not listening, so the port fails its callers' health checks", "port", port)
	case result == IsListening && state.closed:
		a.options.Logger.Info("the application is listening", "port", port)
	}
	if state.closed = result == NotListening; result == IsListening {
		state.seen = time.Now()
	}
	a.ports[port] = state
	return result
}

// locate returns where Envoy reaches the application behind a port, or the zero value if that is not a TCP address.
func (a *Applications) locate(port string) xds.Application {
	at, _ := xds.ReadApplication(port, func(name string) *anypb.Any { return a.options.Accepted.Resource(xds.ClusterType, name).GetResource() })
	return at
}

// Unaccepted returns the number of connections that the application behind each of the named ports has not accepted yet.
func (a *Applications) Unaccepted(ports iter.Seq[string]) map[string]uint32 {
	out, queues := map[string]uint32{}, sync.OnceValue(acceptQueues)
	for port := range ports {
		for bound, n := range queues() {
			at := a.locate(port)
			if bound.Port() == at.Port || bound == at.Target || bound.Port() == at.Target.Port() && bound.Addr().IsUnspecified() {
				out[port] += n
			}
		}
	}
	return out
}

// look reads the socket table.
func (a *Applications) look(ctx context.Context, state applicationState) Listening {
	o := &a.options
	sockets, err := a.list()
	switch {
	case err != nil, len(sockets) == 0: // a table without Envoy's own listeners is incomplete
		return MayBeListening
	case a.reaches(state.at, sockets):
		return IsListening
	// A container's port may be published by a NAT rule alone. A port that has had a socket is not of that kind.
	case !o.Pod && state.seen.IsZero() && (o.Containers || a.translates()):
		return MayBeListening
	case o.EnvoyAddresses != nil:
		own, _ := o.EnvoyAddresses(ctx) // on error, there are none
		if !slices.ContainsFunc(sockets, func(s Socket) bool { return slices.Contains(own, s.Address) }) {
			return MayBeListening
		}
	}
	return NotListening
}

// reaches reports whether Envoy's connections to an application reach one of the sockets.
func (a *Applications) reaches(at xds.Application, sockets []Socket) bool {
	if t := a.options.Tracker; at.Port != 0 && t != nil {
		t.refresh() // this also updates the rules
		return t.of(at.Port).listening
	}
	return slices.ContainsFunc(sockets, func(s Socket) bool {
		bound, target := s.Address.Addr(), at.Target.Addr()
		redirected := a.options.Intercepts && target == localhost && bound.Is4() && !bound.IsLoopback() // see addressesOnly
		return s.Address.Port() == at.Port || s.Address.Port() == at.Target.Port() && (bound == target || bound == unspecified(target) || redirected)
	})
}

// translatesLoopback reports whether a NAT rule could lead connections to a loopback address to a container. Container
// engines that publish ports without a socket enable route_localnet for that purpose.
func translatesLoopback() bool {
	files, _ := filepath.Glob("/proc/sys/net/ipv4/conf/*/route_localnet") // the pattern is valid
	return slices.ContainsFunc(files, func(file string) bool {
		setting, _ := os.ReadFile(file) // the interface may be gone
		return strings.TrimSpace(string(setting)) == "1"
	})
}
