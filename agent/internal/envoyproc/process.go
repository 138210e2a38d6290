package envoyproc

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"log/slog"
	"os"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// A Process is a running Envoy, which either this agent or an earlier one has started.
type Process struct {
	Record
	handle  *os.Process
	adopted bool
	exited  chan struct{} // closed when the process has exited
	err     error         // describes how the process exited; valid once exited is closed
	release func()        // stops watching an adopted process
}

// A Record describes an Envoy process. An Envoy that may outlive its agent carries the record in its command line.
// Unlike a file, that record appears and disappears with the process, and needs no disk space.
type Record struct {
	DataDir     string    `json:"dataDir"`
	Inode       string    `json:"inode"` // of the data directory, which a copy or a replacement does not share
	Instance    string    `json:"instance"`
	Started     int64     `json:"started"`               // Unix time in milliseconds
	Wrapper     bool      `json:"wrapper,omitempty"`     // the executable is a script
	Lifeline    [2]uint16 `json:"lifeline,omitzero"`     // see Launch
	Intercepts  bool      `json:"intercepts,omitempty"`  // see Options
	DerivedHeap uint64    `json:"derivedHeap,omitempty"` // see Options
	Verbose     bool      `json:"verbose,omitempty"`     // the log level is debug or trace
	Sockets
	Identity
}

// Sockets holds the names of an Envoy's sockets among the datadir.RuntimeFiles, as of its start.
type Sockets struct {
	AdminSocket string `json:"admin"`
	ResetSocket string `json:"reset,omitempty"` // empty if Envoy has none
}

// Identity holds digests of everything that cannot change while an Envoy runs. It is empty without Options.Upgrade.
type Identity struct {
	Executable string `json:"executable"` // of the file's content
	Arguments  string `json:"arguments"`
	Bootstrap  string `json:"bootstrap"`
}

// A Launch holds what the agent has prepared for a new Envoy.
type Launch struct {
	Instance  string
	Bootstrap []byte
	File      string // contains Bootstrap; empty if the file could not be written
	// Inherited holds the ends of a loopback connection that closes when Envoy exits, and Lifeline holds its ports. The
	// supervisor closes the files.
	Inherited []*os.File
	Lifeline  [2]uint16
	Sockets
}

// recordFlag is the option whose value is the Record. Envoy ignores the option, because hot restart is disabled.
const recordFlag, recordPrefix = "--socket-path", "@ztagent"

// ID tells the processes of one instance apart.
func (r Record) ID() string { return strconv.FormatInt(r.Started, 10) }

// newRecord describes a process that starts now, without the fields that a Launch provides.
func (s *Supervisor) newRecord(executable string, proven *provenExecutable) Record {
	r := Record{DataDir: s.options.DataDir, Started: time.Now().UnixMilli(), Wrapper: proven == nil && isScript(executable)}
	r.Intercepts, r.DerivedHeap = s.options.Intercepts, s.options.DerivedHeap
	r.Verbose = s.options.LogLevel == "debug" || s.options.LogLevel == "trace"
	if proven != nil {
		r.Identity = s.identity(proven.checksum)
	} else if s.upgrades != nil {
		r.Identity = s.identity(checksumOf(executable))
	}
	if info, err := os.Stat(r.DataDir); err == nil {
		r.Inode = inode(info)
	}
	return r
}

// The args method returns the command-line arguments that carry the record.
func (r Record) args() []string {
	raw, _ := json.Marshal(r) // a Record is always valid JSON
	return []string{recordFlag, recordPrefix + string(raw)}
}

// parseRecord returns the record in a command line whose arguments end with null bytes.
func parseRecord(cmdline string) (r Record, ok bool) {
	_, rest, found := strings.Cut(cmdline, "\x00"+recordFlag+"\x00"+recordPrefix)
	raw, _, _ := strings.Cut(rest, "\x00")
	ok = found && json.Unmarshal([]byte(raw), &r) == nil
	return r, ok
}

func digest(s string) string {
	sum := sha256.Sum256([]byte(s))
	return fmt.Sprintf("%x", sum[:8])
}

func inode(info os.FileInfo) string {
	st := info.Sys().(*syscall.Stat_t)
	return fmt.Sprintf("%x-%x", st.Dev, st.Ino)
}

// PID returns the ID of the process.
func (p *Process) PID() int { return p.handle.Pid }

// Exited returns a channel that is closed when the process has exited.
func (p *Process) Exited() <-chan struct{} { return p.exited }

func (p *Process) hasExited() bool {
	select {
	case <-p.exited:
		return true
	default:
		return false
	}
}

// whileRunning returns a context that is also canceled when the process exits.
func (p *Process) whileRunning(ctx context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	go func() {
		defer cancel()
		_ = wait.For(ctx, p.exited) // either result ends the context
	}()
	return ctx, cancel
}

// signal sends a signal to the process. A wrapper script may run Envoy as a child, so its whole group receives the signal.
func (p *Process) signal(sig syscall.Signal) error {
	if p.Wrapper && !p.hasExited() {
		return syscall.Kill(-p.PID(), sig)
	}
	return p.handle.Signal(sig)
}

// Release stops watching the process, which keeps running. The Process must not be used afterward.
func (p *Process) Release() {
	if p.adopted {
		p.release()
	}
}

// Stop sends SIGTERM, kills the process after the grace period, and returns when it has exited. It returns an error
// if the caller may not signal the process.
func (p *Process) Stop(grace time.Duration, log *slog.Logger) error {
	if err := p.signal(syscall.SIGTERM); os.IsPermission(err) { // otherwise, the process has just exited
		return fmt.Errorf("stop Envoy (process %d): %w; run the command as root or as the agent's user", p.PID(), err)
	}
	select {
	case <-p.exited: // The exit status is irrelevant after SIGTERM.
	case <-time.After(grace):
		log.Warn("envoy does not stop, killing it", "pid", p.PID())
		_ = p.signal(syscall.SIGKILL)
		<-p.exited
	}
	return nil
}
