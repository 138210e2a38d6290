//go:build !linux

package hostaddr

import "errors"

// List works only on Linux.
func List() ([]Address, error) { return nil, errors.ErrUnsupported }
