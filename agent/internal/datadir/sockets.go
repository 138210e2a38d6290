package datadir

import (
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"syscall"

	"github.com/ztmesh/ztmesh/agent/internal/parent"
	"github.com/ztmesh/ztmesh/internal/preflight"
)

// These are the names of the files that the agent and Envoy need only while they run.
const (
	SDSSocket       = "sds.sock"
	XDSSocket       = "xds.sock"
	AdminSocket     = "envoy-admin.sock"
	TerminateSocket = "envoy-reset.sock"
	ChecksSocket    = "envoy-check.sock" // carries Envoy's own health checks of instances in other networks
	PortalSocket    = "portal.sock"      // serves a gateway's login pages
	ParentSocket    = "parent.sock"      // receives the requests of "ztagent reload"
	BootstrapName   = "bootstrap.json"

	// During an upgrade of Envoy, these names belong to the process that does not serve yet, or that no longer does.
	NewAdminSocket   = "new-admin.sock"
	NewResetSocket   = "new-reset.sock"
	NewChecksSocket  = "new-check.sock"
	NewBootstrapName = "new-bootstrap.json"
	OldAdminSocket   = "old-admin.sock"
	OldResetSocket   = "old-reset.sock"
)

// spareParents lists the directories in which the agent tries to create its spare directory.
var spareParents = []string{"/dev/shm", "/run", "/tmp"}

// RuntimeFiles locates the sockets and the bootstrap configuration. They are normally in the data
// directory. If the data directory is read-only or has no free inodes, they move to a private spare directory
// on another file system. Abstract sockets would need no file system, but they have no permissions, so every
// user could control Envoy's admin interface.
// An Envoy that the agent does not run must be restarted with the new bootstrap configuration after such a move.
type RuntimeFiles struct {
	data Dir
	log  *slog.Logger

	mu    sync.Mutex // guards spare
	spare string     // empty if there is no spare directory
}

// NewRuntimeFiles returns the files of the agent that runs in this process.
func NewRuntimeFiles(d Dir, log *slog.Logger) *RuntimeFiles { return &RuntimeFiles{data: d, log: log} }

// FindRuntimeFiles locates the files of an agent that runs in another process.
func FindRuntimeFiles(d Dir) *RuntimeFiles {
	r := &RuntimeFiles{data: d}
	owners := []uint32{0, uint32(os.Geteuid())}
	if lock, err := lstat(d.lockFile()); err == nil {
		owners = append(owners, lock.Uid)
	}
	if found := r.spareDirs(owners...); len(found) > 0 {
		r.spare = found[0]
	}
	return r
}

func lstat(path string) (*syscall.Stat_t, error) {
	var st syscall.Stat_t
	return &st, syscall.Lstat(path, &st)
}

// sparePattern returns the pattern for the name of the spare directory. The name identifies the data directory
// by its inode, because containers may use the same path for different directories. The name ends with a
// random number, so that other users cannot take the name first.
func (r *RuntimeFiles) sparePattern() (string, error) {
	st, err := lstat(string(r.data) + "/.")
	return fmt.Sprintf("ztagent-%x-%x-*", st.Dev, st.Ino), err
}

// spareDirs returns the data directory's spare directories that belong to one of the given Unix users.
func (r *RuntimeFiles) spareDirs(owners ...uint32) (found []string) {
	pattern, err := r.sparePattern()
	if err != nil {
		return nil
	}
	for _, parent := range spareParents {
		matches, _ := filepath.Glob(filepath.Join(parent, pattern)) // the pattern is valid
		for _, path := range matches {
			if st, err := lstat(path); err == nil && st.Mode == syscall.S_IFDIR|0o700 && slices.Contains(owners, st.Uid) {
				found = append(found, path)
			}
		}
	}
	return found
}

// RemoveSpare removes the spare directory, including any that a killed agent left behind. The caller must have
// locked the data directory.
//
// A parent process keeps its sockets between two agents, so under a parent, RemoveSpare continues to use the directory.
func (r *RuntimeFiles) RemoveSpare() {
	if parent.HoldsSockets() {
		r.KeepSpare()
		return
	}
	for _, path := range r.spareDirs(uint32(os.Geteuid())) {
		os.RemoveAll(path)
	}
}

// KeepSpare continues to use the spare directory of an earlier agent, whose Envoy is still running.
func (r *RuntimeFiles) KeepSpare() {
	r.mu.Lock()
	defer r.mu.Unlock()
	if found := r.spareDirs(uint32(os.Geteuid())); len(found) > 0 {
		r.spare = found[0]
	}
}

// Path returns the current location of the named file.
func (r *RuntimeFiles) Path(name string) string {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.spare != "" {
		if _, err := os.Lstat(filepath.Join(r.spare, name)); err == nil {
			return filepath.Join(r.spare, name)
		}
	}
	return r.data.file(name)
}

// sparePath returns the path of the named file in the spare directory, which it creates if necessary.
func (r *RuntimeFiles) sparePath(name string) (string, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.spare != "" {
		return filepath.Join(r.spare, name), nil
	}
	pattern, err := r.sparePattern()
	if err != nil {
		return "", err
	}
	var errs []error
	for _, parent := range spareParents {
		if r.spare, err = os.MkdirTemp(parent, pattern); err == nil {
			r.log.Warn("the data directory cannot hold the agent's sockets, so they move to another directory", "directory", r.spare)
			return filepath.Join(r.spare, name), nil
		}
		errs = append(errs, err)
	}
	return "", errors.Join(errs...)
}

// Listen listens on the named socket. A socket that has moved to the spare directory stays there.
func (r *RuntimeFiles) Listen(name string) (*net.UnixListener, error) {
	l, err := listenUnix(r.Path(name))
	if err == nil {
		return l, nil
	}
	path, spareErr := r.sparePath(name)
	if spareErr != nil {
		return nil, preflight.SettingError("data-dir", errors.Join(err, spareErr), dataDirFix)
	}
	return listenUnix(path)
}

// ClaimSocket returns a path at which the next Envoy process can create the named socket. It leaves an
// unused socket at the path, which holds an inode until Envoy replaces the socket.
func (r *RuntimeFiles) ClaimSocket(name string) (string, error) {
	l, err := r.Listen(name)
	if err != nil {
		return "", err
	}
	l.SetUnlinkOnClose(false)
	return r.Path(name), l.Close()
}

// IsServing reports whether an agent is running, by checking whether the SDS socket accepts connections. It
// does not test the data directory's lock instead, because holding that lock even briefly could prevent an
// agent from starting.
func (r *RuntimeFiles) IsServing() bool {
	conn, err := net.Dial("unix", r.Path(SDSSocket))
	if err != nil {
		return false
	}
	_ = conn.Close() // nothing was written, so the error is irrelevant
	return true
}

// listenUnix listens on a Unix socket that only its owner can open. It replaces any existing socket, which is
// safe because the caller has locked the data directory.
func listenUnix(path string) (*net.UnixListener, error) {
	if err := removeIfExists(path); err != nil {
		return nil, err
	}
	l, err := net.ListenUnix("unix", &net.UnixAddr{Name: path, Net: "unix"})
	if err != nil {
		return nil, fmt.Errorf("listen for connections from Envoy: %w", err)
	}
	// Until the mode is set, only the agent's check of peer credentials restricts access.
	if err := os.Chmod(path, 0o600); err != nil {
		return nil, errors.Join(err, l.Close())
	}
	return l, nil
}
