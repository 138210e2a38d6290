package datadir

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"maps"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
	"github.com/ztmesh/ztmesh/internal/failpoint"
	"github.com/ztmesh/ztmesh/internal/preflight"
	"github.com/ztmesh/ztmesh/internal/util/wait"
)

const (
	// RetryInterval is how often the agent checks the free space and retries failed writes.
	RetryInterval = 2 * time.Second
	// diskReminder is how often the agent repeats its log message while it cannot write.
	diskReminder = 10 * time.Minute
)

// DiskStatus describes why a running agent cannot write to its data directory.
type DiskStatus struct {
	Error   string    `json:"error"`
	Since   time.Time `json:"since"`
	Unsaved []string  `json:"unsaved,omitempty"` // files whose current content exists only in memory
}

// Disk writes the files in an agent's data directory. A failed write does not stop the agent, which
// works from memory. The file keeps its previous content, and the write is retried until it succeeds.
type Disk struct {
	Dir
	log *slog.Logger
	now func() time.Time

	mu      sync.Mutex        // guards the following fields, and serializes writes
	pending map[string][]byte // unsaved content by path; nil content removes the file
	err     error             // why the directory is not writable, or nil
	since   time.Time         // when err was first set
	logged  time.Time         // when err was last logged
}

// NewDisk returns the writer for a data directory.
func NewDisk(d Dir, log *slog.Logger, now func() time.Time) *Disk {
	return &Disk{Dir: d, log: log, now: now, pending: map[string][]byte{}}
}

// IsFullOrReadOnly reports whether err means that a file system is full or read-only.
func IsFullOrReadOnly(err error) bool { return files.IsFull(err) || errors.Is(err, syscall.EROFS) }

// String returns the path of the data directory.
func (k *Disk) String() string { return string(k.Dir) }

// Save writes the instance to disk. It returns an error only if the instance cannot be encoded.
func (k *Disk) Save(in *Instance) error {
	svid, svidErr := in.SVID.PEM()
	node, nodeErr := in.Node.PEM()
	r, recordErr := encodeJSON(in.Record)
	if err := errors.Join(svidErr, nodeErr, recordErr); err != nil {
		return err
	}
	k.write(map[string][]byte{k.RootsFile(): identity.EncodePEM(in.Roots), k.svidFile(): svid.Reveal(), k.nodeFile(): node.Reveal(), k.RecordFile(): r})
	return nil
}

// SaveRecord is like save, but writes only the instance's registration.
func (k *Disk) SaveRecord(r Record) error { return k.SaveJSON(k.RecordFile(), r) }

// SaveJSON writes a value to a file. It returns an error only if the value cannot be encoded.
func (k *Disk) SaveJSON(path string, value any) error {
	raw, err := encodeJSON(value)
	if err == nil {
		k.WriteFile(path, raw)
	}
	return err
}

func encodeJSON(value any) ([]byte, error) {
	raw, err := json.MarshalIndent(value, "", "  ")
	return append(raw, '\n'), err
}

// FinishEnrollment removes the pending enrollment as soon as the instance is saved. Until then, a restarted
// agent needs that file to repeat the enrollment with the same join token.
func (k *Disk) FinishEnrollment() { k.WriteFile(k.EnrollingFile(), nil) }

// WriteFile replaces a file's content, and reports whether the content is now on disk.
func (k *Disk) WriteFile(path string, content []byte) (saved bool) {
	return !slices.Contains(k.write(map[string][]byte{path: content}), path)
}

// write replaces the contents of files, and returns the paths of all files that are not saved yet.
func (k *Disk) write(contents map[string][]byte) (unsaved []string) {
	k.mu.Lock()
	defer k.mu.Unlock()
	maps.Copy(k.pending, contents)
	// The instance's files are written in this order, and none is written before its predecessors, because
	// agent.json marks the directory as complete.
	ordered := []string{k.RootsFile(), k.svidFile(), k.nodeFile(), k.RecordFile(), k.EnrollingFile()}
	for _, path := range ordered {
		if _, ok := k.pending[path]; ok && path == k.nodeFile() {
			failpoint.Hit("agent.state.half")
		}
		if !k.flush(path) {
			break
		}
	}
	for path := range k.pending {
		if !slices.Contains(ordered, path) {
			k.flush(path)
		}
	}
	return slices.Collect(maps.Keys(k.pending))
}

// flush writes a file's pending content, and reports whether the file is up to date. The caller must hold
// k.mu.
func (k *Disk) flush(path string) bool {
	content, ok := k.pending[path]
	if !ok {
		return true
	}
	var err error
	if content == nil {
		err = removeIfExists(path)
	} else if old, readErr := privatefile.Read(path); readErr != nil || !bytes.Equal(old, content) {
		err = privatefile.Write(path, content)
	}
	if err != nil {
		k.fail(err)
		if content == nil || !files.IsFull(err) || replaceFromReserve(k.reserveFile(), path, content) != nil {
			return false
		}
	}
	delete(k.pending, path)
	return true
}

// fail records and logs that the directory is not writable. The caller must hold k.mu.
func (k *Disk) fail(err error) {
	now := k.now()
	if k.err == nil {
		k.since, k.logged = now, time.Time{}
	}
	k.err = err
	if now.Sub(k.logged) >= diskReminder {
		k.logged = now
		k.log.Error("cannot write to the data directory, so the agent works from memory; free some space or repair the file system",
			"directory", k.String(), "error", err)
	}
}

// Run retries failed writes until ctx is canceled.
func (k *Disk) Run(ctx context.Context) error {
	defer k.write(nil) // the last chance to save
	for wait.Sleep(ctx, RetryInterval) == nil {
		if free, err := (files.OS{}).Free(k.String()); k.Status() != nil || err == nil && free < preflight.RoomBytes {
			k.Check()
		}
	}
	return nil
}

// Check writes any unsaved files, and then tests whether the directory is writable.
func (k *Disk) Check() {
	k.write(nil)
	k.mu.Lock()
	defer k.mu.Unlock()
	err := preflight.Room(k.String())
	if err == nil {
		err = createReserve(k.reserveFile())
	}
	if err != nil {
		k.fail(err)
	} else if k.err != nil && len(k.pending) == 0 {
		k.err = nil
		k.log.Info("the data directory is writable again", "directory", k.String())
	}
}

// Status returns nil if the directory is writable and all files are saved.
func (k *Disk) Status() *DiskStatus {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.err == nil {
		return nil
	}
	out := &DiskStatus{Error: k.err.Error(), Since: k.since}
	for _, path := range slices.Sorted(maps.Keys(k.pending)) {
		if k.pending[path] != nil {
			out.Unsaved = append(out.Unsaved, filepath.Base(path))
		}
	}
	return out
}
