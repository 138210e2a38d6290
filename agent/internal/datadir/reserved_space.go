package datadir

import (
	"errors"
	"os"
	"path/filepath"

	"github.com/ztmesh/ztmesh/internal/disk/files"
)

// reserveSize is the size of the reserve file, which is enough for any of the instance's certificate files.
const reserveSize = 16 << 10

// createReserve creates the reserve file, or restores its size. The file holds the disk space and the inode
// that the agent needs to replace a file on a full disk. Without the reserve, an agent could miss a root
// rotation on disk, and would not trust the servers after its next restart.
func createReserve(path string) error {
	if info, err := os.Stat(path); err == nil && info.Size() == reserveSize {
		return nil
	}
	return overwrite(path, make([]byte, reserveSize), os.O_CREATE)
}

// replaceFromReserve atomically replaces an existing file without allocating disk space. It writes the content
// into the reserve file and then swaps the two files, so that the old file becomes the reserve. Deleting the
// reserve to make room would not work, because the process that filled the disk would take the room.
// On a copy-on-write file system, overwriting also allocates space, so the reserve does not help there.
func replaceFromReserve(reserve, path string, content []byte) error {
	if _, err := os.Lstat(path); err != nil {
		return err
	}
	err := overwrite(reserve, content, 0)
	if err == nil {
		err = exchangeFiles(reserve, path)
	}
	if err == nil {
		// Until the swap is durable, a crash can restore the old file, so it must keep its content.
		if err := (files.OS{}).SyncDir(filepath.Dir(path)); err != nil {
			return errors.Join(err, os.Remove(reserve))
		}
	}
	_ = overwrite(reserve, make([]byte, reserveSize), 0) // erases any key, even if the file cannot grow
	return err
}

// overwrite replaces a file's content in place, which reuses the file's disk blocks.
func overwrite(path string, content []byte, flags int) error {
	f, err := os.OpenFile(path, os.O_WRONLY|flags, 0o600)
	if err != nil {
		return err
	}
	if _, err = f.Write(content); err == nil {
		err = f.Truncate(int64(len(content)))
	}
	return errors.Join(err, f.Sync(), f.Close())
}
