// Package files abstracts the file system for all data that must survive a crash: a server's Raft log,
// snapshots and records. Tests substitute implementations that simulate power loss, false sync results, full
// disks and I/O errors.
//
// Written data is durable once File.Sync returns. A created, renamed or removed directory entry is durable
// once System.SyncDir returns.
package files

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
)

// System is a file system. Its methods take paths as arguments. They return the same errors as the functions
// in package os.
type System interface {
	// Open opens a file for reading and writing.
	Open(name string) (File, error)
	// Create creates an empty file with mode 0600, replacing any existing file.
	Create(name string) (File, error)
	// List returns the sorted names in a directory. It returns fs.ErrNotExist if the directory is missing.
	List(dir string) ([]string, error)
	// MakeDir creates a directory and any missing parents with mode 0700.
	MakeDir(dir string) error
	Rename(from, to string) error
	Remove(name string) error
	SyncDir(dir string) error
	// Lock locks a file. The lock is held until the caller closes the returned Closer or the process exits.
	// Lock returns ErrLocked if another process holds the lock.
	Lock(name string) (io.Closer, error)
	// Free returns the number of bytes available on the file system that contains dir.
	Free(dir string) (uint64, error)
}

// File is an open file.
type File interface {
	io.ReaderAt
	io.WriterAt
	io.Closer
	// Size returns the length in bytes.
	Size() (int64, error)
	// Allocate extends the file to size bytes and reserves the space, so that later writes within that size
	// cannot fail because the disk is full. Unwritten bytes read as zeros.
	Allocate(size int64) error
	// Truncate shortens the file to size bytes.
	Truncate(size int64) error
	// Sync returns once all written data is on disk. After an error, the state of the disk is unknown, even
	// if a later Sync succeeds.
	Sync() error
}

// ErrLocked is returned by Lock when another process holds the lock.
var ErrLocked = errors.New("data directory is in use by another process")

// OS is the operating system's file system.
type OS struct{}

var _ System = OS{}

// Open implements System.
func (OS) Open(name string) (File, error) {
	f, err := os.OpenFile(name, os.O_RDWR, 0)
	if err != nil {
		return nil, err
	}
	return osFile{f}, nil
}

// Create implements System.
func (OS) Create(name string) (File, error) {
	f, err := os.OpenFile(name, os.O_CREATE|os.O_TRUNC|os.O_RDWR, 0o600)
	if err != nil {
		return nil, err
	}
	return osFile{f}, nil
}

// List implements System.
func (OS) List(dir string) ([]string, error) {
	entries, err := os.ReadDir(dir)
	names := make([]string, 0, len(entries))
	for _, e := range entries {
		names = append(names, e.Name())
	}
	return names, err
}

// MakeDir implements System.
func (OS) MakeDir(dir string) error { return os.MkdirAll(dir, 0o700) }

// Rename implements System.
func (OS) Rename(from, to string) error { return os.Rename(from, to) }

// Remove implements System.
func (OS) Remove(name string) error { return os.Remove(name) }

// SyncDir implements System.
func (OS) SyncDir(dir string) error {
	if runtime.GOOS == "windows" { // Windows cannot flush a directory
		return nil
	}
	d, err := os.Open(dir)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}

// Lock implements System.
func (OS) Lock(name string) (io.Closer, error) {
	f, err := os.OpenFile(name, os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, err
	}
	if err := lock(f); err != nil {
		_ = f.Close() // the error is irrelevant, because nothing was written to the file
		if errors.Is(err, errWouldBlock) {
			return nil, ErrLocked
		}
		return nil, fmt.Errorf("lock: %w", err)
	}
	return lockedFile{f}, nil
}

// lockedFile is a file that releases its lock explicitly before closing. Closing alone is not enough, because
// a child process that has just been forked shares the open file and would hold the lock until it calls exec.
type lockedFile struct{ *os.File }

func (l lockedFile) Close() error { return errors.Join(unlock(l.File), l.File.Close()) }

// Free implements System.
func (OS) Free(dir string) (uint64, error) {
	n, err := free(dir)
	if err != nil {
		return 0, &fs.PathError{Op: "statfs", Path: dir, Err: err}
	}
	return n, nil
}

type osFile struct{ *os.File }

func (f osFile) Size() (int64, error) {
	st, err := f.Stat()
	if err != nil {
		return 0, err
	}
	return st.Size(), nil
}

func (f osFile) Allocate(size int64) error { return allocate(f.File, size) }

// UnfinishedSuffix is the suffix of files that are still being written. Such files may be left over after a
// crash and are safe to delete.
const UnfinishedSuffix = ".new"

// Replace atomically replaces a file's contents with b, so that a crash leaves either the old or the new
// contents. It returns once the change is durable.
func Replace(system System, name string, b []byte) error {
	return ReplaceWith(system, name, func(f File) error {
		_, err := f.WriteAt(b, 0)
		return err
	})
}

// ReplaceWith is like Replace, but calls write to fill the new file, whose contents then need not fit in memory.
func ReplaceWith(system System, name string, write func(File) error) error {
	f, err := system.Create(name + UnfinishedSuffix)
	if err != nil {
		return err
	}
	if err = write(f); err == nil {
		err = f.Sync()
	}
	if err = errors.Join(err, f.Close()); err != nil {
		return err
	}
	if err := system.Rename(name+UnfinishedSuffix, name); err != nil {
		return err
	}
	return system.SyncDir(filepath.Dir(name))
}

// RemoveUnfinished removes the files in dir whose names end with UnfinishedSuffix.
func RemoveUnfinished(system System, dir string) error {
	names, err := system.List(dir)
	if err != nil {
		return err
	}
	for _, name := range names {
		if strings.HasSuffix(name, UnfinishedSuffix) {
			if err := system.Remove(filepath.Join(dir, name)); err != nil {
				return err
			}
		}
	}
	return nil
}

// Reader returns a reader for the entire file.
func Reader(f File) (io.Reader, error) {
	size, err := f.Size()
	return io.NewSectionReader(f, 0, size), err
}

// ReadAll returns the content of a file.
func ReadAll(system System, name string) ([]byte, error) {
	f, err := system.Open(name)
	if err != nil {
		return nil, err
	}
	r, err := Reader(f)
	var b []byte
	if err == nil {
		b, err = io.ReadAll(r)
	}
	return b, errors.Join(err, f.Close())
}

// Copy copies a file. When Copy returns, the contents are durable but the new directory entry is not.
func Copy(system System, from, to string) (err error) {
	src, err := system.Open(from)
	if err != nil {
		return err
	}
	defer src.Close()
	r, err := Reader(src)
	if err != nil {
		return err
	}
	dst, err := system.Create(to)
	if err != nil {
		return err
	}
	_, err = io.Copy(io.NewOffsetWriter(dst, 0), r)
	if err == nil {
		err = dst.Sync()
	}
	return errors.Join(err, dst.Close())
}

// Exists reports whether dir contains a file with the given name.
func Exists(system System, dir, name string) (bool, error) {
	names, err := system.List(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	return slices.Contains(names, name), err
}

// IsFull reports whether err means that the disk is full or a quota is exhausted.
func IsFull(err error) bool { return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT) }
