//go:build !linux

package datadir

import "errors"

// exchangeFiles returns an error, because it is implemented only on Linux.
func exchangeFiles(_, _ string) error { return errors.ErrUnsupported }
