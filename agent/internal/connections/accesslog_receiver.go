// Package connections follows Envoy's connections through its access logs. It terminates the connections that have lost
// their permission. It also reports terminated connections, refused non-mesh callers and egress calls to the servers.
//
// The entry point is Monitor.
package connections

import (
	"cmp"
	"context"
	"errors"
	"io"
	"log/slog"
	"net/netip"
	"time"

	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/service/accesslog/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/envoylog"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// Options configures a Monitor.
type Options struct {
	Workload string // namespace/name
	// Resource returns a resource of the configuration that Envoy has accepted, or nil.
	Resource func(typeURL, name string) *discoveryv3.Resource
	// ExternalWithdrawn, which may be nil, reports whether the instance has lost its access to all external services.
	ExternalWithdrawn func() bool
	// Erased reports whether a Credential has lost its value.
	Erased func(credential string) bool
	// ClosedGates returns the runtime keys of Envoy's closed gates.
	ClosedGates func(context.Context) (map[string]bool, error)
	Terminate   Terminator
	// NameOf returns the name that an application resolved to an address, or "".
	NameOf func(netip.Addr) string
	// Lookups, which may be nil, takes the place of NameOf for the calls that Envoy has logged.
	Lookups Lookups
	// ChoseSource, which may be nil, reports whether the host's routes select another source address for a destination.
	ChoseSource func(source netip.Addr, destination netip.AddrPort) bool
	// OnOutgoing, which may be nil, receives the calls in xds.EgressLog, each with the application's end of its connection.
	OnOutgoing func(application netip.AddrPort, o xds.Outgoing)
	// OnRejectedToken receives the requests whose OAuth access tokens an external server has rejected.
	OnRejectedToken func(xds.RejectedToken)
	// CountBytes receives each entry, and reports whether the entry belongs to xds.BytesLog.
	CountBytes func(*accesslogdatav3.TCPAccessLogEntry) bool
	// CloseShed, which may be nil, receives each batch of entries (see xds.ReadShedConnection).
	CloseShed func(context.Context, []*accesslogdatav3.TCPAccessLogEntry)
	// People, which may be nil, receives the requests of people at a gateway.
	People People
	// Changed, which may be nil, is called when the result of Monitor.Save may have changed.
	Changed func()
	Logger  *slog.Logger
	Now     func() time.Time
}

// People counts the requests of people.
type People interface {
	// Record reports whether an entry describes such a request.
	Record(*accesslogdatav3.TCPAccessLogEntry) bool
	// RecordShort receives a result of xds.ReadShortRequest.
	RecordShort(request xds.PersonRequest, began time.Time)
	// Lost is called if such entries may have been lost since a time.
	Lost(since time.Time)
}

// A Monitor receives Envoy's access logs, and passes each entry to the part that handles the entry's log.
type Monitor struct {
	accesslogv3.UnimplementedAccessLogServiceServer
	options Options

	inbound      *inboundTracker
	refused      *refusedCallers
	external     *externalAccess
	egressOpen   *egressTracker
	egressCounts *egressCounts
	failures     connectFailures
}

// NewMonitor returns a monitor that knows no connections.
func NewMonitor(o Options) *Monitor {
	exceptions := &exceptionReader{workload: o.Workload, resource: o.Resource, log: o.Logger, byPort: map[string]decodedMarks{}}
	counts := newEgressCounts(o.NameOf)
	counts.lookups, counts.choseSource = o.Lookups, o.ChoseSource
	external := &externalAccess{options: o, decoded: map[string]decodedServices{}}
	return &Monitor{
		options: o, refused: newRefusedCallers(), external: external, egressOpen: newEgressTracker(o, external), egressCounts: counts,
		inbound: newInboundTracker(&inboundTracker{
			workload: o.Workload, readClosedGates: o.ClosedGates, terminate: o.Terminate, revoked: exceptions.revoked, log: o.Logger, now: o.Now,
			hasPolicy: o.hasPolicy,
		}),
	}
}

// Register adds the access log services to the gRPC server on the agent's private Unix socket.
func (m *Monitor) Register(server *grpc.Server) {
	accesslogv3.RegisterAccessLogServiceServer(server, m)
	if m.options.People != nil {
		shortRequests{m.options.People, m.options.Now}.register(server)
	}
}

// StreamAccessLogs implements Envoy's access log service.
func (m *Monitor) StreamAccessLogs(stream accesslogv3.AccessLogService_StreamAccessLogsServer) error {
	var lastPerson time.Time // when the stream last had the request of a person
	for {
		message, err := receive(stream)
		if errors.Is(err, io.EOF) {
			return stream.SendAndClose(&accesslogv3.StreamAccessLogsResponse{})
		}
		if err != nil {
			m.noteBrokenStream(lastPerson, err)
			return err
		}
		entries := message.GetTcpLogs().GetLogEntry()
		if m.options.People != nil && len(entries) > 0 && m.options.People.Record(entries[0]) { // a stream carries only one log
			for _, e := range entries[1:] {
				m.options.People.Record(e)
			}
			lastPerson = m.options.Now()
			continue
		}
		if m.options.CloseShed != nil {
			m.options.CloseShed(stream.Context(), entries)
		}
		for _, e := range entries {
			m.record(e)
		}
		if m.options.Changed != nil {
			m.options.Changed()
		}
	}
}

func receive(stream grpc.ServerStream) (*accesslogv3.StreamAccessLogsMessage, error) {
	var raw emptypb.Empty // stores the undecoded message as unknown fields
	if err := stream.RecvMsg(&raw); err != nil {
		return nil, err
	}
	message := &accesslogv3.StreamAccessLogsMessage{}
	return message, envoylog.Unmarshal(raw.ProtoReflect().GetUnknown(), message)
}

// noteBrokenStream reports the requests of people that a stream may have lost. If Envoy has exited, they are only its
// last ones. A message that was too large or malformed may have been of any log.
func (m *Monitor) noteBrokenStream(lastPerson time.Time, err error) {
	if m.options.People == nil {
		return
	}
	switch now := m.options.Now(); {
	case status.Code(err) != codes.Canceled:
		m.options.People.Lost(cmp.Or(lastPerson, now))
	case !lastPerson.IsZero():
		m.options.People.Lost(now)
	}
}

// record passes an entry to each part in turn, until one part recognizes the entry.
func (m *Monitor) record(e *accesslogdatav3.TCPAccessLogEntry) {
	switch {
	case m.egressOpen.record(e.GetCommonProperties()):
	case m.options.CountBytes(e):
	case m.egressCounts.record(e):
		if o, _ := xds.ReadOutgoing(e.GetCommonProperties()); m.options.OnOutgoing != nil && !o.Ended {
			application, _ := envoyproc.AddrPort(e.GetCommonProperties().GetDownstreamRemoteAddress())
			m.options.OnOutgoing(application, o)
		}
	case m.failures.record(e, m.options.Now()):
		if r, ok := xds.ReadRejectedToken(e.GetCommonProperties()); ok {
			m.options.OnRejectedToken(r)
		}
	case m.refused.record(e):
	default:
		m.inbound.record(e.GetCommonProperties())
	}
}

// Enforce terminates the inbound and egress connections that have lost their permission, until ctx is canceled.
func (m *Monitor) Enforce(ctx context.Context) error {
	var g errgroup.Group
	g.Go(func() error { return m.inbound.run(ctx) })
	g.Go(func() error { return m.egressOpen.run(ctx) })
	return g.Wait()
}

// Report sends reports of terminated connections, refused callers and egress calls, until ctx is canceled.
func (m *Monitor) Report(ctx context.Context, send Sender) error {
	var g errgroup.Group
	g.Go(func() error { return m.inbound.report(ctx, send) })
	g.Go(func() error { return m.refused.report(ctx, send) })
	g.Go(func() error { return m.egressCounts.report(ctx, send) })
	return g.Wait()
}

// WatchUnproxied adds the traffic that Envoy does not see to the reports, until ctx is canceled. The function lists the
// recent UDP packets and failed connects.
func (m *Monitor) WatchUnproxied(ctx context.Context, list func() []xds.Outgoing) error {
	return m.egressCounts.watchUnproxied(ctx, list)
}

// LatestFailure returns Envoy's most recent failure to connect to an external service that the query selects, or nil.
func (m *Monitor) LatestFailure(q xds.FailureQuery) *ztv1.ConnectFailure {
	return m.failures.latest(q, m.options.Now())
}

// pollWhileOpen calls check once in each gateInterval, until ctx is canceled. When check reports that no connections
// remain, pollWhileOpen pauses until it receives a signal on the opened channel.
func pollWhileOpen(ctx context.Context, opened <-chan struct{}, check func(context.Context) (remaining bool)) error {
	for wait.For(ctx, opened) == nil {
		for remaining := true; remaining && wait.Sleep(ctx, gateInterval) == nil; {
			remaining = check(ctx)
		}
	}
	return ctx.Err()
}
