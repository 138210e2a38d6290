// Package heaplimit holds what Envoy's bootstrap, the agent and the command lines must agree on about the limit of
// Envoy's heap.
package heaplimit

import "time"

// A proxy sheds load in four stages. Each starts when the heap exceeds a share of its limit.
const (
	// ResetConnections makes the agent reset just enough of the connections that wait for a slow reader.
	ResetConnections = 0.7
	// ResetStreams makes Envoy reset the streams that buffer the most data, and smaller ones as the heap grows. This stage
	// is faster, but resets up to 50 streams where one would suffice, and only those that use HTTP/2 on at least one side.
	ResetStreams = 0.8
	// ThinCrowds makes the agent reset connections of the peers that have the most, if no connection waits for a slow reader.
	// The same share of the connection limit has the same effect.
	ThinCrowds = 0.9
	// RejectWork makes Envoy reject new connections and requests.
	RejectWork = 0.95
)

// MinMiB is the smallest limit that a user can set. Envoy needs about a third of it without any traffic.
const MinMiB = 48

// ResetStreamsCounter is the name of the Envoy counter for the stage ResetStreams.
const ResetStreamsCounter = "envoy.overload_actions.reset_high_memory_stream.count"

// TimeToFill returns the time in which traffic at 1 GiB per second, about the most that a small proxy can receive, fills
// a number of bytes. The result is at least 10 ms.
func TimeToFill(bytes uint64) time.Duration {
	return time.Duration(max(10, bytes>>20)) * time.Millisecond
}
