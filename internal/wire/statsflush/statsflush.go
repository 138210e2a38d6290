// Package statsflush defines how the agent finds out whether Envoy is still retrying a flush of its traffic counts.
package statsflush

const (
	// MaxPending is the number of undelivered requests that Envoy keeps in memory. It discards new ones while that many
	// are waiting. The limit leaves room for the cluster's other streams.
	MaxPending = 512
	// RemainingGauge is the statistic of the receiving cluster whose value is MaxPending minus the waiting requests.
	RemainingGauge = "circuit_breakers.default.remaining_retries"
)
