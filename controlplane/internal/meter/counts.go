package meter

import (
	"encoding/binary"
	"math"
	"math/bits"

	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// These constants are the positions in counts. Stored history refers to the positions, so they must never change.
const (
	succeeded = iota
	clientErrors
	serverErrors
	deniedRequests
	succeededConnections
	failedConnections
	deniedConnections
	requestBytes
	responseBytes
	latencyMicroseconds
	firstBucket
	abandoned  = firstBucket + trafficstats.Buckets
	incomplete = abandoned + 1
	numCounts  = incomplete + 1
)

// A sample is invalid if it exceeds these limits, which no real proxy reaches. The limits keep sums from overflowing.
const (
	maxCount   = 1 << 32
	maxBytes   = 1 << 46
	maxSeconds = 1 << 32
)

// counts is the compact form of ztv1.TrafficCounts.
type counts [numCounts]uint64

// isPlausible reports whether a real proxy can have counted a sample.
func isPlausible(s *ztv1.TrafficSample) bool {
	for _, n := range s.LatencyBuckets {
		if n > maxCount {
			return false
		}
	}
	return max(s.Count, s.Incomplete) <= maxCount && s.RequestBytes <= maxBytes && s.ResponseBytes <= maxBytes && len(s.LatencyBuckets) <= trafficstats.Buckets &&
		s.LatencySumSeconds >= 0 && s.LatencySumSeconds <= maxSeconds // false for NaN
}

// addSample adds a plausible sample that has the given outcome.
func (c *counts) addSample(s *ztv1.TrafficSample, outcome trafficstats.Outcome) {
	request, connection := succeeded, succeededConnections
	switch outcome {
	case trafficstats.Denied:
		request, connection = deniedRequests, deniedConnections
	case trafficstats.ServerError:
		request, connection = serverErrors, failedConnections
	case trafficstats.ClientError:
		request = clientErrors
	case trafficstats.Success:
	}
	if c[incomplete] += s.Incomplete; s.Abandoned && outcome == trafficstats.ServerError {
		c[abandoned] += s.Count
	}
	if s.Tcp {
		c[connection] += s.Count
		c[requestBytes] += s.RequestBytes
		c[responseBytes] += s.ResponseBytes
		return
	}
	c[request] += s.Count
	if outcome != trafficstats.Denied {
		c.addLatencies(s.LatencyBuckets, s.LatencySumSeconds)
	}
}

func (c *counts) addLatencies(buckets []uint64, seconds float64) {
	c[latencyMicroseconds] += uint64(math.Round(seconds * 1e6))
	for i, n := range buckets[:min(len(buckets), trafficstats.Buckets)] {
		c[firstBucket+i] += n
	}
}

// addProto adds the counts that a server has computed with toProto.
func (c *counts) addProto(p *ztv1.TrafficCounts) {
	c[succeeded] += p.GetSucceeded()
	c[clientErrors] += p.GetClientErrors()
	c[serverErrors] += p.GetServerErrors()
	c[deniedRequests] += p.GetDenied()
	c[succeededConnections] += p.GetConnections() - p.GetFailedConnections() - p.GetDeniedConnections()
	c[failedConnections] += p.GetFailedConnections()
	c[deniedConnections] += p.GetDeniedConnections()
	c[abandoned] += p.GetAbandoned()
	c[incomplete] += p.GetIncomplete()
	c[requestBytes] += p.GetRequestBytes()
	c[responseBytes] += p.GetResponseBytes()
	c.addLatencies(p.GetLatencyBuckets(), p.GetLatencySumSeconds())
}

func (c *counts) add(other *counts) {
	for i, n := range other {
		c[i] += n
	}
}

func (c *counts) requests() uint64 {
	return c[succeeded] + c[clientErrors] + c[serverErrors] + c[deniedRequests]
}

func (c *counts) connections() uint64 {
	return c[succeededConnections] + c[failedConnections] + c[deniedConnections]
}

// toProto returns the counts with their percentiles. The result shares memory with c.
func (c *counts) toProto() *ztv1.TrafficCounts {
	buckets := c[firstBucket:abandoned]
	for len(buckets) > 0 && buckets[len(buckets)-1] == 0 {
		buckets = buckets[:len(buckets)-1]
	}
	return &ztv1.TrafficCounts{
		Requests: c.requests(), Succeeded: c[succeeded], ClientErrors: c[clientErrors], ServerErrors: c[serverErrors], Denied: c[deniedRequests],
		Connections: c.connections(), FailedConnections: c[failedConnections], DeniedConnections: c[deniedConnections],
		RequestBytes: c[requestBytes], ResponseBytes: c[responseBytes], Abandoned: c[abandoned], Incomplete: c[incomplete],
		LatencyBuckets: buckets, LatencySumSeconds: float64(c[latencyMicroseconds]) / 1e6,
		P50Seconds: trafficstats.Percentile(buckets, 0.5), P90Seconds: trafficstats.Percentile(buckets, 0.9), P99Seconds: trafficstats.Percentile(buckets, 0.99),
	}
}

// encode appends a bit mask of the positions that are not zero, followed by their values. All numbers are varints.
func (c *counts) encode(b []byte) []byte {
	var mask uint64
	for i, n := range c {
		if n != 0 {
			mask |= 1 << i
		}
	}
	b = binary.AppendUvarint(b, mask)
	for ; mask != 0; mask &= mask - 1 {
		b = binary.AppendUvarint(b, c[bits.TrailingZeros64(mask)])
	}
	return b
}

// addEncoded adds the output of encode. It ignores positions that a later version has added.
func (c *counts) addEncoded(b []byte) {
	mask, n := binary.Uvarint(b)
	for mask &= 1<<numCounts - 1; mask != 0 && n > 0; mask &= mask - 1 {
		var value uint64
		b = b[n:]
		value, n = binary.Uvarint(b)
		c[bits.TrailingZeros64(mask)] += value
	}
}
