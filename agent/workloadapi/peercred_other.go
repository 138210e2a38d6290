//go:build !linux

package workloadapi

import (
	"errors"
	"net"
)

// Peer always returns an error, because peer credentials are supported only on Linux.
func Peer(net.Conn) (uid uint32, pid int32, err error) {
	return 0, 0, errors.New("the Workload API is supported only on Linux, because it relies on Linux peer credentials")
}
