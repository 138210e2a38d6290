//go:build !linux

package envoyproc

import (
	"errors"
	"io"
)

// reservePort fails, because Envoy is replaced by a second process only on Linux.
func reservePort(binding, bool) (io.Closer, error) { return nil, errors.ErrUnsupported }
