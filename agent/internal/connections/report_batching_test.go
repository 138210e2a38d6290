package connections

import (
	"net"
	"testing"

	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/service/accesslog/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/xds"
)

// TestFailedReportCountsOnce checks that calls are reported again as new calls only if the server cannot have counted them.
func TestFailedReportCountsOnce(t *testing.T) {
	for name, crashes := range map[string]bool{"the server is starting": false, "the server stops before it confirms": true} {
		t.Run(name, func(t *testing.T) {
			var server *grpc.Server
			server = grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
				if crashes && stream.RecvMsg(&accesslogv3.StreamAccessLogsMessage{}) == nil {
					go server.Stop()
					<-stream.Context().Done()
				}
				return status.Error(codes.Unavailable, "starting")
			}))
			defer server.Stop()
			listener, err := net.Listen("tcp", "127.0.0.1:0")
			if err != nil {
				t.Fatal(err)
			}
			go server.Serve(listener)
			conn, err := grpc.NewClient(listener.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()

			call := xds.Outgoing{Verdict: xds.VerdictRefused, Host: "pay.example", Port: 443, Protocol: xds.DialedTLS}
			entries, counts := []*accesslogdatav3.TCPAccessLogEntry{call.Entry(3)}, newEgressCounts(nil)
			countAgain(counts.record)(entries, streamEntries(t.Context(), conn, "i", entries), 0)
			again := counts.take()
			if len(again) != 1 {
				t.Fatalf("got the entries %v, want the destination once", again)
			}
			if o, count := xds.ReadOutgoing(again[0].CommonProperties); o.StillOpen != crashes || !crashes && count != 3 {
				t.Errorf("got %d times %+v", count, o)
			}
		})
	}
}
