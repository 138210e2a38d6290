//go:build !linux

package files

import "os"

// allocate sets the file's length without reserving disk space.
func allocate(f *os.File, size int64) error { return f.Truncate(size) }
