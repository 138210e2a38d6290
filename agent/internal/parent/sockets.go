package parent

import (
	"encoding/json"
	"io"
	"io/fs"
	"math"
	"net"
	"os"
	"strings"
	"syscall"
	"time"
)

// Grace is how long an agent that is being replaced keeps working on the requests that it has already accepted. New
// requests wait during that time.
const Grace = 500 * time.Millisecond

// claim returns an inherited file, or nil. The caller must close the file.
func (l *Link) claim(name string) *os.File {
	if l == nil {
		return nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	f := l.held[name]
	if f != nil {
		l.held[name] = nil
	}
	return f
}

// keep hands a copy of a socket or file to the parent.
func (l *Link) keep(name string, file any) {
	conn, ok := file.(syscall.Conn)
	if l == nil || !ok {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if raw, err := conn.SyscallConn(); err == nil { // File.Fd would switch the socket to blocking mode
		_ = raw.Control(func(fd uintptr) { l.send(verbKeep, name, syscall.UnixRights(int(fd))...) }) // fails only if the file is closed
		l.held[name] = nil
	}
}

// drop makes the parent close the files that match.
func (l *Link) drop(match func(name string, unclaimed bool) bool) {
	if l == nil {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	for name, f := range l.held {
		if !match(name, f != nil) {
			continue
		}
		if f != nil {
			shutdown(f)
			f.Close()
		}
		delete(l.held, name)
		l.send(verbDrop, name)
	}
}

// shutdown ends a socket in every process that has a copy. A listener's port is then free at once, although the parent
// closes its copy a moment later.
func shutdown(socket any) {
	if conn, ok := socket.(syscall.Conn); ok {
		if raw, err := conn.SyscallConn(); err == nil {
			_ = raw.Control(func(fd uintptr) { _ = syscall.Shutdown(int(fd), syscall.SHUT_RDWR) }) // fails for other files
		}
	}
}

// Held returns the address of the listener that the parent holds for a role, or "" if there is none.
func Held(role string) string {
	if l := link.Load(); l != nil {
		l.mu.Lock()
		defer l.mu.Unlock()
		for name := range l.held {
			if address, ok := strings.CutPrefix(name, role+" "); ok {
				return address
			}
		}
	}
	return ""
}

// HoldsSockets reports whether this process has a parent that holds sockets in the data directory or its spare.
func HoldsSockets() bool { return Held(controlRole) != "" }

// Listen returns the listener of an earlier agent that had the same role and address. Otherwise, it calls open and
// hands the result to the parent. A role has one listener at a time, and its name must not contain a space.
//
// Closing the listener leaves it open in the parent. The parent removes the file of a Unix socket when it exits.
func Listen(role, address string, open func() (net.Listener, error)) (net.Listener, error) {
	l, name := link.Load(), role+" "+address
	if l == nil {
		return open()
	}
	if f := l.claim(name); f != nil {
		listener, err := net.FileListener(f)
		f.Close()
		if err == nil && isReachable(listener) {
			return listener, nil
		} else if err == nil {
			listener.Close()
		}
	}
	Release(role, nil)
	listener, err := open()
	if err != nil {
		return nil, err
	}
	if unix, ok := listener.(*net.UnixListener); ok {
		unix.SetUnlinkOnClose(false)
	}
	l.keep(name, listener)
	return listener, nil
}

// isReachable reports whether a listener has not lost its file.
func isReachable(l net.Listener) bool {
	address, ok := l.Addr().(*net.UnixAddr)
	if !ok {
		return true
	}
	info, err := os.Lstat(address.Name)
	return err == nil && info.Mode().Type() == fs.ModeSocket
}

// Release ends the listener of a role for good. The second argument is the result of Listen, or nil if this agent has not
// called Listen. The caller must still close it.
func Release(role string, listener net.Listener) {
	if l := link.Load(); l != nil {
		shutdown(listener)
		l.drop(func(name string, _ bool) bool { return strings.HasPrefix(name, role+" ") })
	}
}

// Sockets returns the pair of sockets that an earlier agent has passed to KeepSockets under a name. The caller must close
// the files. The last result is false unless the parent holds both.
func Sockets(name string) (first, second *os.File, ok bool) {
	l := link.Load()
	first, second = l.claim(name+".1"), l.claim(name+".2")
	if first == nil || second == nil {
		first.Close()
		second.Close()
		return nil, nil, false
	}
	return first, second, true
}

// KeepSockets hands two sockets that belong together to the parent.
func KeepSockets(name string, first, second any) {
	link.Load().keep(name+".1", first)
	link.Load().keep(name+".2", second)
}

// Brief returns a name for KeepSockets. The parent closes the sockets with that name if it does not start the next agent
// promptly.
func Brief(name string) string { return briefPrefix + name }

// Own locks the data directory by calling lock, unless the parent holds the lock already. The parent keeps the lock
// between two agents, so that no other program can take the directory. Own then sends the agent's settings, which makes
// the parent responsible for the directory's Envoy.
func Own(s Settings, lock func() (io.Closer, error)) (unlock func(), err error) {
	l := link.Load()
	if f := l.claim(lockName); f != nil {
		unlock = func() { f.Close() }
	} else {
		held, err := lock()
		if err != nil {
			return nil, err
		}
		l.keep(lockName, held)
		unlock = func() {
			if l == nil { // Close would also release the parent's lock
				held.Close()
			}
		}
	}
	if text, err := json.Marshal(s); err == nil && l != nil {
		l.send(verbSettings, string(text))
	}
	return unlock, nil
}

// ServeControl makes the parent accept the requests of Reload and Query on the Unix socket that open creates.
func ServeControl(open func(role string) (net.Listener, error)) error {
	if link.Load() == nil {
		return nil
	}
	listener, err := open(controlRole)
	if err != nil {
		return err
	}
	return listener.Close()
}

// HasRead reports whether an earlier agent has called ReadOnce with a name.
func HasRead(name string) bool { return Held("input-"+name) != "" }

// ReadOnce returns the result of read, for input that can be read only once, such as a pipe. The parent holds the bytes
// in memory, so that later agents receive them too.
func ReadOnce(name string, read func() ([]byte, error)) ([]byte, error) {
	l, name := link.Load(), "input-"+name+" memory"
	if f := l.claim(name); f != nil {
		defer f.Close()
		return io.ReadAll(io.NewSectionReader(f, 0, math.MaxInt64)) // other processes share the file's offset
	}
	content, err := read()
	if err != nil || l == nil {
		return content, err
	}
	if f, err := memoryFile(); err == nil { // on error, only a later agent lacks the input
		defer f.Close()
		if _, err := f.Write(content); err == nil {
			l.keep(name, f)
		}
	}
	return content, nil
}
