//go:build !linux

package gatewayclient

import (
	"errors"
	"net/netip"
)

// ChecksUsers is true if CheckUser can reject the connections of other users on this operating system.
const ChecksUsers = false

func socketOwner(_, _ netip.AddrPort) (uid int, err error) { return 0, errors.ErrUnsupported }
