package parent

import (
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"
)

// A child is an agent, or a process that checks whether it could replace the agent.
type child struct {
	pid        int
	started    time.Time
	executable *os.File // the file that the process runs
	conn       *net.UnixConn
	messages   chan message // closed when the process has no more messages
	output     *os.File     // the standard error of a check

	ready    bool
	replaced bool    // the parent has asked the agent to detach
	exit     *string // the argument of verbExit, or nil
	timedOut bool
}

type message struct {
	verb, argument string
	fd             int // -1 if no descriptor is attached
}

// executablePath returns the path by which this program was started. Unlike os.Executable, it does not resolve
// symbolic links, so that switching a link selects another release.
func executablePath() (string, error) {
	path, err := exec.LookPath(os.Args[0])
	if err == nil {
		path, err = filepath.Abs(path)
	}
	if err == nil && isSameFile(path, ownExecutable) {
		return path, nil
	}
	return os.Executable()
}

func isSameFile(a, b string) bool {
	first, errA := os.Stat(a)
	second, errB := os.Stat(b)
	return errA == nil && errB == nil && os.SameFile(first, second)
}

// startChild runs an executable with this process's arguments and environment. The child also inherits the descriptors
// that this process has inherited, so that a path such as /dev/fd/3 keeps its meaning.
func startChild(path string, from inheritance) (_ *child, err error) {
	c := &child{started: time.Now(), messages: make(chan message)}
	defer func() {
		if err != nil {
			c.close()
		}
	}()
	if c.executable, err = pin(path); err != nil {
		return nil, err
	}
	files := []uintptr{0, 1, 2}
	if from.Check {
		if c.output, err = memoryFile(); err != nil {
			return nil, err
		}
		files = []uintptr{^uintptr(0), c.output.Fd(), c.output.Fd()} // a check must not consume the agent's input
	}
	pair, err := syscall.Socketpair(syscall.AF_UNIX, syscall.SOCK_SEQPACKET, 0)
	if err != nil {
		return nil, os.NewSyscallError("socketpair", err)
	}
	from.Socket = pair[1]
	defer syscall.Close(from.Socket)
	if c.conn, err = messageConn(pair[0]); err != nil {
		return nil, err
	}
	text, err := json.Marshal(from)
	if err != nil {
		return nil, err
	}
	environment := slices.DeleteFunc(os.Environ(), func(v string) bool { return strings.HasPrefix(v, "NOTIFY_SOCKET=") })
	c.pid, err = syscall.ForkExec(path, os.Args, &syscall.ProcAttr{
		Env: append(environment, variable+"="+string(text)), Files: files, Sys: childAttributes(),
	})
	if err != nil {
		return nil, fmt.Errorf("run %s: %w", path, err)
	}
	go c.receive()
	return c, nil
}

func (c *child) receive() {
	defer close(c.messages)
	buffer, rights := make([]byte, maxMessage), make([]byte, syscall.CmsgSpace(4))
	for {
		n, rightsLength, _, _, err := c.conn.ReadMsgUnix(buffer, rights)
		if err == nil && n == 0 || err != nil && !isReset(err) {
			return
		} else if err != nil {
			continue
		}
		m := message{fd: -1}
		m.verb, m.argument, _ = strings.Cut(string(buffer[:n]), " ")
		if attached, _ := syscall.ParseSocketControlMessage(rights[:rightsLength]); len(attached) > 0 {
			if fds, _ := syscall.ParseUnixRights(&attached[0]); len(fds) > 0 {
				m.fd = fds[0]
			}
		}
		c.messages <- m
	}
}

// isReset reports whether err only means that the child has exited without reading a message. The kernel reports that
// once, before the messages that the child has sent.
func isReset(err error) bool { return errors.Is(err, syscall.ECONNRESET) }

// send sends a message. It fails only if the child has exited, which the parent notices by itself.
func (c *child) send(verb string) { _, _ = c.conn.Write([]byte(verb + " ")) }

// kill does nothing if c is nil. The process ID is still the child's, because only the parent's loop reaps processes.
func (c *child) kill() {
	if c != nil {
		_ = syscall.Kill(c.pid, syscall.SIGKILL)
	}
}

// pending returns the channel of the child's messages, or nil if there is nothing to wait for.
func (c *child) pending() <-chan message {
	if c == nil {
		return nil
	}
	return c.messages
}

func (c *child) close() {
	if c.conn != nil {
		c.conn.Close()
	}
	c.executable.Close()
	c.output.Close()
}

// describe returns how a process has ended.
func describe(status syscall.WaitStatus) string {
	if status.Signaled() {
		return "signal: " + status.Signal().String()
	}
	return fmt.Sprint("exit status ", status.ExitStatus())
}
