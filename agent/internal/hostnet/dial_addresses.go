package hostnet

import (
	"context"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"strconv"
	"sync"

	clusterservicev3 "github.com/envoyproxy/go-control-plane/envoy/service/cluster/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	endpointv3 "github.com/envoyproxy/go-control-plane/envoy/service/endpoint/v3"
	extensionv3 "github.com/envoyproxy/go-control-plane/envoy/service/extension/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/ztmesh/ztmesh/agent/intercept"
	"github.com/ztmesh/ztmesh/internal/util/broadcast"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/xds"
)

// DialServer serves the resources that tell Envoy which address to dial (see xds.Dial), which host an
// application has dialed (see xds.DialedNames), and which source address a passed call must keep (see xds.WithSources).
type DialServer struct {
	extensionv3.UnimplementedExtensionConfigDiscoveryServiceServer
	endpointv3.UnimplementedEndpointDiscoveryServiceServer
	apps  *AppTracker // may be nil
	names *dialedNames
}

// NewDialServer returns the server for the given sources. The apps argument may be nil.
func NewDialServer(apps *AppTracker, external *ExternalHosts) *DialServer {
	return &DialServer{apps: apps, names: external.dialed}
}

// Register adds s to the gRPC server on the agent's socket.
func (s *DialServer) Register(server *grpc.Server) {
	extensionv3.RegisterExtensionConfigDiscoveryServiceServer(server, s)
	endpointv3.RegisterEndpointDiscoveryServiceServer(server, s)
	clusterservicev3.RegisterClusterDiscoveryServiceServer(server, sourceClusters{})
}

// DeltaExtensionConfigs serves xds.DialedNames.
func (s *DialServer) DeltaExtensionConfigs(stream namesStream) error { return s.names.serve(stream) }

// StreamExtensionConfigs serves an xds.Dial that is an extension.
func (s *DialServer) StreamExtensionConfigs(stream extensionv3.ExtensionConfigDiscoveryService_StreamExtensionConfigsServer) error {
	return s.apps.serveDial(stream)
}

// StreamEndpoints serves an xds.Dial that is an endpoint.
func (s *DialServer) StreamEndpoints(stream endpointv3.EndpointDiscoveryService_StreamEndpointsServer) error {
	return s.apps.serveDial(stream)
}

// dialStream is a state-of-the-world xDS stream.
type dialStream interface {
	Context() context.Context
	Recv() (*discoveryv3.DiscoveryRequest, error)
	Send(*discoveryv3.DiscoveryResponse) error
}

// serveDial sends the resource that the stream requests, and sends it again whenever it changes. In a pod, it first
// announces the application's address to the rules, so the rules are ready before Envoy uses the resource.
func (t *AppTracker) serveDial(stream dialStream) error {
	if t == nil {
		return status.Error(codes.Unimplemented, "this agent cannot show callers' addresses to applications")
	}
	req, err := stream.Recv()
	if err != nil {
		return err
	}
	d, ok := xds.Dial{}, len(req.GetResourceNames()) == 1
	if ok {
		d, ok = xds.ParseDial(req.GetResourceNames()[0])
	}
	if !ok {
		return status.Errorf(codes.InvalidArgument, "the agent does not serve the resources %q; upgrade the agent", req.GetResourceNames())
	}
	defer t.subscribe(d)()
	ctx, cancel := context.WithCancel(stream.Context())
	defer cancel()
	go func() {
		defer cancel()
		t.logRejections(stream, d)
	}()
	t.refresh()
	var lastAliases map[netip.Addr]uint16
	for last := (netip.Addr{}); ; {
		changed := t.next()
		if address, aliases := t.of(d.Port).address, t.aliasesOf(d.Port); address != last || !maps.Equal(aliases, lastAliases) {
			if err := t.sendDial(stream, d, address, aliases); err != nil {
				return err
			}
			last, lastAliases = address, aliases
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return nil
		}
	}
}

func (t *AppTracker) sendDial(stream dialStream, d xds.Dial, address netip.Addr, aliases map[netip.Addr]uint16) error {
	if t.announce != nil {
		if err := t.announce(netip.AddrPortFrom(address, d.Port)); err != nil {
			t.log.Error("Envoy cannot reach the application", "port", d.Port, "error", err)
			return err // Envoy opens a new stream, which tries again
		}
	}
	r := d.HostResource(intercept.StandInFor(address), aliases)
	return stream.Send(&discoveryv3.DiscoveryResponse{TypeUrl: r.Type, VersionInfo: r.Version, Nonce: r.Version, Resources: []*anypb.Any{r.Any()}})
}

// logRejections reads Envoy's acknowledgments until the stream ends.
func (t *AppTracker) logRejections(stream dialStream, d xds.Dial) {
	for req, err := stream.Recv(); err == nil; req, err = stream.Recv() {
		if detail := req.GetErrorDetail(); detail != nil {
			t.log.Error("Envoy rejected the address of an application", "resource", d.String(), "error", detail.GetMessage())
		}
	}
}

// subscribe records that Envoy requests a resource, until the returned function is called.
func (t *AppTracker) subscribe(d xds.Dial) (end func()) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.streams[d]++
	return func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		if t.streams[d]--; t.streams[d] == 0 {
			delete(t.streams, d)
		}
	}
}

// dialedNames serves the resource xds.DialedNamesName to Envoy, and tracks which version Envoy has.
type dialedNames struct {
	log     *slog.Logger
	changed *broadcast.Signal // signaled when any of the following fields changes
	started context.Context   // ends when the agent knows the external services
	start   context.CancelFunc

	mu      sync.Mutex
	hosts   []xds.DialedName
	sources []netip.Addr            // see xds.WithSources
	latest  uint64                  // the version of hosts and sources
	streams map[namesStream]*uint64 // the last version to which Envoy has responded on each open stream
}

type namesStream = extensionv3.ExtensionConfigDiscoveryService_DeltaExtensionConfigsServer

func newDialedNames(log *slog.Logger) *dialedNames {
	d := &dialedNames{log: log, changed: broadcast.New(), latest: 1, streams: map[namesStream]*uint64{}}
	d.started, d.start = context.WithCancel(context.Background())
	return d
}

// edit calls f with the lock held, and then wakes the streams and the callers of await.
func (d *dialedNames) edit(f func()) {
	d.mu.Lock()
	defer d.mu.Unlock()
	f()
	d.changed.Send()
}

// set replaces the resource's content.
func (d *dialedNames) set(hosts []xds.DialedName) {
	d.edit(func() {
		if !slices.Equal(hosts, d.hosts) {
			d.hosts = hosts
			d.latest++
		}
	})
}

// setSources replaces the source addresses that passed calls keep.
func (d *dialedNames) setSources(sources []netip.Addr) {
	d.edit(func() {
		if !slices.Equal(sources, d.sources) {
			d.sources = sources
			d.latest++
		}
	})
}

func (d *dialedNames) version() uint64 {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.latest
}

// await waits until Envoy has the current content, but no longer than externalWait. It returns at once if Envoy does
// not request the resource.
func (d *dialedNames) await(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, externalWait)
	defer cancel()
	for version := d.version(); ; {
		if changed := d.changed.Next(); d.delivered(version) || wait.For(ctx, changed) != nil {
			return
		}
	}
}

func (d *dialedNames) delivered(version uint64) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, acknowledged := range d.streams {
		if *acknowledged < version {
			return false
		}
	}
	return true
}

// serve sends the resource, and sends it again whenever it changes. It waits for Envoy's response to each version, so
// that a burst of changes costs Envoy few updates.
func (d *dialedNames) serve(stream namesStream) error {
	req, err := stream.Recv()
	if err != nil {
		return err
	}
	if requested := req.GetResourceNamesSubscribe(); !slices.Equal(requested, []string{xds.DialedNamesName}) {
		return status.Errorf(codes.InvalidArgument, "the agent does not serve the resources %q; upgrade the agent", requested)
	}
	if len(req.GetInitialResourceVersions()) > 0 { // an empty resource must not replace that of an earlier agent
		if err := wait.For(stream.Context(), d.started.Done()); err != nil {
			return err
		}
	}
	acknowledged := new(uint64)
	d.edit(func() { d.streams[stream] = acknowledged })
	defer d.edit(func() { delete(d.streams, stream) })
	for {
		changed := d.changed.Next()
		d.mu.Lock()
		hosts, sources, version := d.hosts, d.sources, d.latest
		d.mu.Unlock()
		if version != *acknowledged {
			if err := d.send(stream, xds.WithSources(xds.DialedNames(hosts), sources), strconv.FormatUint(version, 10)); err != nil {
				return err
			}
			d.edit(func() { *acknowledged = version })
		} else if err := wait.For(stream.Context(), changed); err != nil {
			return err
		}
	}
}

// send sends one version and waits for Envoy's response.
func (d *dialedNames) send(stream namesStream, r *xds.Resource, nonce string) error {
	err := stream.Send(&discoveryv3.DeltaDiscoveryResponse{
		TypeUrl: r.Type, Nonce: nonce, Resources: []*discoveryv3.Resource{{Name: xds.DialedNamesName, Version: r.Version, Resource: r.Any()}},
	})
	for err == nil {
		var req *discoveryv3.DeltaDiscoveryRequest
		if req, err = stream.Recv(); req.GetResponseNonce() != nonce {
			continue
		}
		if detail := req.GetErrorDetail(); detail != nil {
			d.log.Error("Envoy rejected the addresses of external services", "error", detail.GetMessage())
		}
		return nil
	}
	return err
}
