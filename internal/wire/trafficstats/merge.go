package trafficstats

import (
	"math"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Key holds the fields of a sample that are not counts. Samples with equal keys can be added up.
type Key struct {
	Peer, Port, Reason            string
	Status, GRPCStatus            uint32
	GRPC                          bool // whether GRPCStatus is set
	Outbound, Denied, TCP, Failed bool
	Abandoned                     bool
}

// KeyOf returns the key of a sample, which must not be nil.
func KeyOf(s *ztv1.TrafficSample) Key {
	return Key{
		Peer: s.Peer, Port: s.Port, Reason: s.Reason, Status: s.Status, GRPCStatus: s.GetGrpcStatus(), GRPC: s.GrpcStatus != nil,
		Outbound: s.Outbound, Denied: s.Denied, TCP: s.Tcp, Failed: s.Failed, Abandoned: s.Abandoned,
	}
}

// Sample returns a new sample that has the key and no counts.
func (k Key) Sample() *ztv1.TrafficSample {
	s := &ztv1.TrafficSample{
		Peer: k.Peer, Port: k.Port, Reason: k.Reason, Status: k.Status, Outbound: k.Outbound, Denied: k.Denied, Tcp: k.TCP, Failed: k.Failed,
		Abandoned: k.Abandoned,
	}
	if k.GRPC {
		status := k.GRPCStatus
		s.GrpcStatus = &status
	}
	return s
}

// Add adds the counts of src to dst, which shares no memory with src afterward. Sums saturate instead of overflowing.
// Add ignores surplus buckets, and a latency sum that is negative or not finite.
func Add(dst, src *ztv1.TrafficSample) {
	dst.Count = sum(dst.Count, src.GetCount())
	dst.Incomplete = sum(dst.Incomplete, src.GetIncomplete())
	dst.RequestBytes = sum(dst.RequestBytes, src.GetRequestBytes())
	dst.ResponseBytes = sum(dst.ResponseBytes, src.GetResponseBytes())
	addLatencies(dst, src.GetLatencyBuckets(), src.GetLatencySumSeconds())
}

func addLatencies(dst *ztv1.TrafficSample, buckets []uint64, seconds float64) {
	buckets = buckets[:min(len(buckets), Buckets)]
	for len(buckets) > 0 && buckets[len(buckets)-1] == 0 {
		buckets = buckets[:len(buckets)-1]
	}
	if missing := len(buckets) - len(dst.LatencyBuckets); missing > 0 {
		dst.LatencyBuckets = append(dst.LatencyBuckets, make([]uint64, missing)...)
	}
	for i, n := range buckets {
		dst.LatencyBuckets[i] = sum(dst.LatencyBuckets[i], n)
	}
	if total := dst.LatencySumSeconds + seconds; seconds > 0 && total <= math.MaxFloat64 { // false for NaN
		dst.LatencySumSeconds = total
	}
}

func sum(a, b uint64) uint64 { return a + min(b, math.MaxUint64-a) }

// Set adds up samples that have equal keys. The zero value is an empty set.
type Set struct {
	byKey   map[Key]*ztv1.TrafficSample
	samples []*ztv1.TrafficSample
}

// Add adds a copy of a sample to the set.
func (set *Set) Add(s *ztv1.TrafficSample) { Add(set.sample(KeyOf(s)), s) }

// Has reports whether the set has a sample with the key.
func (set *Set) Has(k Key) bool { return set.byKey[k] != nil }

// Samples returns one sample for each key, in the order in which the keys were first added.
func (set *Set) Samples() []*ztv1.TrafficSample { return set.samples }

// sample returns the set's sample for a key, which it creates if necessary.
func (set *Set) sample(k Key) *ztv1.TrafficSample {
	s := set.byKey[k]
	if s == nil {
		if set.byKey == nil {
			set.byKey = map[Key]*ztv1.TrafficSample{}
		}
		s = k.Sample()
		set.byKey[k], set.samples = s, append(set.samples, s)
	}
	return s
}
