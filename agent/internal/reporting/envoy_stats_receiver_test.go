package reporting

import (
	"bytes"
	"encoding/binary"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	collectorv1 "go.opentelemetry.io/proto/otlp/collector/metrics/v1"
	metricsv1 "go.opentelemetry.io/proto/otlp/metrics/v1"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	"github.com/ztmesh/ztmesh/xds"
)

// exportBody returns the body of a flush at the given time. It is large enough to need several HTTP/2 frames.
func exportBody(t *testing.T, at uint64) []byte {
	point := &metricsv1.NumberDataPoint{TimeUnixNano: at, Value: &metricsv1.NumberDataPoint_AsInt{AsInt: 1}}
	raw, err := proto.Marshal(&collectorv1.ExportMetricsServiceRequest{ResourceMetrics: []*metricsv1.ResourceMetrics{{
		ScopeMetrics: []*metricsv1.ScopeMetrics{{Metrics: []*metricsv1.Metric{{
			Name: xds.OverflowStats, Description: strings.Repeat("x", 50_000),
			Data: &metricsv1.Metric_Sum{Sum: &metricsv1.Sum{DataPoints: []*metricsv1.NumberDataPoint{point}}},
		}}}},
	}}})
	if err != nil {
		t.Fatal(err)
	}
	return append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(raw))), raw...)
}

// TestExitingEnvoy checks that a flush arrives although Envoy has reset its stream and closed the connection before
// the server reads the first byte.
func TestExitingEnvoy(t *testing.T) {
	t.Parallel()
	socket := filepath.Join(t.TempDir(), "s")
	l, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	conn, err := net.Dial("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	var headers bytes.Buffer
	encoder, framer := hpack.NewEncoder(&headers), http2.NewFramer(conn, nil)
	for name, value := range map[string]string{":method": "POST", ":scheme": "http", ":authority": "agent", ":path": ExportPath} {
		encoder.WriteField(hpack.HeaderField{Name: name, Value: value})
	}
	io.WriteString(conn, http2.ClientPreface)
	framer.WriteSettings()
	framer.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: headers.Bytes(), EndHeaders: true})
	for chunk := range slices.Chunk(exportBody(t, 1), 16<<10) {
		framer.WriteData(1, false, chunk)
	}
	framer.WriteRSTStream(1, http2.ErrCodeCancel)
	conn.Close()

	received := make(chan trafficstats.Flush, 1)
	r := NewReceiver(func(f trafficstats.Flush) { received <- f })
	server := &http.Server{Handler: r, Protocols: new(http.Protocols)}
	server.Protocols.SetUnencryptedHTTP2(true)
	go server.Serve(r.Listener(l))
	defer server.Close()
	select {
	case <-received:
	case <-time.After(time.Minute):
		t.Fatal("the flush was lost")
	}
	r.Drain(t.Context()) // never returns if the connection still counts as open
}

// TestRetriedFlush checks that a flush is counted once, also if its retry arrives after a later flush.
func TestRetriedFlush(t *testing.T) {
	t.Parallel()
	var got []int64
	r := NewReceiver(func(f trafficstats.Flush) { got = append(got, f.Time.UnixNano()) })
	post := func(body []byte) *http.Response {
		w := httptest.NewRecorder()
		r.ServeHTTP(w, httptest.NewRequest(http.MethodPost, ExportPath, bytes.NewReader(body)))
		return w.Result()
	}
	for _, at := range []uint64{2, 3, 2, 1} {
		if status := post(exportBody(t, at)).Trailer.Get("Grpc-Status"); status != "0" {
			t.Errorf("flush %d has the status %q", at, status)
		}
	}
	for name, body := range map[string][]byte{
		"truncated": exportBody(t, 4)[:100], "compressed": {1, 0, 0, 0, 0}, "too large": {0, 255, 255, 255, 255}, "malformed": {0, 0, 0, 0, 1, 255},
	} {
		if status := post(body).Header.Get("Grpc-Status"); status != "3" {
			t.Errorf("a %s message has the status %q", name, status)
		}
	}
	if !slices.Equal(got, []int64{2, 3, 1}) {
		t.Errorf("received the flushes %v", got)
	}
}

// TestFlushesAcrossAgents closes a Receiver while flushes arrive, and repeats all of them to its successor.
func TestFlushesAcrossAgents(t *testing.T) {
	t.Parallel()
	const flushes = 100
	post := func(r *Receiver, i uint64) string {
		w := httptest.NewRecorder()
		r.ServeHTTP(w, httptest.NewRequest(http.MethodPost, ExportPath, bytes.NewReader(exportBody(t, i+1))))
		return w.Header().Get("Grpc-Status")
	}
	var counted atomic.Int64
	count := func(trafficstats.Flush) {
		runtime.Gosched()
		counted.Add(1)
	}
	first, second := NewReceiver(count), NewReceiver(count)
	var envoy sync.WaitGroup
	envoy.Go(func() {
		for i := range uint64(flushes) {
			post(first, i)
		}
	})
	for counted.Load() < flushes/2 && !t.Failed() {
		first.WithSeen(func(seen []uint64) {
			if n := counted.Load(); n != int64(len(seen)) {
				t.Errorf("a checkpoint has %d IDs, but the counts of %d flushes", len(seen), n)
			}
		})
	}
	first.Close()
	first.WithSeen(second.Restore)
	envoy.Wait()
	if status := post(first, flushes); status != "14" {
		t.Errorf("a flush after Close has the status %q, which Envoy does not retry", status)
	}
	for i := range uint64(flushes) {
		post(second, i)
	}
	if n := counted.Load(); n != flushes {
		t.Errorf("counted %d flushes, want %d", n, flushes)
	}
}
