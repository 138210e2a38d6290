package trafficstats

import (
	"encoding/binary"
	"hash/fnv"
	"math"
	"strings"
	"time"

	collectorv1 "go.opentelemetry.io/proto/otlp/collector/metrics/v1"
	commonv1 "go.opentelemetry.io/proto/otlp/common/v1"
	metricsv1 "go.opentelemetry.io/proto/otlp/metrics/v1"

	"github.com/ztmesh/ztmesh/internal/wire/answers"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// MaxSamples is the largest number of samples that Read returns for one flush.
const MaxSamples = 20_000

// Flush holds the counts that Envoy sent in one OTLP request.
type Flush struct {
	// Time is when Envoy collected the counts, by the proxy's clock. It is zero if the request has no counts. Envoy
	// splits a large flush into several requests that have the same time.
	Time time.Time
	// ID identifies the request among those of one proxy, and a retry repeats it. Retries can arrive after later
	// requests, so a receiver must remember the IDs that it has seen, and not only the latest.
	ID uint64
	// Samples have distinct keys. An idle proxy has no samples.
	Samples []*ztv1.TrafficSample
	// Dropped is the number of requests and connections that Samples omits because of a limit.
	Dropped uint64
	// Undelivered counts the allowed inbound calls that did not get through to the application. Samples omits most of them.
	Undelivered map[Undelivered]uint64

	verdicts []verdict // see Unanswered.Correct
}

// Read interprets a request from Envoy's OpenTelemetry statistics sink. It accepts any input, and ignores data that it
// does not understand. The receiver must still check that the names in the samples exist.
func Read(req *collectorv1.ExportMetricsServiceRequest) Flush {
	var r reader
	for _, resource := range req.GetResourceMetrics() {
		for _, scope := range resource.GetScopeMetrics() {
			for _, m := range scope.GetMetrics() {
				for _, p := range m.GetSum().GetDataPoints() {
					r.counter(m.GetName(), p)
				}
				for _, p := range m.GetHistogram().GetDataPoints() {
					r.histogram(m.GetName(), p)
				}
			}
		}
	}
	r.Samples = r.set.Samples()
	return r.Flush
}

// maxTag limits the length of a tag. The longest field is a SPIFFE ID of up to 2 KiB.
const maxTag = 8 << 10

// A reader adds up the data points of one flush.
type reader struct {
	Flush
	set Set
}

// identify sets the time and the ID if the given data point is the first one. No other request with the same time has
// a data point with the same name and tag.
func (r *reader) identify(nanoseconds uint64, name, tag string) {
	if !r.Time.IsZero() || nanoseconds == 0 {
		return
	}
	hash := fnv.New64a()
	_, _ = hash.Write(append(append(binary.BigEndian.AppendUint64(nil, nanoseconds), name...), tag...)) // never fails
	r.Time, r.ID = time.Unix(0, int64(min(nanoseconds, math.MaxInt64))), hash.Sum64()
}

func (r *reader) counter(name string, p *metricsv1.NumberDataPoint) {
	if p.GetAsInt() <= 0 {
		return
	}
	n, tag := uint64(p.GetAsInt()), tagOf(p.GetAttributes())
	r.identify(p.GetTimeUnixNano(), name, tag)
	c, ok := xds.ReadCounted(tag)
	switch {
	case strings.HasPrefix(name, xds.OverflowStats):
		r.Dropped = sum(r.Dropped, n)
	case !ok:
	case name == xds.ConnectedStat:
		r.add(connected(&c), &ztv1.TrafficSample{Count: n})
	case name == xds.RequestBytesStat:
		r.add(connected(&c), &ztv1.TrafficSample{RequestBytes: n})
	case name == xds.ResponseBytesStat:
		r.add(connected(&c), &ztv1.TrafficSample{ResponseBytes: n})
	case name == answers.ConnectionsStat, name == answers.StalledStat:
		r.noteVerdict(name, &c, n)
	case name == xds.UnconnectedStat:
		r.noteUndelivered(&c, n)
		if k, ok := unconnected(&c); ok {
			r.add(k, &ztv1.TrafficSample{Count: n})
		}
	}
}

func (r *reader) histogram(name string, p *metricsv1.HistogramDataPoint) {
	if name != xds.RequestsStat && name != xds.AbandonedStat || p.GetCount() == 0 {
		return
	}
	tag := tagOf(p.GetAttributes())
	r.identify(p.GetTimeUnixNano(), name, tag)
	c, ok := xds.ReadCounted(tag)
	if !ok {
		return
	}
	r.noteUndelivered(&c, p.GetCount())
	k, counts := request(&c)
	buckets, timeouts := exactBuckets(p), uint64(0)
	if name == xds.AbandonedStat && !c.HasFlag(answers.LongPoll) {
		for _, n := range buckets[patientBucket:] {
			timeouts += n
		}
	}
	switch {
	case !counts && c.Side == xds.SideCaller && k.Failed:
		r.add(incomplete(k), &ztv1.TrafficSample{Incomplete: p.GetCount()})
	case !counts && c.Side == xds.SideCaller && timeouts > 0:
		r.add(incomplete(k), &ztv1.TrafficSample{Incomplete: timeouts})
	case !counts:
	case k.Denied || k.TCP:
		r.add(k, &ztv1.TrafficSample{Count: p.GetCount()})
	case name == xds.RequestsStat:
		r.add(k, &ztv1.TrafficSample{Count: p.GetCount(), LatencyBuckets: buckets[:], LatencySumSeconds: p.GetSum() / 1e6})
	case timeouts == 0:
		r.add(k, &ztv1.TrafficSample{Count: p.GetCount(), LatencyBuckets: buckets[:], LatencySumSeconds: p.GetSum() / 1e3})
	default:
		r.addAbandoned(k, buckets, p.GetSum()/1e3)
	}
}

// addAbandoned adds requests that ended without a response. The requests from patientBucket on count as timeouts,
// because the callee's proxy cannot tell a timeout from a cancellation in any other way.
func (r *reader) addAbandoned(k Key, buckets [Buckets]uint64, seconds float64) {
	var quick, slow ztv1.TrafficSample
	quick.LatencyBuckets, slow.LatencyBuckets = buckets[:patientBucket], make([]uint64, Buckets)
	copy(slow.LatencyBuckets[patientBucket:], buckets[patientBucket:])
	for i, n := range buckets {
		if i < patientBucket {
			quick.Count += n
			quick.LatencySumSeconds += float64(n) * LatencyBounds[i]
		} else {
			slow.Count += n
		}
	}
	quick.LatencySumSeconds = min(quick.LatencySumSeconds, seconds)
	slow.LatencySumSeconds = seconds - quick.LatencySumSeconds
	if quick.Count > 0 {
		r.add(k, &quick)
	}
	r.add(timedOut(k), &slow)
}

func (r *reader) add(k Key, counts *ztv1.TrafficSample) {
	if len(r.set.samples) >= MaxSamples && !r.set.Has(k) {
		r.Dropped = sum(r.Dropped, counts.Count)
		return
	}
	Add(r.set.sample(k), counts)
}

// tagOf returns the value of a data point's only attribute, or "" if there is no such value within the size limit.
func tagOf(attributes []*commonv1.KeyValue) string {
	if len(attributes) != 1 || len(attributes[0].GetValue().GetStringValue()) > maxTag {
		return ""
	}
	return attributes[0].GetValue().GetStringValue()
}

// exactBuckets returns buckets whose sum is the count of a histogram. Envoy's count is exact, but the number that it
// reports above the last bound is not.
func exactBuckets(p *metricsv1.HistogramDataPoint) (buckets [Buckets]uint64) {
	counts, rest := p.GetBucketCounts(), p.GetCount()
	for i, n := range counts[:min(len(counts), Buckets-1)] {
		buckets[i] = min(n, rest)
		rest -= buckets[i]
	}
	buckets[Buckets-1] = rest
	return buckets
}
