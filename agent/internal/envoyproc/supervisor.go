// Package envoyproc runs the Envoy process and queries it. A Supervisor starts Envoy without the agent's privileges and
// restarts it. An Admin reads and changes Envoy's state through the admin interface, and a Resetter resets connections.
package envoyproc

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"os/exec"
	"runtime"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/ztmesh/ztmesh/internal/preflight"
	"github.com/ztmesh/ztmesh/internal/util/wait"
)

const (
	firstRestart = 250 * time.Millisecond
	maxRestart   = 30 * time.Second
	// stableRun is the minimum duration of a healthy Envoy run. A run that lasts this long resets the restart
	// backoff.
	stableRun = time.Minute
)

const envoyFix = preflight.GetEnvoy + " and install it on the PATH as envoy, or set envoy to the path of a supported Envoy executable"

// Options configures a Supervisor.
type Options struct {
	Path        string        // the executable's path, or a name to look up in PATH
	Concurrency int           // worker threads; 0 means one per CPU
	MaxHeap     uint64        // only logged, because the bootstrap configuration sets the limit
	LogLevel    string        // Envoy's log level
	Output      io.Writer     // receives Envoy's log and access log; nil discards them
	Grace       time.Duration // delay between SIGTERM and SIGKILL

	// Envoy must still be able to use these paths after it has lost the agent's privileges.
	DataDir, PublicRoots, SPIRESocket string

	Logger *slog.Logger
	Now    func() time.Time
}

// Supervisor keeps an Envoy process running.
type Supervisor struct {
	options Options
	binary  string
	log     *slog.Logger
	now     func() time.Time
	exited  func() // if set, called each time Envoy has exited
	// restarts counts the times that Envoy has exited or failed to start while the agent was running.
	restarts atomic.Uint64
	pid      atomic.Int64 // of the most recent process
}

// NewSupervisor returns an error if it cannot find the executable. It does not start Envoy.
func NewSupervisor(o Options) (*Supervisor, error) {
	binary, err := exec.LookPath(o.Path)
	if err != nil {
		return nil, preflight.SettingError("envoy", err, envoyFix+"; to start Envoy yourself, set no-envoy")
	}
	return &Supervisor{options: o, binary: binary, log: o.Logger, now: o.Now}, nil
}

// CheckExecutable returns an error that includes a fix unless the executable is a supported version of Envoy.
func (s *Supervisor) CheckExecutable(ctx context.Context) error {
	return preflight.SettingError("envoy", preflight.Envoy(ctx, s.binary, s.runToEnd), envoyFix)
}

// OnExit sets the function that is called each time Envoy has exited. It must be called before Run.
func (s *Supervisor) OnExit(f func()) { s.exited = f }

// Restarts returns how often Envoy has exited or failed to start while the agent was running.
func (s *Supervisor) Restarts() uint64 { return s.restarts.Load() }

// PID returns the ID of the most recent Envoy process, or 0 before the first start.
func (s *Supervisor) PID() int { return int(s.pid.Load()) }

// Run restarts Envoy whenever it exits, until ctx is canceled. It returns after the last process has exited.
// The prepare function runs before each start and returns the arguments for the bootstrap configuration.
func (s *Supervisor) Run(ctx context.Context, prepare func() ([]string, error)) {
	backoff := wait.Backoff{First: firstRestart, Max: maxRestart}
	for {
		started := s.now()
		bootstrap, err := prepare()
		if err == nil {
			err = s.runOnce(ctx, bootstrap)
		}
		if s.exited != nil {
			s.exited()
		}
		if ctx.Err() != nil {
			return
		}
		if s.now().Sub(started) >= stableRun {
			backoff.Reset()
		}
		s.restarts.Add(1)
		pause := backoff.Next()
		s.log.Error("envoy ended", "error", err, "restart_in", pause)
		if wait.Sleep(ctx, pause) != nil {
			return
		}
	}
}

// runOnce runs Envoy and returns an error that describes how it exited. If ctx is canceled, runOnce sends
// SIGTERM, kills the process after the grace period, and returns nil.
func (s *Supervisor) runOnce(ctx context.Context, bootstrap []string) error {
	cmd := exec.Command(s.binary, append(bootstrap, s.args()...)...)
	cmd.Stdout, cmd.Stderr = s.options.Output, s.options.Output
	cmd.WaitDelay = time.Second
	exited, err := s.start(cmd)
	if err != nil {
		return err
	}
	s.pid.Store(int64(cmd.Process.Pid))
	s.log.Info("envoy started", "pid", cmd.Process.Pid, "max_heap_bytes", s.options.MaxHeap)
	select {
	case err := <-exited:
		if err == nil {
			err = errors.New("exit status 0")
		}
		return err
	case <-ctx.Done():
	}
	_ = cmd.Process.Signal(syscall.SIGTERM) // the process may have just exited
	grace := time.NewTimer(s.options.Grace)
	defer grace.Stop()
	select {
	case <-exited: // The exit status is irrelevant after SIGTERM.
	case <-grace.C:
		s.log.Warn("envoy does not stop, killing it", "pid", cmd.Process.Pid)
		_ = cmd.Process.Kill()
		<-exited
	}
	return nil
}

// start starts cmd without the agent's privileges. The returned channel delivers the result of cmd.Wait.
func (s *Supervisor) start(cmd *exec.Cmd) (<-chan error, error) {
	cmd.Env = envoyEnvironment(cmd.Path)
	cmd.SysProcAttr = processAttributes()
	started, exited := make(chan error, 1), make(chan error, 1)
	// A process inherits its privileges from the thread that starts it. With Pdeathsig, the kernel also kills
	// the process when that thread exits, so the thread must wait for the process.
	go onOwnThread(func() {
		joinRootProxyGroup()
		err := s.dropPrivileges()
		if err == nil {
			err = cmd.Start()
		}
		started <- err
		if err == nil {
			exited <- cmd.Wait()
		}
	})
	return exited, <-started
}

// runToEnd is like cmd.Run, but runs cmd without the agent's privileges.
func (s *Supervisor) runToEnd(cmd *exec.Cmd) error {
	exited, err := s.start(cmd)
	if err != nil {
		return err
	}
	return <-exited
}

// onOwnThread runs f on an OS thread that no other goroutine uses afterward. Call it in a new goroutine. The Go
// runtime terminates the thread when that goroutine ends, because the goroutine is still locked to the thread.
func onOwnThread(f func()) {
	runtime.LockOSThread()
	if !onMainThread() {
		f()
		return
	}
	// The main thread cannot terminate, so keep it occupied until another thread has taken over.
	defer runtime.UnlockOSThread()
	moved := make(chan struct{})
	go onOwnThread(func() {
		close(moved)
		f()
	})
	<-moved
}
