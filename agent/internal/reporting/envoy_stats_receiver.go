package reporting

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	collectorv1 "go.opentelemetry.io/proto/otlp/collector/metrics/v1"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
)

// ExportPath is the HTTP path of the gRPC method that Envoy's statistics sink calls.
const ExportPath = "/opentelemetry.proto.collector.metrics.v1.MetricsService/Export"

const (
	maxFlushBytes = 32 << 20
	// rememberedFlushes is the number of recent flushes whose repetition a Receiver recognizes.
	rememberedFlushes = 256
	// settleTime is how long a Receiver must be idle before Drain returns. The HTTP server starts a handler in a new
	// goroutine, which may not have run yet when the connection closes.
	settleTime = 50 * time.Millisecond
)

// A Receiver handles the requests of Envoy's OpenTelemetry statistics sink.
//
// An exiting Envoy resets the streams of its last requests and closes the connection. A grpc.Server discards such a
// request at random, whereas net/http still delivers the body. The Receiver therefore implements the
// gRPC method as an http.Handler.
type Receiver struct {
	receive func(trafficstats.Flush)
	active  atomic.Int64 // open connections and running handlers

	mu     sync.Mutex // guards the following fields, and is held during calls of receive
	seen   []uint64   // the IDs of recent flushes
	closed bool
}

// NewReceiver returns a Receiver that calls the receive function once for each flush.
func NewReceiver(receive func(trafficstats.Flush)) *Receiver { return &Receiver{receive: receive} }

// ServeHTTP implements http.Handler.
func (r *Receiver) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	r.active.Add(1)
	defer r.active.Add(-1)
	w.Header().Set("Content-Type", "application/grpc")
	export, err := readExport(req.Body)
	if err != nil {
		w.Header().Set("Grpc-Status", strconv.Itoa(int(codes.InvalidArgument)))
		w.Header().Set("Grpc-Message", err.Error())
		return
	}
	if !r.accept(trafficstats.Read(export)) {
		w.Header().Set("Grpc-Status", strconv.Itoa(int(codes.Unavailable))) // Envoy retries
		return
	}
	_, _ = w.Write(make([]byte, 5)) // an empty message; the write fails only if Envoy has disconnected
	w.Header().Set(http.TrailerPrefix+"Grpc-Status", "0")
}

// readExport reads one gRPC message. It does not read to the end of the body, which may be a reset.
func readExport(body io.Reader) (*collectorv1.ExportMetricsServiceRequest, error) {
	var prefix [5]byte
	if _, err := io.ReadFull(body, prefix[:]); err != nil {
		return nil, err
	}
	size := binary.BigEndian.Uint32(prefix[1:])
	if prefix[0] != 0 {
		return nil, errors.New("compressed messages are not supported")
	} else if size > maxFlushBytes {
		return nil, fmt.Errorf("the message has %d bytes, but the limit is %d", size, maxFlushBytes)
	}
	raw := make([]byte, size)
	if _, err := io.ReadFull(body, raw); err != nil {
		return nil, err
	}
	export := &collectorv1.ExportMetricsServiceRequest{}
	return export, proto.Unmarshal(raw, export)
}

// accept passes a flush to r.receive, unless it is empty or a duplicate. It returns false after Close.
func (r *Receiver) accept(f trafficstats.Flush) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.closed {
		return false
	}
	if !f.Time.IsZero() && !slices.Contains(r.seen, f.ID) {
		r.seen = append(r.seen[max(0, len(r.seen)+1-rememberedFlushes):], f.ID)
		r.receive(f)
	}
	return true
}

// WithSeen calls save with the IDs of the recent flushes, which Envoy may send again to the next agent. No flush is
// received during the call, so the counts that save reads match the IDs.
func (r *Receiver) WithSeen(save func(seen []uint64)) {
	r.mu.Lock()
	defer r.mu.Unlock()
	save(slices.Clone(r.seen))
}

// Restore makes the Receiver ignore the flushes that an earlier agent has seen.
func (r *Receiver) Restore(seen []uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.seen = slices.Concat(seen, r.seen)
}

// Close rejects further flushes, so that Envoy resends them to the next agent. Closing the HTTP server is not enough,
// because handlers that have already started keep running.
func (r *Receiver) Close() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.closed = true
}

// Drain waits until the Receiver has handled all requests of an Envoy that has exited, or until ctx is canceled.
func (r *Receiver) Drain(ctx context.Context) {
	for {
		idle := r.active.Load() == 0
		if wait.Sleep(ctx, settleTime) != nil || idle && r.active.Load() == 0 {
			return
		}
	}
}

// Listener wraps the listener of the HTTP server that calls the Receiver, so that an exiting Envoy's last request is
// read completely and Drain can wait for it.
func (r *Receiver) Listener(l net.Listener) net.Listener { return listener{l, r} }

type listener struct {
	net.Listener
	receiver *Receiver
}

// Accept implements net.Listener.
func (l listener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	l.receiver.active.Add(1)
	return &conn{c, sync.OnceFunc(func() { l.receiver.active.Add(-1) })}, nil
}

type conn struct {
	net.Conn
	closed func()
}

// Write hides errors, because the HTTP server would close the connection without reading the remaining requests. The
// server still detects a closed connection when it has read everything.
func (c *conn) Write(p []byte) (int, error) {
	_, _ = c.Conn.Write(p)
	return len(p), nil
}

// Close implements net.Conn.
func (c *conn) Close() error {
	defer c.closed()
	return c.Conn.Close()
}
