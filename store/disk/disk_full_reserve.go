package disk

import (
	"errors"
	"io/fs"
	"log/slog"
	"path/filepath"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/ztmesh/ztmesh/internal/disk/files"
)

// Reserve is a file system that sets aside disk space in a reserve file. The space lets renewals, removals,
// Blocks and elections continue when the disk is full. Reserve behaves as follows:
//   - While the free space is smaller than the reserve, the disk is considered full. The store then rejects
//     entries that would increase the size of the state.
//   - When the free space is almost exhausted, Reserve removes the reserve file.
//   - When a write fails for lack of space, Reserve removes the reserve file and retries the write.
//   - When the free space reaches twice the size of the reserve, Reserve recreates the file. The disk then
//     stops being considered full.
type Reserve struct {
	files.System
	dir  string
	size uint64 // if 0, there is no reserve and the disk is never considered full
	log  *slog.Logger

	mu     sync.Mutex // guards the fields below; not held during writes
	exists bool       // whether the reserve file exists
	full   bool
}

const reserveName = "reserve"

// MaxReserve returns the size of the largest usable reserve for the file system that contains the given
// directory. The directory does not have to exist yet. With a larger reserve, the disk would always be
// considered full.
func MaxReserve(dir string) (uint64, error) {
	var st unix.Statfs_t
	err := unix.Statfs(dir, &st)
	if parent := filepath.Dir(dir); errors.Is(err, fs.ErrNotExist) && parent != dir {
		return MaxReserve(parent)
	}
	if err != nil {
		return 0, &fs.PathError{Op: "statfs", Path: dir, Err: err}
	}
	return (uint64(st.Blocks) - uint64(st.Bfree) + uint64(st.Bavail)) * uint64(st.Bsize) / 2, nil
}

// NewReserve wraps a file system so that it reserves the given number of bytes in dir.
func NewReserve(system files.System, dir string, size uint64, log *slog.Logger) (*Reserve, error) {
	r := &Reserve{System: system, dir: dir, size: size, log: log}
	var err error
	if r.exists, err = files.Exists(system, dir, reserveName); err != nil {
		return nil, err
	}
	if size == 0 && r.exists {
		return r, r.remove()
	}
	return r, r.Check()
}

// Check compares the free space with the size of the reserve, and creates or removes the reserve file
// accordingly.
func (r *Reserve) Check() error {
	if r.size == 0 {
		return nil
	}
	free, err := r.Free(r.dir)
	if err != nil {
		return err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	was := r.full
	switch {
	case r.exists && free >= r.size:
		r.full = false
	case !r.exists && free >= 2*r.size:
		if err := r.create(); err != nil && !files.IsFull(err) {
			return err
		}
		r.full = !r.exists
	default:
		r.full = true
		if r.exists && free < r.size/8 {
			if err := r.remove(); err != nil {
				return err
			}
		}
	}
	switch {
	case r.full && !was:
		r.log.Error("the disk is nearly full: changes are refused until there is room", "directory", r.dir, "free", free, "needed", r.size)
	case was && !r.full:
		r.log.Warn("the disk has room again", "directory", r.dir, "free", free)
	}
	return nil
}

// create creates the reserve file. The caller must hold mu.
func (r *Reserve) create() error {
	name := filepath.Join(r.dir, reserveName)
	f, err := r.System.Create(name)
	if err != nil {
		return err
	}
	err = errors.Join(f.Allocate(int64(r.size)), f.Close())
	if err != nil {
		return errors.Join(err, r.System.Remove(name))
	}
	r.exists = true
	return nil
}

// remove removes the reserve file. The caller must hold mu or have exclusive access to r.
func (r *Reserve) remove() error {
	if err := r.System.Remove(filepath.Join(r.dir, reserveName)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	r.exists = false
	return nil
}

// Full reports whether the disk is considered full.
func (r *Reserve) Full() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.full
}

// madeRoom removes the reserve file if err means that the disk is full. It reports whether that freed any
// space, in which case the caller should retry the write.
func (r *Reserve) madeRoom(err error) bool {
	if !files.IsFull(err) || r.size == 0 {
		return false
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	existed := r.exists
	if !r.full {
		r.full = true
		r.log.Error("the disk is full: changes are refused until there is room", "directory", r.dir, "error", err)
	}
	if err := r.remove(); err != nil {
		r.log.Error("the reserve cannot be removed", "error", err)
		return false
	}
	return existed
}

// Create implements files.System.
func (r *Reserve) Create(name string) (files.File, error) {
	f, err := r.System.Create(name)
	if r.madeRoom(err) {
		f, err = r.System.Create(name)
	}
	if err != nil {
		return nil, err
	}
	return reservedFile{f, r}, nil
}

// Open implements files.System.
func (r *Reserve) Open(name string) (files.File, error) {
	f, err := r.System.Open(name)
	if err != nil {
		return nil, err
	}
	return reservedFile{f, r}, nil
}

type reservedFile struct {
	files.File
	reserve *Reserve
}

// WriteAt implements files.File. If the write fails for lack of space, WriteAt frees space by removing the
// reserve file, and retries once. Retrying a write is safe, unlike retrying an fsync: after a failed fsync,
// the kernel may already have dropped the unwritten data.
func (f reservedFile) WriteAt(b []byte, at int64) (int, error) {
	n, err := f.File.WriteAt(b, at)
	if f.reserve.madeRoom(err) {
		return f.File.WriteAt(b, at)
	}
	return n, err
}

// Allocate implements files.File.
func (f reservedFile) Allocate(size int64) error {
	err := f.File.Allocate(size)
	if f.reserve.madeRoom(err) {
		return f.File.Allocate(size)
	}
	return err
}
