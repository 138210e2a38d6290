package reporting

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// responseTimeout limits how long a server may take to accept a stream and to acknowledge a report.
const responseTimeout = 10 * time.Second

// A link is a connection to a server. Its stream stays open between reports, because a new stream costs the server
// more than a report.
type link struct {
	server string
	conn   grpc.ClientConnInterface
	stream ztv1.NodeService_ReportTrafficClient // nil if no stream is open
	cancel context.CancelFunc                   // ends the stream
	// interval is the report interval that the server has asked for in its latest response, or 0.
	interval time.Duration
}

// exchange sends a report and waits for its acknowledgment. If sent is false, the report has not left this process.
func (l *link) exchange(ctx context.Context, req *ztv1.ReportTrafficRequest) (sent bool, err error) {
	reused := l.stream != nil
	if sent, err = l.exchangeOnce(ctx, req); err != nil && !sent && reused { // the stream had ended while it was idle
		return l.exchangeOnce(ctx, req)
	}
	return sent, err
}

func (l *link) exchangeOnce(ctx context.Context, req *ztv1.ReportTrafficRequest) (sent bool, err error) {
	if l.stream == nil {
		ctx, l.cancel = context.WithCancel(ctx)
	}
	timeout := time.AfterFunc(responseTimeout, l.cancel)
	defer func() {
		if !timeout.Stop() || err != nil {
			l.close()
		}
	}()
	if l.stream == nil {
		if l.stream, err = ztv1.NewNodeServiceClient(l.conn).ReportTraffic(ctx); err != nil {
			return false, err
		}
	}
	sent = l.stream.Send(req) == nil // Recv returns the reason for a failure
	resp, err := l.stream.Recv()
	l.interval = resp.GetInterval().AsDuration()
	if err == nil && resp.Sequence < req.Sequence {
		err = fmt.Errorf("the server acknowledged report %d instead of %d", resp.Sequence, req.Sequence)
	}
	return sent, err
}

func (l *link) close() {
	if l.cancel != nil {
		l.cancel()
	}
	l.stream, l.cancel = nil, nil
}
