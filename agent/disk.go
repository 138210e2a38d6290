package agent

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
	// diskCheck is how often the agent checks the free space and retries failed writes.
	diskCheck = 2 * time.Second
	// diskReminder is how often the agent repeats its log message while it cannot write.
	diskReminder = 10 * time.Minute
)

// DiskStatus describes why a running agent cannot write to its data directory.
type DiskStatus struct {
	Error   string    `json:"error"`
	Since   time.Time `json:"since"`
	Unsaved []string  `json:"unsaved,omitempty"` // files whose current content exists only in memory
}

// The disk type writes the files in an agent's data directory. A failed write does not stop the agent, which
// works from memory. The file keeps its previous content, and the write is retried until it succeeds.
type disk struct {
	dir
	log *slog.Logger
	now func() time.Time

	mu      sync.Mutex        // guards the following fields, and serializes writes
	pending map[string][]byte // unsaved content by path; nil content removes the file
	err     error             // why the directory is not writable, or nil
	since   time.Time         // when err was first set
	logged  time.Time         // when err was last logged
}

func newDisk(d dir, log *slog.Logger, now func() time.Time) *disk {
	return &disk{dir: d, log: log, now: now, pending: map[string][]byte{}}
}

// isDiskProblem reports whether err means that a file system is full or read-only.
func isDiskProblem(err error) bool { return files.IsFull(err) || errors.Is(err, syscall.EROFS) }

// String returns the path of the data directory.
func (k *disk) String() string { return string(k.dir) }

// save writes the instance to disk. It returns an error only if the instance cannot be encoded.
func (k *disk) save(in *instance) error {
	svid, svidErr := in.SVID.PEM()
	node, nodeErr := in.Node.PEM()
	r, recordErr := encodeJSON(in.record)
	if err := errors.Join(svidErr, nodeErr, recordErr); err != nil {
		return err
	}
	k.write(map[string][]byte{k.roots(): identity.EncodePEM(in.Roots), k.svid(): svid.Reveal(), k.node(): node.Reveal(), k.record(): r})
	return nil
}

// saveRecord is like save, but writes only the instance's registration.
func (k *disk) saveRecord(r record) error { return k.saveJSON(k.record(), r) }

// saveJSON writes a value to a file. It returns an error only if the value cannot be encoded.
func (k *disk) saveJSON(path string, value any) error {
	raw, err := encodeJSON(value)
	if err == nil {
		k.writeFile(path, raw)
	}
	return err
}

func encodeJSON(value any) ([]byte, error) {
	raw, err := json.MarshalIndent(value, "", "  ")
	return append(raw, '\n'), err
}

// finishEnrollment removes the pending enrollment as soon as the instance is saved. Until then, a restarted
// agent needs that file to repeat the enrollment with the same join token.
func (k *disk) finishEnrollment() { k.writeFile(k.enrolling(), nil) }

// writeFile replaces a file's content, and reports whether the content is now on disk.
func (k *disk) writeFile(path string, content []byte) (saved bool) {
	return !slices.Contains(k.write(map[string][]byte{path: content}), path)
}

// write replaces the contents of files, and returns the paths of all files that are not saved yet.
func (k *disk) write(contents map[string][]byte) (unsaved []string) {
	k.mu.Lock()
	defer k.mu.Unlock()
	maps.Copy(k.pending, contents)
	// The instance's files are written in this order, and none is written before its predecessors, because
	// agent.json marks the directory as complete.
	ordered := []string{k.roots(), k.svid(), k.node(), k.record(), k.enrolling()}
	for _, path := range ordered {
		if _, ok := k.pending[path]; ok && path == k.node() {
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
func (k *disk) flush(path string) bool {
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
		if content == nil || !files.IsFull(err) || replaceFromReserve(k.reserve(), path, content) != nil {
			return false
		}
	}
	delete(k.pending, path)
	return true
}

// fail records and logs that the directory is not writable. The caller must hold k.mu.
func (k *disk) fail(err error) {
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

// run retries failed writes until ctx is canceled.
func (k *disk) run(ctx context.Context) error {
	defer k.write(nil) // the last chance to save
	for wait.Sleep(ctx, diskCheck) == nil {
		if free, err := (files.OS{}).Free(k.String()); k.status() != nil || err == nil && free < preflight.RoomBytes {
			k.check()
		}
	}
	return nil
}

// check writes any unsaved files, and then tests whether the directory is writable.
func (k *disk) check() {
	k.write(nil)
	k.mu.Lock()
	defer k.mu.Unlock()
	err := preflight.Room(k.String())
	if err == nil {
		err = createReserve(k.reserve())
	}
	if err != nil {
		k.fail(err)
	} else if k.err != nil && len(k.pending) == 0 {
		k.err = nil
		k.log.Info("the data directory is writable again", "directory", k.String())
	}
}

// status returns nil if the directory is writable and all files are saved.
func (k *disk) status() *DiskStatus {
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
