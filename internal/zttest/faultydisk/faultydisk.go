// Package faultydisk is an in-memory file system that simulates disk faults: a power failure in the middle of
// a write, a failed sync, a full disk, and corrupted bytes.
//
// For each sector, it tracks both the data that the process sees and the data that is durable. After a power
// failure, the disk can be in any state that POSIX allows. A sector that was written without Sync may be
// stored completely, partially or not at all. A directory entry that was changed without SyncDir may have
// either its old or its new value.
package faultydisk

import (
	"bytes"
	"errors"
	"io"
	"io/fs"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/ztmesh/ztmesh/internal/disk/files"
)

// Disk implements files.System. While the disk is in use, change its exported fields only from within
// Arrange.
type Disk struct {
	PowerCutAt int   // the number of the operation at which the power fails, starting at 1; 0 means never
	FailSync   int   // if n > 0, the nth sync from now fails with EIO
	ShortWrite int   // if n > 0, the nth write from now is partial and fails with EIO
	Room       int64 // free space in bytes; negative means unlimited

	mu      sync.Mutex // guards all fields and all inodes
	rand    *rand.Rand
	names   map[string]*inode // the directory entries that the process sees
	durable map[string]*inode
	dirs    map[string]bool
	changes []change // directory changes that are not durable yet
	locked  map[string]bool
	ops     int  // the number of writes, syncs and directory changes so far
	dead    bool // whether the power has failed
}

type inode struct {
	seen    []byte
	durable []byte
	dirty   map[int]bool // the sectors in which the seen data may differ from the durable data
	taken   int64        // the space allocated to the file
}

// A change is an update to a directory entry. If the field named "to" is nil, the entry was removed.
type change struct {
	dir, name string
	to        *inode
	also      string // for a rename, the old name, which is removed atomically
}

// SectorBytes is the size of a sector.
const SectorBytes = 512

// ErrPower is the error that operations return after the power has failed.
var ErrPower = errors.New("the power has failed")

var _ files.System = (*Disk)(nil)

// New returns an empty disk.
func New(r *rand.Rand) *Disk {
	return &Disk{
		rand: r, names: map[string]*inode{}, durable: map[string]*inode{},
		dirs: map[string]bool{}, locked: map[string]bool{}, Room: -1,
	}
}

// op counts an operation, and returns ErrPower once the power has failed. The caller holds mu.
func (f *Disk) op() error {
	f.ops++
	if f.PowerCutAt > 0 && f.ops >= f.PowerCutAt {
		f.dead = true
	}
	if f.dead {
		return ErrPower
	}
	return nil
}

// Cut simulates a power failure and returns the disk as it appears after a reboot.
func (f *Disk) Cut() *Disk {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.dead = true
	next := New(f.rand)
	next.dirs = f.dirs
	names := f.durable
	for _, c := range f.changes {
		if f.rand.IntN(2) == 0 {
			continue
		}
		apply := func(name string, to *inode) {
			if to == nil {
				delete(names, name)
			} else {
				names[name] = to
			}
		}
		apply(c.name, c.to)
		if c.also != "" {
			apply(c.also, nil)
		}
	}
	for _, name := range sortedNames(names) {
		b := names[name].afterCut(f.rand)
		next.names[name] = &inode{seen: b, durable: bytes.Clone(b), dirty: map[int]bool{}}
		next.durable[name] = next.names[name]
	}
	return next
}

// Restart simulates a process exit without a power failure, and returns the disk as the next process sees it.
func (f *Disk) Restart() *Disk {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.dead = true
	next := New(f.rand)
	next.names, next.durable, next.dirs, next.changes = f.names, f.durable, f.dirs, f.changes
	return next
}

func (n *inode) afterCut(r *rand.Rand) []byte {
	b := bytes.Clone(n.durable)
	if len(n.seen) > len(b) && r.IntN(2) == 0 {
		b = append(b, make([]byte, len(n.seen)-len(b))...)
	}
	for _, i := range slices.Sorted(func(yield func(int) bool) {
		for i := range n.dirty {
			if !yield(i) {
				return
			}
		}
	}) {
		from, to := i*SectorBytes, min((i+1)*SectorBytes, len(n.seen))
		switch r.IntN(4) {
		case 0, 1: // the sector is lost
			continue
		case 2: // the sector is partially written
			if to > from {
				to = from + r.IntN(to-from)
			}
		}
		if to > len(b) {
			b = append(b, make([]byte, to-len(b))...)
		}
		if from < to {
			copy(b[from:to], n.seen[from:to])
		}
	}
	return b
}

func sortedNames[V any](m map[string]V) []string {
	keys := make([]string, 0, len(m))
	for k := range m {
		keys = append(keys, k)
	}
	slices.Sort(keys)
	return keys
}

func (f *Disk) Open(name string) (files.File, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.dead {
		return nil, ErrPower
	}
	n := f.names[name]
	if n == nil {
		return nil, &fs.PathError{Op: "open", Path: name, Err: fs.ErrNotExist}
	}
	return &file{f, n, name, false}, nil
}

func (f *Disk) Create(name string) (files.File, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if err := f.op(); err != nil {
		return nil, err
	}
	if !f.dirs[filepath.Dir(name)] {
		return nil, &fs.PathError{Op: "create", Path: name, Err: fs.ErrNotExist}
	}
	if f.Room == 0 {
		return nil, &fs.PathError{Op: "create", Path: name, Err: unix.ENOSPC}
	}
	n := &inode{dirty: map[int]bool{}}
	f.set(change{dir: filepath.Dir(name), name: name, to: n})
	return &file{f, n, name, false}, nil
}

// set changes a directory entry. The caller holds mu.
func (f *Disk) set(c change) {
	if c.to == nil {
		delete(f.names, c.name)
	} else {
		f.names[c.name] = c.to
	}
	if c.also != "" {
		delete(f.names, c.also)
	}
	f.changes = append(f.changes, c)
}

func (f *Disk) List(dir string) ([]string, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.dead {
		return nil, ErrPower
	}
	if !f.dirs[dir] {
		return nil, &fs.PathError{Op: "list", Path: dir, Err: fs.ErrNotExist}
	}
	var names []string
	for name := range f.names {
		if filepath.Dir(name) == dir {
			names = append(names, filepath.Base(name))
		}
	}
	for d := range f.dirs {
		if filepath.Dir(d) == dir && d != dir {
			names = append(names, filepath.Base(d))
		}
	}
	slices.Sort(names)
	return names, nil
}

// MakeDir creates a directory. The simulated disk treats a new directory as durable immediately. Losing a
// directory is not worth simulating, because a program would simply create it again.
func (f *Disk) MakeDir(dir string) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	for ; !f.dirs[dir]; dir = filepath.Dir(dir) {
		f.dirs[dir] = true
	}
	return nil
}

func (f *Disk) Rename(from, to string) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if err := f.op(); err != nil {
		return err
	}
	n := f.names[from]
	if n == nil {
		return &fs.PathError{Op: "rename", Path: from, Err: fs.ErrNotExist}
	}
	f.set(change{dir: filepath.Dir(to), name: to, to: n, also: from})
	return nil
}

func (f *Disk) Remove(name string) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if err := f.op(); err != nil {
		return err
	}
	n := f.names[name]
	if n == nil {
		return &fs.PathError{Op: "remove", Path: name, Err: fs.ErrNotExist}
	}
	if f.Room >= 0 {
		f.Room += n.taken
	}
	f.set(change{dir: filepath.Dir(name), name: name})
	return nil
}

func (f *Disk) SyncDir(dir string) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if err := f.sync(); err != nil {
		return err
	}
	f.changes = slices.DeleteFunc(f.changes, func(c change) bool {
		if c.dir != dir {
			return false
		}
		if c.to == nil {
			delete(f.durable, c.name)
		} else {
			f.durable[c.name] = c.to
		}
		if c.also != "" {
			delete(f.durable, c.also)
		}
		return true
	})
	return nil
}

// sync counts one sync. The caller holds mu.
func (f *Disk) sync() error {
	if err := f.op(); err != nil {
		return err
	}
	if f.FailSync > 0 {
		if f.FailSync--; f.FailSync == 0 {
			return unix.EIO
		}
	}
	return nil
}

func (f *Disk) Lock(name string) (io.Closer, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.locked[name] {
		return nil, files.ErrLocked
	}
	f.locked[name] = true
	return closer(func() error {
		f.mu.Lock()
		defer f.mu.Unlock()
		delete(f.locked, name)
		return nil
	}), nil
}

type closer func() error

func (c closer) Close() error { return c() }

func (f *Disk) Free(string) (uint64, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.Room < 0 {
		return 1 << 40, nil
	}
	return uint64(f.Room), nil
}

// Arrange calls the given function while holding the disk's lock, so that the function can safely configure
// faults.
func (f *Disk) Arrange(change func(*Disk)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	change(f)
}

// allocate assigns disk space to a file. The caller holds mu.
func (f *Disk) allocate(n *inode, bytes int64) {
	n.taken += bytes
	if f.Room >= 0 {
		f.Room -= bytes
	}
}

// Ops returns the number of writes, syncs and directory changes so far.
func (f *Disk) Ops() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.ops
}

// Names returns the names of all files that end with a suffix, sorted.
func (f *Disk) Names(suffix string) []string {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.DeleteFunc(sortedNames(f.names), func(name string) bool { return !strings.HasSuffix(name, suffix) })
}

// Content returns a copy of a file's content, or nil if the file does not exist.
func (f *Disk) Content(name string) []byte {
	f.mu.Lock()
	defer f.mu.Unlock()
	if n := f.names[name]; n != nil {
		return append([]byte{}, n.seen...)
	}
	return nil
}

// Change replaces the content of a file to simulate corruption. It creates the file if it does not exist.
func (f *Disk) Change(name string, change func([]byte) []byte) {
	b := change(f.Content(name))
	f.mu.Lock()
	defer f.mu.Unlock()
	n := f.names[name]
	if n == nil {
		n = &inode{}
		f.names[name], f.durable[name] = n, n
	}
	n.seen, n.durable, n.dirty = b, bytes.Clone(b), map[int]bool{}
}

// Lose deletes a file to simulate its loss.
func (f *Disk) Lose(name string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	delete(f.names, name)
	delete(f.durable, name)
}

// Copy returns a copy of the disk as the process sees it.
func (f *Disk) Copy() *Disk {
	f.mu.Lock()
	defer f.mu.Unlock()
	next := New(f.rand)
	next.dirs = f.dirs
	for name, n := range f.names {
		next.names[name] = &inode{seen: bytes.Clone(n.seen), durable: bytes.Clone(n.seen), dirty: map[int]bool{}}
		next.durable[name] = next.names[name]
	}
	return next
}

type file struct {
	fs     *Disk
	n      *inode
	name   string
	closed bool
}

// ReadAt keeps working after a simulated power failure. The process is considered dead at that point, but its
// reads are harmless.
func (h *file) ReadAt(b []byte, at int64) (int, error) {
	h.fs.mu.Lock()
	defer h.fs.mu.Unlock()
	switch {
	case h.closed:
		return 0, fs.ErrClosed
	case at >= int64(len(h.n.seen)):
		return 0, io.EOF
	}
	n := copy(b, h.n.seen[at:])
	if n < len(b) {
		return n, io.EOF
	}
	return n, nil
}

func (h *file) WriteAt(b []byte, at int64) (int, error) {
	h.fs.mu.Lock()
	defer h.fs.mu.Unlock()
	if h.closed {
		return 0, fs.ErrClosed
	}
	died := h.fs.op()
	if died != nil && h.fs.ops != h.fs.PowerCutAt {
		return 0, died
	}
	if died != nil && len(b) > 0 { // the power fails in the middle of this write
		b = b[:h.fs.rand.IntN(len(b))]
	}
	var short error
	if h.fs.ShortWrite > 0 {
		if h.fs.ShortWrite--; h.fs.ShortWrite == 0 {
			b, short = b[:len(b)/2], unix.EIO
		}
	}
	end := at + int64(len(b))
	if more := end - max(h.n.taken, int64(len(h.n.seen))); more > 0 {
		if h.fs.Room >= 0 && more > h.fs.Room {
			end -= more - h.fs.Room
			b, short = b[:max(0, end-at)], unix.ENOSPC
			more = h.fs.Room
		}
		h.fs.allocate(h.n, more)
	}
	if end > int64(len(h.n.seen)) {
		h.n.seen = append(h.n.seen, make([]byte, end-int64(len(h.n.seen)))...)
	}
	copy(h.n.seen[at:], b)
	for i := at / SectorBytes; i*SectorBytes < end; i++ {
		h.n.dirty[int(i)] = true
	}
	return len(b), errors.Join(died, short)
}

func (h *file) Close() error {
	h.fs.mu.Lock()
	defer h.fs.mu.Unlock()
	if h.closed {
		return fs.ErrClosed
	}
	h.closed = true
	return nil
}

func (h *file) Size() (int64, error) {
	h.fs.mu.Lock()
	defer h.fs.mu.Unlock()
	if h.fs.dead {
		return 0, ErrPower
	}
	return int64(len(h.n.seen)), nil
}

func (h *file) Allocate(size int64) error {
	h.fs.mu.Lock()
	defer h.fs.mu.Unlock()
	if err := h.fs.op(); err != nil {
		return err
	}
	if h.fs.Room >= 0 && size > h.fs.Room {
		return unix.ENOSPC
	}
	h.fs.allocate(h.n, size)
	if more := size - int64(len(h.n.seen)); more > 0 {
		h.n.seen = append(h.n.seen, make([]byte, more)...)
	}
	return nil
}

func (h *file) Truncate(size int64) error {
	h.fs.mu.Lock()
	defer h.fs.mu.Unlock()
	if err := h.fs.op(); err != nil {
		return err
	}
	if size < int64(len(h.n.seen)) {
		h.n.seen = h.n.seen[:size:size]
		h.n.durable = h.n.durable[:min(size, int64(len(h.n.durable)))]
		for i := range h.n.dirty {
			if int64(i)*SectorBytes >= size {
				delete(h.n.dirty, i)
			}
		}
	}
	return nil
}

// Sync marks the pages as clean even when the sync fails, as Linux does. A second call therefore succeeds
// without writing those pages.
func (h *file) Sync() error {
	h.fs.mu.Lock()
	defer h.fs.mu.Unlock()
	err := h.fs.sync()
	switch {
	case errors.Is(err, unix.EIO):
		clear(h.n.dirty)
		return err
	case err != nil:
		return err
	}
	if more := len(h.n.seen) - len(h.n.durable); more > 0 {
		h.n.durable = append(h.n.durable, make([]byte, more)...)
	}
	for i := range h.n.dirty {
		from := i * SectorBytes
		copy(h.n.durable[from:], h.n.seen[from:min(from+SectorBytes, len(h.n.seen))])
	}
	clear(h.n.dirty)
	return nil
}
