package xds

import (
	"time"

	metricsv3 "github.com/envoyproxy/go-control-plane/envoy/config/metrics/v3"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// latencyBounds holds the upper bounds of the latency buckets in microseconds.
var latencyBounds = [...]float64{500, 1e3, 2.5e3, 5e3, 1e4, 2.5e4, 5e4, 1e5, 2.5e5, 5e5, 1e6, 2.5e6, 5e6, 1e7, 3e7, 6e7}

// latencyBuckets returns the buckets of a histogram whose values have the given unit.
//
// Envoy sorts values into bins with two significant digits, and a bucket includes the whole bin that contains its bound.
// Each bound is therefore lowered into the preceding bin. Otherwise, 1.09 s would count as at most 1 s.
func latencyBuckets(name string, unit time.Duration) *metricsv3.HistogramBucketSettings {
	out := &metricsv3.HistogramBucketSettings{Match: hasPrefix(name), Bins: wrapperspb.UInt32(16)} // Envoy adds bins as needed
	for _, bound := range latencyBounds {
		out.Buckets = append(out.Buckets, bound*999/float64(1000*unit/time.Microsecond))
	}
	return out
}
