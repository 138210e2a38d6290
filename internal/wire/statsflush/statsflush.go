// Package statsflush defines how the agent finds out whether Envoy is still retrying a flush of its traffic counts.
package statsflush

const (
	// MaxPending is the maximum number of failed flush requests that Envoy keeps in memory to retry. Envoy drops any
	// further failed requests, so that retries cannot crowd out other gRPC streams on the same Envoy cluster.
	MaxPending = 512
	// RemainingGauge names the cluster gauge that counts free retry slots. It equals MaxPending if no retry is pending.
	RemainingGauge = "circuit_breakers.default.remaining_retries"
)
