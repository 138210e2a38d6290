package envoyproc

import (
	"errors"
	"io"
	"os"

	"golang.org/x/sys/unix"
)

// reservePort returns a socket that is bound to an address but does not listen. Only the sockets of this user that have
// SO_REUSEPORT can still bind to the address. Unless join is set, the call fails if any other socket listens on an
// overlapping address or has reserved one.
func reservePort(b binding, join bool) (io.Closer, error) {
	family, address := unix.AF_INET6, unix.Sockaddr(&unix.SockaddrInet6{Addr: b.at.Addr().As16(), Port: int(b.at.Port())})
	if b.at.Addr().Is4() {
		family, address = unix.AF_INET, &unix.SockaddrInet4{Addr: b.at.Addr().As4(), Port: int(b.at.Port())}
	}
	fd, err := unix.Socket(family, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	set := func(level, option int, on bool) error {
		value := 0
		if on {
			value = 1
		}
		return unix.SetsockoptInt(fd, level, option, value)
	}
	// Like Envoy, use SO_REUSEADDR to ignore the connections of earlier listeners.
	err = errors.Join(set(unix.SOL_SOCKET, unix.SO_REUSEADDR, true), set(unix.SOL_SOCKET, unix.SO_REUSEPORT, join), set(unix.SOL_IP, unix.IP_FREEBIND, b.freebind))
	if err == nil && family == unix.AF_INET6 {
		err = set(unix.SOL_IPV6, unix.IPV6_V6ONLY, !b.dualStack)
	}
	if err == nil {
		err = unix.Bind(fd, address)
	}
	if err == nil && !join {
		err = unix.Listen(fd, 0) // two agents can both bind, but only one can listen
	}
	if err == nil { // without SO_REUSEADDR, the socket excludes others even if it does not listen
		err = set(unix.SOL_SOCKET, unix.SO_REUSEADDR, false)
	}
	if err == nil && !join {
		err = errors.Join(unix.Shutdown(fd, unix.SHUT_RD), set(unix.SOL_SOCKET, unix.SO_REUSEPORT, true))
	}
	if err != nil {
		unix.Close(fd)
		return nil, err
	}
	return os.NewFile(uintptr(fd), b.at.String()), nil
}
