package files

import (
	"errors"
	"os"

	"golang.org/x/sys/unix"
)

// allocate reserves disk space. If the file system does not support that, allocate only sets the file's
// length, and a later write may fail because the disk is full.
func allocate(f *os.File, size int64) error {
	for {
		err := unix.Fallocate(int(f.Fd()), 0, 0, size)
		switch {
		case err == nil:
			return nil
		case errors.Is(err, unix.EINTR):
		case errors.Is(err, unix.EOPNOTSUPP):
			return f.Truncate(size)
		default:
			return &os.PathError{Op: "fallocate", Path: f.Name(), Err: err}
		}
	}
}

// Sync calls fdatasync instead of fsync. That is sufficient, because fdatasync writes the data, the file
// length and the extents, and skips only metadata that is not needed to read the file.
func (f osFile) Sync() error {
	for {
		err := unix.Fdatasync(int(f.Fd()))
		if err == nil {
			return nil
		}
		if !errors.Is(err, unix.EINTR) {
			return &os.PathError{Op: "fdatasync", Path: f.Name(), Err: err}
		}
	}
}
