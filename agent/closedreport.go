package agent

import (
	"context"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/service/accesslog/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/agent/nodeclient"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/xds"
)

// Limits for reporting terminated connections.
const (
	maxUnreported = 10_000 // entries queued for a server; the oldest are dropped first
	maxEntries    = 1_000  // entries per message
	// reportInterval is how long the agent collects terminated connections before it reports them as a batch.
	// After a failed report, the delay grows, up to maxReportInterval.
	reportInterval    = time.Second
	maxReportInterval = 30 * time.Second
	reportTimeout     = 10 * time.Second
)

// recordTermination removes a connection that the agent has terminated and queues a report for it. It does
// nothing if Envoy has already logged the end of the connection.
func (t *connectionTracker) recordTermination(at ends, c connection) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if known, ok := t.open[at]; ok && known.started.Equal(c.started) {
		delete(t.open, at)
		now := t.now()
		t.rememberClosedLocked(at, c.started, now)
		t.queueReportLocked(at, c, now)
	}
}

// queueReportLocked queues a report for a connection that closed after its caller lost access. The report has
// the same format as Envoy's access log entries. Envoy itself reports the connections that its connection
// gate terminates, so do not call the method for those connections. The caller must hold t.mu.
func (t *connectionTracker) queueReportLocked(at ends, c connection, end time.Time) {
	if c.caller == "" { // receipts list only the connections of mesh callers
		return
	}
	if len(t.unreported) >= maxUnreported {
		t.unreported = t.unreported[1:]
	}
	t.unreported = append(t.unreported, &accesslogdatav3.TCPAccessLogEntry{CommonProperties: &accesslogdatav3.AccessLogCommon{
		DownstreamLocalAddress: &corev3.Address{Address: &corev3.Address_SocketAddress{SocketAddress: &corev3.SocketAddress{
			Address: at.local.Addr().String(), PortSpecifier: &corev3.SocketAddress_PortValue{PortValue: uint32(at.local.Port())},
		}}},
		TlsProperties: &accesslogdatav3.TLSProperties{TlsSniHostname: xds.GatewayServerName(c.port), PeerCertificateProperties: &accesslogdatav3.TLSProperties_CertificateProperties{
			SubjectAltName: []*accesslogdatav3.TLSProperties_CertificateProperties_SubjectAltName{{
				San: &accesslogdatav3.TLSProperties_CertificateProperties_SubjectAltName_Uri{Uri: c.caller},
			}},
		}},
		StartTime: timestamppb.New(c.started), Duration: durationpb.New(max(0, end.Sub(c.started))),
		ConnectionTerminationDetails: xds.CutByAgent,
	}})
	wait.Wake(t.hasReport)
}

// take returns the queued reports and empties the queue.
func (t *connectionTracker) take() []*accesslogdatav3.TCPAccessLogEntry {
	t.mu.Lock()
	defer t.mu.Unlock()
	entries := t.unreported
	t.unreported = nil
	return entries
}

// The report method sends queued termination reports until ctx is canceled. Reports that cannot be sent return to the
// front of the queue.
func (t *connectionTracker) report(ctx context.Context, send sender) error {
	return reportCounts(ctx, t.hasReport, nil, t.take, send, func(entries []*accesslogdatav3.TCPAccessLogEntry, err error, pause time.Duration) {
		t.log.Debug("closed connections are not reported yet", "error", err, "again_in", pause)
		t.mu.Lock()
		defer t.mu.Unlock()
		entries = append(entries, t.unreported...)
		t.unreported = entries[max(0, len(entries)-maxUnreported):]
		wait.Wake(t.hasReport)
	})
}

// reportClosed sends entries to the first server that accepts them.
func (a *Agent) reportClosed(ctx context.Context, entries []*accesslogdatav3.TCPAccessLogEntry) error {
	in := a.instance.Load()
	c, err := a.client(in)
	if err != nil {
		return err
	}
	for _, server := range c.Servers {
		if err = sendAccessLog(ctx, c, server, in.Instance, entries); err == nil || ctx.Err() != nil {
			break
		}
	}
	return err
}

// sendAccessLog sends entries to a server's access log service, in the same way as Envoy does.
func sendAccessLog(ctx context.Context, c *nodeclient.Client, server, instance string, entries []*accesslogdatav3.TCPAccessLogEntry) error {
	ctx, cancel := context.WithTimeout(ctx, reportTimeout)
	defer cancel()
	return c.Connect(ctx, server, func(ctx context.Context, conn grpc.ClientConnInterface) error {
		stream, err := accesslogv3.NewAccessLogServiceClient(conn).StreamAccessLogs(ctx)
		if err != nil {
			return err
		}
		identifier := &accesslogv3.StreamAccessLogsMessage_Identifier{Node: &corev3.Node{Id: instance}, LogName: xds.CutLog}
		for ; len(entries) > 0; entries = entries[min(maxEntries, len(entries)):] {
			m := &accesslogv3.StreamAccessLogsMessage{Identifier: identifier, LogEntries: &accesslogv3.StreamAccessLogsMessage_TcpLogs{
				TcpLogs: &accesslogv3.StreamAccessLogsMessage_TCPAccessLogEntries{LogEntry: entries[:min(maxEntries, len(entries))]},
			}}
			if err := stream.Send(m); err != nil {
				break // CloseAndRecv returns the reason
			}
			identifier = nil // only the first message carries the identifier
		}
		_, err = stream.CloseAndRecv()
		return err
	})
}
