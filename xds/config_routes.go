package xds

import "time"

// This file declares the parts of a rule that the routes of gateways and of services have in common.

// Retry describes the retries of a rule, with all defaults applied.
type Retry struct {
	Attempts       uint32        `yaml:"attempts"` // after the first attempt; 0 disables all retries
	Statuses       []uint32      `yaml:"statuses,omitempty"`
	GRPCStatuses   []string      `yaml:"grpcStatuses,omitempty"`
	AttemptTimeout time.Duration `yaml:"attemptTimeout,omitempty"` // zero means no limit
	Backoff        time.Duration `yaml:"backoff"`
	NonIdempotent  bool          `yaml:"nonIdempotent,omitempty"`
	BudgetPercent  uint32        `yaml:"budgetPercent"`
}
