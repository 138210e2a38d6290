package app

import (
	"errors"
	"fmt"
)

// Exit codes, which CI pipelines depend on.
const (
	ExitOK          = 0
	ExitError       = 1
	ExitDenied      = 3 // a request is denied or undeliverable, a test failed, or a workload misses its outage target
	ExitUnconfirmed = 4 // a proxy or server has not confirmed the change, or a CA step was not completed
	ExitStale       = 5 // the base revision is stale because someone else applied a change first
	ExitUnknown     = 6 // the change may or may not take effect
)

// WithExitCode returns an error that makes ztctl exit with the given code. Pass a nil err if the command has already
// printed its output, so that no error message is needed.
func WithExitCode(code int, err error) error { return &codedError{code, err} }

// codedError is an error with a specific exit code.
type codedError struct {
	code int
	err  error
}

func (e *codedError) Error() string {
	if e.err == nil {
		return fmt.Sprintf("exit code %d", e.code)
	}
	return e.err.Error()
}

func (e *codedError) Unwrap() error { return e.err }

// ExitCode returns the exit code for an error that is not nil.
func ExitCode(err error) int {
	var e *codedError
	if errors.As(err, &e) {
		return e.code
	}
	return ExitError
}
