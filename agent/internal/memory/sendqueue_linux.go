package memory

import (
	"sync"

	"golang.org/x/sys/unix"
)

// limitsUnsent reports whether the kernel has TCP_NOTSENT_LOWAT. Sandboxes that emulate Linux may lack it.
var limitsUnsent = sync.OnceValue(func() bool {
	fd, err := unix.Socket(unix.AF_INET, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return false
	}
	defer unix.Close(fd)
	return unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_NOTSENT_LOWAT, maxUnsentPublic) == nil
})
