package intercept

import (
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"runtime"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// ActualDestination returns the address to which the kernel connects a TCP socket that asks for the given IPv4
// address. The two differ if an eBPF program balances connections at the socket, before nftables sees a packet.
//
// Simpler checks do not work. Cilium also rewrites the result of getpeername, and Calico can leave UDP sockets alone.
func ActualDestination(to netip.AddrPort) (netip.AddrPort, error) {
	if !to.Addr().Is4() {
		return netip.AddrPort{}, fmt.Errorf("%s is not an IPv4 address", to)
	}
	runtime.LockOSThread() // the socket and the table of sockets must belong to the same network namespace
	defer runtime.UnlockOSThread()
	fd, err := unix.Socket(unix.AF_INET, unix.SOCK_STREAM|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return netip.AddrPort{}, err
	}
	defer unix.Close(fd)
	// With these options, the kernel sends no packet before the first write. If the node disables TCP Fast Open, the
	// kernel starts an ordinary handshake.
	_ = unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_FASTOPEN_CONNECT, 1)
	_ = unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_FASTOPEN_NO_COOKIE, 1)
	if err := unix.Connect(fd, &unix.SockaddrInet4{Addr: to.Addr().As4(), Port: int(to.Port())}); err != nil && !errors.Is(err, unix.EINPROGRESS) {
		return netip.AddrPort{}, fmt.Errorf("connect to %s: %w", to, err)
	}
	var socket unix.Stat_t
	if err := unix.Fstat(fd, &socket); err != nil {
		return netip.AddrPort{}, err
	}
	table, err := os.ReadFile("/proc/thread-self/net/tcp")
	if err != nil {
		return netip.AddrPort{}, err
	}
	const remoteColumn, inodeColumn = 2, 9
	for line := range strings.Lines(string(table)) {
		if fields := strings.Fields(line); len(fields) > inodeColumn && fields[inodeColumn] == strconv.FormatUint(socket.Ino, 10) {
			// The address is a number in the host's byte order, as in "0100007F:01BB".
			if raw, err := hex.DecodeString(strings.Replace(fields[remoteColumn], ":", "", 1)); err == nil && len(raw) == 6 {
				address := [4]byte(host32(binary.BigEndian.Uint32(raw)))
				return netip.AddrPortFrom(netip.AddrFrom4(address), binary.BigEndian.Uint16(raw[4:])), nil
			}
		}
	}
	return netip.AddrPort{}, fmt.Errorf("the connection to %s has already ended", to)
}
