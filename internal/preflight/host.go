package preflight

import (
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"
	"strconv"
	"syscall"
)

const (
	// These constants describe the room that an instance's files need, with a margin.
	roomFiles    = 12
	roomFileSize = 8 << 10
	// RoomBytes is the free space that Room requires.
	RoomBytes = roomFiles * roomFileSize

	// maxSocket is the maximum length of a Unix socket path, in bytes.
	maxSocket = 107
)

// Room returns an error unless an instance's files can be written to dir. It writes and removes real files,
// because the file system's statistics do not reflect quotas or permissions.
func Room(dir string) error {
	err := writeProbes(dir)
	if pathErr, ok := errors.AsType[*fs.PathError](err); ok { // omit the name of the temporary file
		return fmt.Errorf("cannot write to %s: %w", dir, pathErr.Err)
	}
	return err
}

func writeProbes(dir string) error {
	probes, err := os.MkdirTemp(dir, ".probe-*")
	if err != nil {
		return err
	}
	defer os.RemoveAll(probes)
	for i := range roomFiles {
		if err := os.WriteFile(filepath.Join(probes, strconv.Itoa(i)), make([]byte, roomFileSize), 0o600); err != nil {
			return err
		}
	}
	return nil
}

// Ports returns an error unless a process could listen on each of the TCP ports at an IP address.
func Ports(address string, ports ...uint16) error {
	ip, err := netip.ParseAddr(address)
	if err != nil {
		return err
	}
	for _, port := range ports {
		at := netip.AddrPortFrom(ip.Unmap(), port)
		if err := bind(at); errors.Is(err, syscall.EADDRINUSE) {
			return fmt.Errorf("%s is already in use, probably by another proxy on this host", at)
		} else if err != nil {
			return fmt.Errorf("cannot listen on %s: %w", at, err)
		}
	}
	return nil
}

// bind briefly binds a TCP socket to an address. The socket does not listen, so it conflicts only with real
// listeners, and not with a concurrent check or with a proxy that is just starting.
func bind(at netip.AddrPort) error {
	family, address := syscall.AF_INET6, syscall.Sockaddr(&syscall.SockaddrInet6{Addr: at.Addr().As16(), Port: int(at.Port())})
	if at.Addr().Is4() {
		family, address = syscall.AF_INET, &syscall.SockaddrInet4{Addr: at.Addr().As4(), Port: int(at.Port())}
	}
	fd, err := syscall.Socket(family, syscall.SOCK_STREAM, 0)
	if err != nil {
		return err
	}
	defer syscall.Close(fd)
	syscall.CloseOnExec(fd)
	if err := syscall.SetsockoptInt(fd, syscall.SOL_SOCKET, syscall.SO_REUSEADDR, 1); err != nil {
		return err
	}
	return syscall.Bind(fd, address)
}

// SocketPath returns an error unless Envoy accepts path as the address of a Unix socket.
func SocketPath(path string) error {
	if !filepath.IsAbs(path) || len(path) > maxSocket {
		return fmt.Errorf("socket %q must be an absolute path of at most %d bytes", path, maxSocket)
	}
	return nil
}

// SettingError adds the name of a setting and a fix to err. It returns nil if err is nil.
func SettingError(setting string, err error, fix string) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%s: %w; %s", setting, err, fix)
}
