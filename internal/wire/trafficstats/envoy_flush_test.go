package trafficstats

import (
	"fmt"
	"math"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	collectorv1 "go.opentelemetry.io/proto/otlp/collector/metrics/v1"
	commonv1 "go.opentelemetry.io/proto/otlp/common/v1"
	metricsv1 "go.opentelemetry.io/proto/otlp/metrics/v1"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/testing/protocmp"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

const flushTime = 1_800_000_000e9

func attributes(tag string) []*commonv1.KeyValue {
	return []*commonv1.KeyValue{{Key: "key", Value: &commonv1.AnyValue{Value: &commonv1.AnyValue_StringValue{StringValue: tag}}}}
}

func histogram(name, tag string, count uint64, sum float64, buckets ...uint64) *metricsv1.Metric {
	return &metricsv1.Metric{Name: name, Data: &metricsv1.Metric_Histogram{Histogram: &metricsv1.Histogram{DataPoints: []*metricsv1.HistogramDataPoint{{
		Attributes: attributes(tag), TimeUnixNano: flushTime, Count: count, Sum: &sum, BucketCounts: buckets,
	}}}}}
}

func counter(name, tag string, value int64) *metricsv1.Metric {
	return &metricsv1.Metric{Name: name, Data: &metricsv1.Metric_Sum{Sum: &metricsv1.Sum{DataPoints: []*metricsv1.NumberDataPoint{{
		Attributes: attributes(tag), TimeUnixNano: flushTime, Value: &metricsv1.NumberDataPoint_AsInt{AsInt: value},
	}}}}}
}

func export(metrics ...*metricsv1.Metric) *collectorv1.ExportMetricsServiceRequest {
	return &collectorv1.ExportMetricsServiceRequest{ResourceMetrics: []*metricsv1.ResourceMetrics{{ScopeMetrics: []*metricsv1.ScopeMetrics{{Metrics: metrics}}}}}
}

// TestRead covers the cases that the tests with real proxies in test/xds cannot produce reliably.
func TestRead(t *testing.T) {
	const ok = "grant:a/g 200  -   via_upstream in http id"
	type samples = []*ztv1.TrafficSample
	for name, c := range map[string]struct {
		metric *metricsv1.Metric
		want   samples
	}{
		"buckets that exceed the count": {
			histogram(xds.RequestsStat, ok, 3, 1500, 2, 5, 7),
			samples{{Peer: "id", Port: "http", Reason: "grant:a/g", Status: 200, Count: 3, LatencyBuckets: []uint64{2, 1}, LatencySumSeconds: 0.0015}},
		},
		"a sum that is not a number": {
			histogram(xds.RequestsStat, ok, 1, math.NaN(), 1),
			samples{{Peer: "id", Port: "http", Reason: "grant:a/g", Status: 200, Count: 1, LatencyBuckets: []uint64{1}}},
		},
		"cancellations and timeouts": {
			histogram(xds.AbandonedStat, " 0 2 DR   http2.remote_reset in rpc id", 3, 500, 0, 0, 0, 0, 0, 0, 0, 1, 2),
			samples{
				{Peer: "id", Port: "rpc", GrpcStatus: new(uint32(1)), Count: 1, LatencyBuckets: []uint64{7: 1}, LatencySumSeconds: 0.1},
				{Peer: "id", Port: "rpc", GrpcStatus: new(uint32(4)), Failed: true, Abandoned: true, Count: 2, LatencyBuckets: []uint64{8: 2}, LatencySumSeconds: 0.4},
			},
		},
		"a callee's proxy that dies": {
			histogram(xds.RequestsStat, " 503  UC  HTTP/2 upstream_reset_before_response_started{connection_termination} out http a/b", 1, 0, 1),
			samples{{Outbound: true, Peer: "a/b", Port: "http", Status: 503, Failed: true, Count: 1, LatencyBuckets: []uint64{1}}},
		},
		"a long poll": {
			histogram(xds.AbandonedStat, " 0  DR,poll   http2.remote_reset in http id", 1, 200, 0, 0, 0, 0, 0, 0, 0, 0, 1),
			samples{{Peer: "id", Port: "http", Count: 1, LatencyBuckets: []uint64{8: 1}, LatencySumSeconds: 0.2}},
		},
		"a timeout that the callee counts": {
			histogram(xds.RequestsStat, " 504  UT  HTTP/2 response_timeout out http a/b", 1, 0, 1), samples{{Outbound: true, Peer: "a/b", Port: "http", Failed: true, Incomplete: 1}},
		},
		"a broken response that the callee counts": {
			histogram(xds.RequestsStat, " 200  UC  HTTP/1.1 upstream_reset_after_response_started{connection_termination} out http a/b", 1, 0, 1),
			samples{{Outbound: true, Peer: "a/b", Port: "http", Failed: true, Incomplete: 1}},
		},
		"a connection outside the mesh": {counter(xds.UnconnectedStat, "   UF      ", 1), nil},
		"a negative counter":            {counter(xds.ConnectedStat, ok, -1), nil},
		"a malformed tag":               {counter(xds.ConnectedStat, "in http", 1), nil},
		"an unknown statistic":          {counter("zt_traffic.future", ok, 1), nil},
	} {
		if diff := cmp.Diff(c.want, Read(export(c.metric)).Samples, protocmp.Transform()); diff != "" {
			t.Errorf("%s (-want +got):\n%s", name, diff)
		}
	}
}

func TestReadLimits(t *testing.T) {
	if f := Read(nil); !f.Time.IsZero() || f.Samples != nil {
		t.Errorf("an empty request has the result %+v", f)
	}
	metrics := []*metricsv1.Metric{counter(xds.OverflowStats+"histogram", "", 5)}
	for i := range MaxSamples + 1 {
		metrics = append(metrics, counter(xds.ConnectedStat, fmt.Sprint("       in db ", i), 2))
	}
	for range 3 {
		metrics = append(metrics, counter(xds.ConnectedStat, "       in db 0", math.MaxInt64))
	}
	f := Read(export(metrics...))
	if len(f.Samples) != MaxSamples || f.Dropped != 7 || !f.Time.Equal(time.Unix(0, flushTime)) || f.Samples[0].Count != math.MaxUint64 {
		t.Errorf("got %d samples at %s, %d dropped, and the first sample %v", len(f.Samples), f.Time, f.Dropped, f.Samples[0])
	}
}

func TestFlushID(t *testing.T) {
	id := func(name, tag string) uint64 { return Read(export(counter(name, tag, 1))).ID }
	first := id(xds.ConnectedStat, "a")
	if retry := id(xds.ConnectedStat, "a"); retry != first {
		t.Error("a retry has another ID")
	}
	if first == id(xds.ConnectedStat, "b") || first == id(xds.UnconnectedStat, "a") {
		t.Error("two parts of a flush have the same ID")
	}
}

func FuzzRead(f *testing.F) {
	seed, err := proto.Marshal(export(
		histogram(xds.AbandonedStat, " 0 2 DR   http2.remote_reset in rpc id", math.MaxUint64, math.Inf(1), math.MaxUint64, 1),
		counter(xds.UnconnectedStat, "   NC      ", 1),
	))
	if err != nil {
		f.Fatal(err)
	}
	f.Add(seed)
	f.Fuzz(func(t *testing.T, raw []byte) {
		req := &collectorv1.ExportMetricsServiceRequest{}
		if proto.Unmarshal(raw, req) != nil {
			return
		}
		for _, s := range Read(req).Samples {
			if seconds := s.LatencySumSeconds; len(s.LatencyBuckets) > Buckets || s.Status > 599 || s.GetGrpcStatus() > MaxGRPCStatus ||
				seconds < 0 || math.IsNaN(seconds) || math.IsInf(seconds, 0) {
				t.Errorf("invalid sample %v", s)
			}
		}
	})
}
