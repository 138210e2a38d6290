package parent

import (
	"os"
	"syscall"
)

// A store holds the agents' files in the parent, by name. The descriptors stay open across exec, so every agent
// inherits them under the same numbers. The parent starts no other programs.
type store map[string]storedFile

type storedFile struct {
	fd   int
	path string      // empty unless the file is a Unix socket with a path
	info os.FileInfo // identifies the socket at path
}

// keep takes over a descriptor.
func (s store) keep(name string, fd int) {
	f := storedFile{fd: fd}
	if address, err := syscall.Getsockname(fd); err == nil {
		if unix, ok := address.(*syscall.SockaddrUnix); ok {
			if f.info, err = os.Lstat(unix.Name); err == nil {
				f.path = unix.Name
			}
		}
	}
	s.drop(func(other string) bool { return other == name })
	inherit(fd)
	s[name] = f
}

// drop closes the files whose names match, and removes their sockets from the file system.
func (s store) drop(match func(name string) bool) {
	for name, f := range s {
		if !match(name) {
			continue
		}
		if now, err := os.Lstat(f.path); err == nil && os.SameFile(now, f.info) {
			_ = os.Remove(f.path) // the next agent replaces a stale socket
		}
		syscall.Close(f.fd)
		delete(s, name)
	}
}

func (s store) descriptors() map[string]int {
	out := map[string]int{}
	for name, f := range s {
		out[name] = f.fd
	}
	return out
}
