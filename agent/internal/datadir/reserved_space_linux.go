package datadir

import "golang.org/x/sys/unix"

// exchangeFiles atomically swaps the names of two files.
func exchangeFiles(a, b string) error {
	return unix.Renameat2(unix.AT_FDCWD, a, unix.AT_FDCWD, b, unix.RENAME_EXCHANGE)
}
