package relay

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"os"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/service/accesslog/v3"
	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/nodeheader"
)

// Envoy's access log streams have no acknowledgments, and Envoy discards the entries that it cannot send. The relay
// therefore does not forward these streams. It queues their messages, and sends each batch in a call of its own, whose
// status is the acknowledgment.
//
// A server cannot recognize a repeated message. If a call ends without a status, the relay therefore reports the batch as
// lost instead of sending it again.

const (
	accessLogPath = accesslogv3.AccessLogService_StreamAccessLogs_FullMethodName

	// The oldest messages are lost if the queue exceeds one of these limits. The age must stay below the hour within
	// which servers search for a decision ID.
	maxQueuedBytes = 4 << 20
	maxQueuedAge   = 30 * time.Minute
	// maxBatchBytes limits the messages of one call. Servers accept no larger message.
	maxBatchBytes = 1 << 20
	// grpcPrefix is the size of the header of a gRPC message, which has a compression flag and the length.
	grpcPrefix = 5

	// batchPause is the shortest time between two calls. After a failure, the pause grows up to maxBatchPause.
	batchPause    = 100 * time.Millisecond
	maxBatchPause = 10 * time.Second
	batchTimeout  = 30 * time.Second
	slowBatch     = time.Second
	// lastBatchTimeout is how long a stopping relay keeps sending.
	lastBatchTimeout = time.Second
	// envoyDelay exceeds the time for which Envoy buffers an entry.
	envoyDelay = 2 * time.Second
)

// errNotProcessed marks the failure of a call whose messages the server has certainly not processed.
var errNotProcessed = errors.New("not processed")

// logMessage is one message of an access log stream.
type logMessage struct {
	encoded  []byte // including the gRPC prefix
	received time.Time
}

// period is a time range. The zero value is empty.
type period struct{ from, until time.Time }

func (p period) join(other period) period {
	if p.from.IsZero() || !other.from.IsZero() && other.from.Before(p.from) {
		p.from = other.from
	}
	if other.until.After(p.until) {
		p.until = other.until
	}
	return p
}

// logBatch holds messages, and the period of the messages that were lost before them.
type logBatch struct {
	messages []logMessage // oldest first
	lost     period
}

func (b logBatch) empty() bool { return len(b.messages) == 0 && b.lost.from.IsZero() }

// period returns the period in which the proxy has logged the batch's messages, including the lost ones.
func (b logBatch) period() period {
	if len(b.messages) == 0 {
		return b.lost
	}
	return b.lost.join(period{b.messages[0].received.Add(-envoyDelay), b.messages[len(b.messages)-1].received})
}

// accessLogs receives Envoy's access logs and delivers them to the servers.
type accessLogs struct {
	upstream *upstream
	file     string // see Config.UndeliveredPath
	hasFile  bool   // used only by the run method
	log      *slog.Logger
	now      func() time.Time
	added    chan struct{} // capacity 1

	mu     sync.Mutex // guards the following fields
	queued logBatch
	bytes  int // of the queued messages
}

func newAccessLogs(u *upstream, file string, log *slog.Logger, now func() time.Time) *accessLogs {
	a := &accessLogs{upstream: u, file: file, log: log, now: now, added: make(chan struct{}, 1)}
	if text, err := os.ReadFile(file); err == nil {
		a.hasFile, a.queued.lost = true, period{now().Add(-maxQueuedAge), now()}
		if from, err := time.Parse(time.RFC3339Nano, string(text)); err == nil {
			a.queued.lost.from = from
		}
	}
	return a
}

// ServeHTTP queues the messages of one stream.
func (a *accessLogs) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	w.Header().Set("Content-Type", "application/grpc")
	for {
		encoded, err := readLogMessage(req.Body)
		switch {
		case err == nil:
			a.add(logBatch{messages: []logMessage{{encoded, a.now()}}})
		case encoded != nil:
			a.add(logBatch{lost: period{a.now().Add(-envoyDelay), a.now()}})
			w.Header().Set("Grpc-Status", strconv.Itoa(int(codes.InvalidArgument)))
			return
		default:
			_, _ = w.Write(make([]byte, grpcPrefix)) // an empty message; the write fails only if Envoy has disconnected
			w.Header().Set(http.TrailerPrefix+"Grpc-Status", "0")
			return
		}
	}
}

// readLogMessage reads one gRPC message. If it fails within a message, the first result is not nil.
func readLogMessage(body io.Reader) ([]byte, error) {
	prefix := make([]byte, grpcPrefix)
	if _, err := io.ReadFull(body, prefix); err != nil {
		return nil, err
	}
	size := binary.BigEndian.Uint32(prefix[1:])
	if size > maxBatchBytes {
		return prefix, fmt.Errorf("the message has %d bytes, but the limit is %d", size, maxBatchBytes)
	}
	encoded := append(prefix, make([]byte, size)...)
	_, err := io.ReadFull(body, encoded[grpcPrefix:])
	return encoded, err
}

// add appends a batch to the queue.
func (a *accessLogs) add(b logBatch) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.insert(len(a.queued.messages), b)
	select {
	case a.added <- struct{}{}:
	default:
	}
}

// putBack returns a batch to the start of the queue.
func (a *accessLogs) putBack(b logBatch) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.insert(0, b)
}

// insert adds a batch at a position of the queue, and enforces the limits. The caller must hold a.mu.
func (a *accessLogs) insert(at int, b logBatch) {
	q := &a.queued
	q.messages, q.lost = slices.Insert(q.messages, at, b.messages...), q.lost.join(b.lost)
	for _, m := range b.messages {
		a.bytes += len(m.encoded)
	}
	a.trim()
}

// trim discards the messages that exceed the limits. The caller must hold a.mu.
func (a *accessLogs) trim() {
	q, n := &a.queued, 0
	for ; n < len(q.messages) && (a.bytes > maxQueuedBytes || a.now().Sub(q.messages[n].received) > maxQueuedAge); n++ {
		a.bytes -= len(q.messages[n].encoded)
	}
	q.lost = logBatch{q.messages[:n], q.lost}.period()
	q.messages = slices.Delete(q.messages, 0, n)
}

// take removes the oldest messages from the queue.
func (a *accessLogs) take() logBatch {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.trim()
	q, n, size := &a.queued, 0, 0
	for ; n < len(q.messages) && (n == 0 || size+len(q.messages[n].encoded) <= maxBatchBytes); n++ {
		size += len(q.messages[n].encoded)
	}
	b := logBatch{slices.Clone(q.messages[:n]), q.lost}
	q.messages, q.lost, a.bytes = slices.Delete(q.messages, 0, n), period{}, a.bytes-size
	return b
}

// oldest returns the start of the period that no server has acknowledged, or the zero time if the queue is empty.
func (a *accessLogs) oldest() time.Time {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.queued.period().from
}

// The run method delivers the queued messages until shortly after ctx is canceled.
func (a *accessLogs) run(ctx context.Context) error {
	sending, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	context.AfterFunc(ctx, func() { time.AfterFunc(lastBatchTimeout, cancel) })
	backoff := wait.Backoff{First: 2 * batchPause, Max: maxBatchPause, Jitter: 0.5}
	for {
		stopping := ctx.Err() != nil
		s, _, changed := a.upstream.current()
		delivered := a.deliver(sending, s)
		if !delivered || a.hasFile {
			a.updateFile()
		}
		if stopping {
			return nil
		}
		var retry <-chan time.Time
		added := a.added
		if delivered {
			backoff.Reset()
		} else {
			added, retry = nil, time.After(backoff.Next())
		}
		select {
		case <-added:
		case <-retry:
		case <-changed:
		case <-ctx.Done():
		}
	}
}

// deliver sends batches to a server, which may be nil, and reports whether the queue has become empty.
func (a *accessLogs) deliver(ctx context.Context, s *server) bool {
	for {
		b := a.take()
		if b.empty() {
			return true
		}
		err := errNotProcessed
		if s != nil {
			err = a.sendAndMark(ctx, s, b)
		}
		switch {
		case errors.Is(err, errNotProcessed):
			a.putBack(b)
			return false
		case err != nil:
			if len(b.messages) > 0 {
				a.log.Warn("the server did not confirm some decision reports, so they may be lost", "server", s.address, "error", err)
			}
			a.putBack(logBatch{lost: b.period()})
			return false
		}
		_ = wait.Sleep(ctx, batchPause) // the next call fails if ctx is canceled
	}
}

// sendAndMark is like send, but creates the file if the server is slow, so that a crash meanwhile is reported as a gap.
func (a *accessLogs) sendAndMark(ctx context.Context, s *server, b logBatch) error {
	done := make(chan error, 1)
	go func() { done <- a.send(ctx, s, b) }()
	select {
	case err := <-done:
		return err
	case <-time.After(slowBatch):
		a.createFile(b.period().from)
		return <-done
	}
}

// send delivers a batch in one call.
func (a *accessLogs) send(ctx context.Context, s *server, b logBatch) error {
	ctx, cancel := context.WithTimeout(ctx, batchTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, "https://"+s.address+accessLogPath, nil)
	if err != nil {
		return err
	}
	req.Header = http.Header{"Content-Type": {"application/grpc"}, "Te": {"trailers"}}
	if !b.lost.from.IsZero() {
		req.Header.Set(nodeheader.LostLogs, nodeheader.FormatPeriod(b.lost.from, b.lost.until, a.now()))
	}
	var encoded []byte
	for _, m := range b.messages {
		encoded = append(encoded, m.encoded...)
	}
	var started atomic.Bool
	req.GetBody = func() (io.ReadCloser, error) { // the transport repeats only a request that the server has not processed
		started.Store(false)
		return io.NopCloser(notingReader{bytes.NewReader(encoded), &started}), nil
	}
	req.Body, _ = req.GetBody() // never fails
	go func() {
		select {
		case <-s.lost:
			if !started.Load() { // do not wait for a connection to a dead server
				cancel()
			}
		case <-ctx.Done():
		}
	}()
	resp, err := s.transport.RoundTrip(req)
	if err != nil && !started.Load() {
		return errors.Join(errNotProcessed, err)
	} else if err != nil {
		return err
	}
	defer resp.Body.Close()
	if _, err := io.Copy(io.Discard, resp.Body); err != nil {
		return err
	}
	status := cmp.Or(resp.Header.Get("Grpc-Status"), resp.Trailer.Get("Grpc-Status"))
	switch status {
	case "0":
		return nil
	case unavailable, strconv.Itoa(int(codes.PermissionDenied)), strconv.Itoa(int(codes.Unauthenticated)):
		s.transport.CloseIdleConnections() // the next connection has the current certificate
		return errNotProcessed
	}
	return fmt.Errorf("the server responded with the gRPC status %q", status)
}

// notingReader sets a flag when it is first read.
type notingReader struct {
	from io.Reader
	read *atomic.Bool
}

func (r notingReader) Read(p []byte) (int, error) {
	r.read.Store(true)
	return r.from.Read(p)
}

// updateFile creates or removes the file at Config.UndeliveredPath. After a failure, the next call tries again.
func (a *accessLogs) updateFile() {
	switch oldest := a.oldest(); {
	case oldest.IsZero() && a.hasFile:
		err := os.Remove(a.file)
		a.hasFile = err != nil && !errors.Is(err, os.ErrNotExist)
	case !oldest.IsZero():
		a.createFile(oldest)
	}
}

func (a *accessLogs) createFile(oldest time.Time) {
	a.hasFile = a.hasFile || os.WriteFile(a.file, []byte(oldest.Format(time.RFC3339Nano)), 0o600) == nil
}
