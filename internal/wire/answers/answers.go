// Package answers names the statistics in which a proxy counts whether calls were answered. Package xds configures them,
// and package trafficstats reads them.
package answers

import "time"

const (
	// ConnectionsStat counts TCP connections. Its details are Answered, Unanswered, or empty if neither end has sent data.
	ConnectionsStat = "zt_traffic.answers"
	// StalledStat counts the responses that stalled until the client gave up.
	StalledStat = "zt_traffic.stalled"

	// Answered means that the application has sent data, and Unanswered means that only the client has.
	Answered, Unanswered = "answered", "unanswered"
	// LongPoll is a response flag of the requests that announce that they wait for an event.
	LongPoll = "poll"

	// Patience is how long a client must have waited for an abandoned request to count as a failure.
	Patience = 100 * time.Millisecond
)
