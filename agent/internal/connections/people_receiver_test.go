package connections

import (
	"net"
	"strings"
	"testing"
	"time"

	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	logsv1 "go.opentelemetry.io/proto/otlp/collector/logs/v1"
	commonv1 "go.opentelemetry.io/proto/otlp/common/v1"
	recordsv1 "go.opentelemetry.io/proto/otlp/logs/v1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/ztmesh/ztmesh/xds"
)

// peopleEvents is a People that receives the path of each short request, and "lost" for each loss.
type peopleEvents chan string

func (peopleEvents) Record(*accesslogdatav3.TCPAccessLogEntry) bool { return false }
func (p peopleEvents) RecordShort(r xds.PersonRequest, _ time.Time) { p <- r.Path }
func (p peopleEvents) Lost(time.Time)                               { p <- "lost" }

// TestShortRequests checks that each short request is counted or covered by a gap.
func TestShortRequests(t *testing.T) {
	events := make(peopleEvents, 10)
	m := NewMonitor(Options{People: events, Now: time.Now})
	server := grpc.NewServer(m.WatchConnections())
	m.Register(server)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	go server.Serve(l)
	defer server.Stop()
	conn, err := grpc.NewClient(l.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	scope := &recordsv1.ScopeLogs{}
	for _, body := range []string{strings.Repeat("/a\n", 16), "too short", strings.Repeat("/~\n", 16)} {
		part := &commonv1.AnyValue{Value: &commonv1.AnyValue_StringValue{StringValue: body}}
		parts := &commonv1.AnyValue_ArrayValue{ArrayValue: &commonv1.ArrayValue{Values: []*commonv1.AnyValue{part, part}}}
		scope.LogRecords = append(scope.LogRecords, &recordsv1.LogRecord{Body: &commonv1.AnyValue{Value: parts}})
	}
	encoded, err := proto.Marshal(&logsv1.ExportLogsServiceRequest{ResourceLogs: []*recordsv1.ResourceLogs{{ScopeLogs: []*recordsv1.ScopeLogs{scope}}}})
	if err != nil {
		t.Fatal(err)
	}
	var batch emptypb.Empty
	batch.ProtoReflect().SetUnknown([]byte(strings.ReplaceAll(string(encoded), "/~", "/\xff")))
	if err := conn.Invoke(t.Context(), "/"+logsv1.LogsService_ServiceDesc.ServiceName+"/Export", &batch, &emptypb.Empty{}); err != nil {
		t.Fatal(err)
	}
	conn.Close()
	for _, want := range []string{"/a", "lost", "/?", "lost"} {
		select {
		case got := <-events:
			if got != want {
				t.Errorf("got the event %q, want %q", got, want)
			}
		case <-time.After(time.Minute):
			t.Fatalf("got no event, want %q", want)
		}
	}
}
