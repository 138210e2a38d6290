//go:build !linux

package hostnet

import "errors"

func silentConnections() ([]SilentConnection, error) { return nil, errors.ErrUnsupported }
