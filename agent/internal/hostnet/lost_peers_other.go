//go:build !linux

package hostnet

import "errors"

func tcpConnections(bool) ([]tcpConnection, error) { return nil, errors.ErrUnsupported }
