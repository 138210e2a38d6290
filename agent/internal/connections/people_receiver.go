package connections

import (
	"context"
	"sync/atomic"
	"time"

	logsv1 "go.opentelemetry.io/proto/otlp/collector/logs/v1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/stats"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/ztmesh/ztmesh/internal/wire/envoylog"
	"github.com/ztmesh/ztmesh/xds"
)

// A gateway reports the short requests of people in separate OTLP calls (see xds.ReadShortRequest). No stream breaks when
// Envoy exits with unsent entries, so the receiver watches the connections that have carried such calls.

// shortRequests receives those calls, and implements stats.Handler.
type shortRequests struct {
	people People
	now    func() time.Time
}

// carriedKey is the context key of a connection's *atomic.Bool, which is true once the connection has carried a call.
type carriedKey struct{}

// WatchConnections returns the option that the gRPC server of Register needs.
func (m *Monitor) WatchConnections() grpc.ServerOption {
	return grpc.StatsHandler(shortRequests{m.options.People, m.options.Now})
}

// register adds the service without its generated handler, which would reject a whole batch for one path that is not UTF-8.
func (s shortRequests) register(server *grpc.Server) {
	server.RegisterService(&grpc.ServiceDesc{
		ServiceName: logsv1.LogsService_ServiceDesc.ServiceName, Methods: []grpc.MethodDesc{{MethodName: "Export", Handler: s.export}},
	}, nil)
}

func (s shortRequests) export(_ any, ctx context.Context, decode func(any) error, _ grpc.UnaryServerInterceptor) (any, error) {
	if carried, ok := ctx.Value(carriedKey{}).(*atomic.Bool); ok {
		carried.Store(true)
	}
	var raw emptypb.Empty // see receive
	batch := &logsv1.ExportLogsServiceRequest{}
	err := decode(&raw)
	if err == nil {
		err = envoylog.Unmarshal(raw.ProtoReflect().GetUnknown(), batch)
	}
	if err != nil {
		s.people.Lost(s.now())
		return nil, err
	}
	for _, resource := range batch.GetResourceLogs() {
		for _, scope := range resource.GetScopeLogs() {
			for _, e := range scope.GetLogRecords() {
				began := time.Unix(0, int64(e.GetTimeUnixNano()))
				if request, ok := xds.ReadShortRequest(e.GetBody()); ok {
					s.people.RecordShort(request, began)
				} else {
					s.people.Lost(began)
				}
			}
		}
	}
	return &logsv1.ExportLogsServiceResponse{}, nil
}

// TagConn implements stats.Handler.
func (shortRequests) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context {
	return context.WithValue(ctx, carriedKey{}, new(atomic.Bool))
}

// HandleConn implements stats.Handler.
func (s shortRequests) HandleConn(ctx context.Context, event stats.ConnStats) {
	carried, ok := ctx.Value(carriedKey{}).(*atomic.Bool)
	if _, ended := event.(*stats.ConnEnd); ended && ok && carried.Load() {
		s.people.Lost(s.now())
	}
}

// TagRPC implements stats.Handler.
func (shortRequests) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context { return ctx }

// HandleRPC implements stats.Handler.
func (shortRequests) HandleRPC(context.Context, stats.RPCStats) {}
