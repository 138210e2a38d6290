package zttest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"syscall"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/poll"
)

// Command describes a process to start.
type Command struct {
	Name string // the name used in messages, such as "ztd 1"
	Path string
	Args []string
	Env  []string // the complete environment; nil inherits the current one
	Dir  string   // the working directory; empty inherits the current one
	Log  string   // the file that stdout and stderr are appended to
	// Stdout and Stderr receive the process's output if the Log field is empty. They may be the same writer.
	Stdout, Stderr io.Writer
	Stdin          io.Reader // may be nil
}

// Process is a running command. Its methods may be called from several
// goroutines.
type Process struct {
	name, log string
	cmd       *exec.Cmd
	exit      chan struct{} // closed after Wait has returned
	err       error         // the result of Wait; set before exit is closed
}

// Start runs a command in its own process group. Ctrl-C therefore reaches only the parent program, which can
// then stop its children in order.
func Start(c Command) (*Process, error) {
	p := &Process{name: c.Name, log: c.Log, cmd: exec.Command(c.Path, c.Args...), exit: make(chan struct{})}
	p.cmd.Env, p.cmd.Dir = c.Env, c.Dir
	p.cmd.Stdin, p.cmd.Stdout, p.cmd.Stderr = c.Stdin, c.Stdout, c.Stderr
	if c.Log != "" {
		// Open the log with O_APPEND, so that other processes in the group can reopen it as /dev/stdout.
		log, err := os.OpenFile(c.Log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
		if err != nil {
			return nil, err
		}
		defer log.Close()
		p.cmd.Stdout, p.cmd.Stderr = log, log
	}
	p.cmd.SysProcAttr = processAttributes(c.Path)
	started := make(chan error)
	go p.run(started)
	if err := <-started; err != nil {
		return nil, fmt.Errorf("%s: %w", c.Name, err)
	}
	return p, nil
}

// The run method starts the child process and waits for it to exit. On Linux, the kernel kills the child when
// the OS thread that started it exits. The method therefore locks its goroutine to that thread, which keeps
// the thread alive while the child runs.
func (p *Process) run(started chan<- error) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	err := p.cmd.Start()
	started <- err
	if err == nil {
		p.err = p.cmd.Wait()
		close(p.exit)
	}
}

// Name returns the name of the command.
func (p *Process) Name() string { return p.name }

// PID returns the process ID.
func (p *Process) PID() int { return p.cmd.Process.Pid }

// Log returns the path of the log file.
func (p *Process) Log() string { return p.log }

// Exited returns a channel that is closed when the process has exited.
func (p *Process) Exited() <-chan struct{} { return p.exit }

// Err returns the process's exit error, if any. Call it only after the Exited channel is closed.
func (p *Process) Err() error { return p.err }

// Kill sends SIGKILL to the process, its group and its descendants, and waits for them. For "ztagent run", that includes
// Envoy, as if the host had failed.
func (p *Process) Kill() {
	var descendants []int
	if p.cmd.Process.Signal(syscall.SIGSTOP) == nil { // the process has not exited
		_ = syscall.Kill(-p.PID(), syscall.SIGSTOP) // keeps the group from starting more processes
		descendants = Descendants(p.PID())
	}
	for _, pid := range append(descendants, -p.PID()) {
		_ = syscall.Kill(pid, syscall.SIGKILL) // the process may have just exited
	}
	<-p.exit
	for _, pid := range descendants {
		awaitEnd(pid)
	}
}

// Stop sends SIGTERM and waits for the process to exit. It kills the process if the grace period elapses
// first. It may be called more than once.
func (p *Process) Stop(grace time.Duration) {
	select {
	case <-p.exit:
		return
	default:
	}
	_ = p.cmd.Process.Signal(syscall.SIGTERM)
	t := time.NewTimer(grace)
	defer t.Stop()
	select {
	case <-p.exit:
	case <-t.C:
		p.Kill()
	}
}

// Await polls the given condition function until it returns nil. If the process exits or ctx is done first,
// Await returns a [Failure] that wraps the condition's last error.
func (p *Process) Await(ctx context.Context, what string, done func(context.Context) error) error {
	return poll.Until(ctx, func() error {
		err := done(ctx)
		if err == nil {
			return nil
		}
		select {
		case <-p.exit:
			return poll.Abort(&Failure{p.name + " exited while waiting for " + what, p.log, errors.Join(p.err, err)})
		default:
			return &Failure{p.name + ": gave up waiting for " + what, p.log, err}
		}
	})
}

// Failure is an error that refers to a log file with more details.
type Failure struct {
	What string
	Log  string // the path of the log file
	Err  error
}

func (f *Failure) Error() string { return fmt.Sprintf("%s: %v", f.What, f.Err) }
func (f *Failure) Unwrap() error { return f.Err }

// Tail returns the last lines of a file. If the file cannot be read, Tail returns the error text instead.
func Tail(file string, lines int) string {
	b, err := os.ReadFile(file)
	if err != nil {
		return err.Error()
	}
	all := strings.Split(string(bytes.TrimSpace(b)), "\n")
	return strings.Join(all[max(0, len(all)-lines):], "\n")
}
