package relay

import (
	"context"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/service/accesslog/v3"
	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/ztmesh/ztmesh/agent/nodeclient"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

const undeliveredName = "undelivered-logs"

// logSender is a relay with one open access log stream.
type logSender struct {
	*Relay
	t      *testing.T
	stream accesslogv3.AccessLogService_StreamAccessLogsClient
	stop   func()
}

func startLogSender(t *testing.T, m *mesh.Mesh, in *mesh.Instance, dir string, servers ...string) *logSender {
	t.Helper()
	r := New(Config{
		Instance: in.ID, Path: filepath.Join(dir, "accepted.xds"), Lifetime: func() time.Duration { return time.Hour },
		Logger: slog.New(slog.DiscardHandler), Now: time.Now, UndeliveredPath: filepath.Join(dir, undeliveredName),
		Client: func() (*nodeclient.Client, error) {
			return &nodeclient.Client{Servers: servers, From: in.Address, TLS: m.ClientTLS(in.Node)}, nil
		},
	})
	l, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { _ = r.Serve(ctx, l) })
	conn, err := grpc.NewClient(l.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	check(t, err)
	s := &logSender{Relay: r, t: t, stop: func() { cancel(); running.Wait(); conn.Close() }}
	t.Cleanup(s.stop)
	s.stream, err = accesslogv3.NewAccessLogServiceClient(conn).StreamAccessLogs(ctx)
	check(t, err)
	return s
}

// deny logs an outbound request that the proxy has denied.
func (s *logSender) deny(path string) {
	s.t.Helper()
	check(s.t, s.stream.Send(&accesslogv3.StreamAccessLogsMessage{LogEntries: &accesslogv3.StreamAccessLogsMessage_TcpLogs{
		TcpLogs: &accesslogv3.StreamAccessLogsMessage_TCPAccessLogEntries{LogEntry: []*accesslogdatav3.TCPAccessLogEntry{{
			CommonProperties: &accesslogdatav3.AccessLogCommon{
				CustomTags: map[string]string{"method": "GET", "path": path, "authority": "a.example", "details": "direct_response", "id": "1", "status": "403 -"},
				DownstreamLocalAddress: &corev3.Address{Address: &corev3.Address_SocketAddress{SocketAddress: &corev3.SocketAddress{
					PortSpecifier: &corev3.SocketAddress_PortValue{PortValue: xds.EgressPort},
				}}},
			},
		}}},
	}}))
}

// recorded returns the path of each recorded request, sorted, and the workloads that have undelivered reports.
func recorded(t *testing.T, m *mesh.Mesh) (paths, undelivered []string) {
	stream, err := m.Servers[0].Admin().ListDecisions(t.Context(), &ztv1.ListDecisionsRequest{})
	for err == nil {
		var resp *ztv1.ListDecisionsResponse
		resp, err = stream.Recv()
		for _, r := range resp.GetRecords() {
			paths = append(paths, slices.Repeat([]string{r.Path}, int(r.Count))...)
		}
		for _, gap := range resp.GetCoverage().GetGaps() {
			if gap.Cause == "undelivered" {
				undelivered = append(undelivered, gap.Workload)
			}
		}
	}
	slices.Sort(paths)
	return paths, undelivered
}

// TestAccessLogsAcrossRestarts checks that each entry of one stream is recorded once although the server restarts, and
// that the entries which a stopped relay could not deliver appear as a gap.
func TestAccessLogsAcrossRestarts(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	m.Apply(spec)
	in, server, dir := m.EnrolAgent("shop/web"), m.Servers[0], t.TempDir()
	s := startLogSender(t, m, in, dir, server.Addresses().Node)
	await := func(path string) {
		t.Helper()
		mesh.Until(t, "the record of "+path, func() bool {
			paths, _ := recorded(t, m)
			return slices.Contains(paths, path)
		})
	}
	stopServer := func() {
		server.Stop()
		mesh.Until(t, "the relay to try all servers", func() bool {
			_, failed, _ := s.upstream.current()
			return failed
		})
	}
	hasFile := func() bool {
		_, err := os.Stat(filepath.Join(dir, undeliveredName))
		return err == nil
	}
	s.deny("/1-before")
	await("/1-before")
	stopServer()
	server.Start()
	s.deny("/2-after")
	await("/2-after")
	stopServer()
	s.deny("/3-during")
	server.Start()
	await("/3-during")
	paths, _ := recorded(t, m)
	if diff := cmp.Diff([]string{"/1-before", "/2-after", "/3-during"}, paths); diff != "" {
		t.Errorf("recorded requests (-want +got):\n%s", diff)
	}

	mesh.Until(t, "the last confirmation", func() bool { return !hasFile() })
	stopServer()
	s.deny("/4-lost")
	mesh.Until(t, "the file about waiting reports", hasFile)
	s.stop()
	server.Start()
	_, before := recorded(t, m)
	startLogSender(t, m, in, dir, server.Addresses().Node)
	mesh.Until(t, "a gap", func() bool {
		_, undelivered := recorded(t, m)
		return len(undelivered) > len(before) && undelivered[0] == "shop/web" && !hasFile()
	})
}

// TestAccessLogsAcrossFailover checks that a silent network loses only the report in transit, which appears as a gap.
func TestAccessLogsAcrossFailover(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	m.Apply(spec)
	in := m.EnrolAgent("shop/web")
	first, second := newNetwork(t, m.Servers[0].Addresses().Node), newNetwork(t, m.Servers[0].Addresses().Node)
	s := startLogSender(t, m, in, t.TempDir(), first.address, second.address)
	s.deny("/before")
	mesh.Until(t, "the first record", func() bool {
		paths, _ := recorded(t, m)
		return paths != nil && s.Server() != ""
	})
	if s.Server() == second.address { // the first handshake was slow
		first = second
	}
	close(first.broken)
	s.deny("/in-transit")
	mesh.Until(t, "a failover", func() bool { return s.Server() != "" && s.Server() != first.address })
	s.deny("/after")
	mesh.Until(t, "a record or a gap for each report", func() bool {
		paths, undelivered := recorded(t, m)
		return slices.Contains(paths, "/after") && (undelivered != nil || slices.Contains(paths, "/in-transit"))
	})
}

func TestAccessLogLimits(t *testing.T) {
	start := time.Date(2026, 3, 1, 12, 0, 0, 0, time.UTC)
	now := start
	a := newAccessLogs(nil, filepath.Join(t.TempDir(), undeliveredName), slog.New(slog.DiscardHandler), func() time.Time { return now })
	for range maxQueuedBytes/maxBatchBytes + 2 {
		now = now.Add(time.Minute)
		a.add(logBatch{messages: []logMessage{{make([]byte, maxBatchBytes), now}}})
	}
	expect := func(what string, messages int, from, until time.Duration) {
		t.Helper()
		want := period{start.Add(from - envoyDelay), start.Add(until)}
		if b := a.take(); len(b.messages) != messages || b.lost != want {
			t.Errorf("%s: got %d messages and the lost period %v, want %d and %v", what, len(b.messages), b.lost, messages, want)
		}
	}
	expect("a full queue", 1, time.Minute, 2*time.Minute)
	now = now.Add(2 * maxQueuedAge)
	expect("old messages", 0, 4*time.Minute, 6*time.Minute)
}
