package connections

import (
	"context"
	"errors"
	"fmt"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/service/accesslog/v3"
	"google.golang.org/grpc"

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

// A Sender delivers access log entries to a server.
type Sender = func(context.Context, []*accesslogdatav3.TCPAccessLogEntry) error

// A requeuer takes back the entries of a failed report. The pause is the longest delay before the next report.
type requeuer func(entries []*accesslogdatav3.TCPAccessLogEntry, err error, pause time.Duration)

// errUnconfirmed marks the failure of a report that the server may have processed. A server cannot recognize a repeated report.
var errUnconfirmed = errors.New("the server did not confirm the report")

// countAgain returns a requeuer that passes each entry to a counter's record method. It never lets the servers count a call
// twice. Of an unconfirmed report, it repeats only the destinations outside the mesh, in the form that adds no calls.
func countAgain(record func(*accesslogdatav3.TCPAccessLogEntry) bool) requeuer {
	return func(entries []*accesslogdatav3.TCPAccessLogEntry, err error, _ time.Duration) {
		for _, e := range entries {
			if !errors.Is(err, errUnconfirmed) {
				record(e)
			} else if o, count := xds.ReadOutgoing(e.GetCommonProperties()); count > 0 {
				o.StillOpen = true
				record(o.Entry(1))
			}
		}
	}
}

// reportCounts sends the entries that take returns, shortly after each signal or tick, until ctx is canceled. The delay
// grows while reports fail.
func reportCounts(
	ctx context.Context, pending <-chan struct{}, tick <-chan time.Time,
	take func() []*accesslogdatav3.TCPAccessLogEntry, send Sender, requeue requeuer,
) error {
	backoff := wait.Backoff{First: reportInterval, Max: maxReportInterval}
	for pause := backoff.Next(); ; {
		select {
		case <-pending:
		case <-tick:
		case <-ctx.Done():
			return ctx.Err()
		}
		if err := wait.Sleep(ctx, wait.Jitter(pause, 0.5)); err != nil {
			return err
		}
		if entries := take(); len(entries) > 0 {
			if err := send(ctx, entries); err != nil {
				pause = backoff.Next()
				requeue(entries, err, pause)
				continue
			}
		}
		backoff.Reset()
		pause = backoff.Next()
	}
}

// Send sends an instance's entries to the first of the client's servers that accepts them.
func Send(ctx context.Context, c *nodeclient.Client, instance string, entries []*accesslogdatav3.TCPAccessLogEntry) (err error) {
	for _, server := range c.Servers {
		if err = sendAccessLog(ctx, c, server, instance, entries); err == nil || ctx.Err() != nil || errors.Is(err, errUnconfirmed) {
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
		return streamEntries(ctx, conn, instance, entries)
	})
}

func streamEntries(ctx context.Context, conn grpc.ClientConnInterface, instance string, entries []*accesslogdatav3.TCPAccessLogEntry) error {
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
	if _, err = stream.CloseAndRecv(); err != nil && len(stream.Trailer()) == 0 { // only a server's own status has trailers
		return fmt.Errorf("%w: %w", errUnconfirmed, err)
	}
	return err
}
