// Package envoy runs real Envoy processes for tests and for the demo. It finds the binary and manages a
// process together with its files, log and admin socket. The caller provides the bootstrap configuration. A
// missing binary is an error, so that tests fail instead of being skipped.
//
// A Process is safe for concurrent use. The caller of Start must call Stop.
package envoy

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
)

// ErrNotFound is returned when no Envoy binary can be found.
var ErrNotFound = errors.New("cannot find Envoy; run \"make envoy\", or set ZT_ENVOY to the path of the binary")

// Find returns the path of the Envoy binary. It uses $ZT_ENVOY if that is set. Otherwise it looks for
// .tools/envoy/bin/envoy in the working directory (for a test, the package directory) and its parents.
func Find() (string, error) {
	if p := os.Getenv("ZT_ENVOY"); p != "" {
		if err := executable(p); err != nil {
			return "", fmt.Errorf("ZT_ENVOY: %w", err)
		}
		return p, nil
	}
	dir, err := os.Getwd()
	if err != nil {
		return "", err
	}
	for {
		p := filepath.Join(dir, ".tools", "envoy", "bin", "envoy")
		if executable(p) == nil {
			return p, nil
		}
		up := filepath.Dir(dir)
		if up == dir {
			return "", ErrNotFound
		}
		dir = up
	}
}

func executable(path string) error {
	info, err := os.Stat(path)
	if err != nil {
		return err
	}
	if info.IsDir() || info.Mode()&0o111 == 0 {
		return fmt.Errorf("%s is not executable", path)
	}
	return nil
}

// Config configures one Envoy process.
type Config struct {
	Binary    string    // defaults to the result of Find
	Launcher  []string  // if set, a command and its arguments that run the binary in the same process
	Bootstrap []byte    // JSON
	Dir       string    // an existing directory for the bootstrap file; the caller removes it
	Admin     string    // the admin Unix socket that the bootstrap configures
	Args      []string  // additional arguments
	LogLevel  string    // "warning" if empty
	Output    io.Writer // if set, receives a copy of the stdout and stderr that Log returns
	Stdout    io.Writer // if set, receives stdout, which then does not go to Log or Output
}

// Process is a running Envoy process.
type Process struct {
	*Admin
	process *zttest.Process

	mu  sync.Mutex // guards log
	log bytes.Buffer
}

// Start runs Envoy with one worker thread and with hot restart disabled, so that any number of processes can
// run side by side. It does not wait until Envoy is ready. The process is killed when its parent exits for
// any reason.
func Start(c Config) (*Process, error) {
	if c.Binary == "" {
		var err error
		if c.Binary, err = Find(); err != nil {
			return nil, err
		}
	}
	file := filepath.Join(c.Dir, "bootstrap.json")
	if err := os.WriteFile(file, c.Bootstrap, 0o600); err != nil {
		return nil, err
	}
	level := c.LogLevel
	if level == "" {
		level = "warning"
	}
	args := slices.Concat(c.Launcher, []string{
		c.Binary, "-c", file, "--concurrency", "1", "--disable-hot-restart", "--log-level", level,
	}, c.Args)
	p := &Process{Admin: NewAdmin(c.Admin)}
	var out io.Writer = logWriter{p}
	if c.Output != nil {
		out = io.MultiWriter(out, c.Output)
	}
	stdout := out
	if c.Stdout != nil {
		stdout = c.Stdout
	}
	var err error
	p.process, err = zttest.Start(zttest.Command{Name: "envoy", Path: args[0], Args: args[1:], Stdout: stdout, Stderr: out})
	if err != nil {
		return nil, err
	}
	return p, nil
}

// Validate checks a bootstrap file with "envoy --mode validate". The error contains Envoy's output.
func Validate(ctx context.Context, bootstrapFile string) error {
	bin, err := Find()
	if err != nil {
		return err
	}
	out, err := exec.CommandContext(ctx, bin, "--mode", "validate", "-c", bootstrapFile, "--log-level", "warning").CombinedOutput()
	if err != nil {
		return fmt.Errorf("%w: %s", err, out)
	}
	return nil
}

// logWriter appends to the log of its process.
type logWriter struct{ p *Process }

func (w logWriter) Write(b []byte) (int, error) {
	w.p.mu.Lock()
	defer w.p.mu.Unlock()
	return w.p.log.Write(b)
}

// Log returns everything that Envoy has written so far, including its access log.
func (p *Process) Log() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.log.String()
}

// PID returns the process ID.
func (p *Process) PID() int { return p.process.PID() }

// Exited returns a channel that is closed when the process has exited.
func (p *Process) Exited() <-chan struct{} { return p.process.Exited() }

// Ready waits until Envoy is live and has its listeners. If the process exits or ctx is done first, it
// returns an error that contains the log.
func (p *Process) Ready(ctx context.Context) error {
	return p.Await(ctx, func() bool {
		body, err := p.Get(ctx, "/ready")
		return err == nil && strings.HasPrefix(body, "LIVE")
	})
}

// Await polls the given condition function until it returns true. If the process exits or ctx is done first,
// Await returns an error that contains the process's log.
func (p *Process) Await(ctx context.Context, done func() bool) error {
	err := poll.Until(ctx, func() error {
		if done() {
			return nil
		}
		select {
		case <-p.Exited():
			return poll.Abort(fmt.Errorf("envoy exited: %w", p.process.Err()))
		default:
			return errors.New("gave up waiting for envoy")
		}
	})
	if err != nil {
		return fmt.Errorf("%w\n%s", errors.Join(err, ctx.Err()), p.Log())
	}
	return nil
}

// Stop sends SIGTERM and waits for the process to exit, killing it if the grace period elapses first. It may
// be called more than once. It returns an error only if Envoy had already failed on its own.
func (p *Process) Stop(grace time.Duration) error {
	select {
	case <-p.Exited():
		return p.process.Err()
	default:
		p.process.Stop(grace)
		return nil
	}
}
