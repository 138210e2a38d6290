package files

import (
	"os"

	"golang.org/x/sys/windows"
)

// errWouldBlock is the error of lock for a file that is already locked.
const errWouldBlock = windows.ERROR_LOCK_VIOLATION

// lock locks the first byte of a file. The byte does not have to exist.
func lock(f *os.File) error {
	const flags = windows.LOCKFILE_EXCLUSIVE_LOCK | windows.LOCKFILE_FAIL_IMMEDIATELY
	return windows.LockFileEx(windows.Handle(f.Fd()), flags, 0, 1, 0, &windows.Overlapped{})
}

func unlock(f *os.File) error {
	return windows.UnlockFileEx(windows.Handle(f.Fd()), 0, 1, 0, &windows.Overlapped{})
}

func free(dir string) (available uint64, err error) {
	path, err := windows.UTF16PtrFromString(dir)
	if err == nil {
		err = windows.GetDiskFreeSpaceEx(path, &available, nil, nil)
	}
	return available, err
}
