// Package trafficstats defines the traffic counts that proxies, agents, servers and clients exchange. It converts
// Envoy's statistics to samples, classifies their outcome, and computes latency percentiles.
package trafficstats

// LatencyBounds holds the upper bounds of the latency buckets in seconds. One more bucket follows for slower
// requests. Reports and stored history identify buckets by position, so the bounds must never change.
var LatencyBounds = [...]float64{0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60}

// Buckets is the number of latency buckets.
const Buckets = len(LatencyBounds) + 1

// Percentile estimates the latency in seconds that the fraction q of the requests did not exceed. Like Prometheus, it
// interpolates linearly within a bucket, and returns the last bound for slower requests. It returns 0 if the buckets
// are empty.
func Percentile(buckets []uint64, q float64) float64 {
	var total float64
	for _, n := range buckets {
		total += float64(n)
	}
	if total == 0 {
		return 0
	}
	rank, lower := q*total, 0.0
	for i, n := range buckets[:min(len(buckets), len(LatencyBounds))] {
		if n > 0 && rank <= float64(n) {
			return lower + (LatencyBounds[i]-lower)*rank/float64(n)
		}
		rank, lower = rank-float64(n), LatencyBounds[i]
	}
	return lower
}
