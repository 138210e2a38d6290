// Package privatefile reads and writes files that only their owner may read, such as key files. Writes are
// atomic, even if the host crashes.
package privatefile

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"strings"

	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/internal/failpoint"
)

// Write replaces the file at path with b, using mode 0600. It returns once the file is durable.
func Write(path string, b []byte) error { return write(path, b, os.Rename) }

// Create is like Write, but returns fs.ErrExist if path already exists.
func Create(path string, b []byte) error { return write(path, b, os.Link) }

// The write function writes b to a temporary file next to the destination path. It then calls the publish
// callback to move the file into place.
func write(path string, b []byte, publish func(from, to string) error) error {
	dir := filepath.Dir(path)
	f, err := os.CreateTemp(dir, ".new-*") // mode 0600
	if err != nil {
		return err
	}
	_, err = f.Write(b)
	err = errors.Join(err, f.Sync(), f.Close())
	failpoint.Hit("privatefile.written")
	if err == nil {
		err = publish(f.Name(), path)
	}
	failpoint.Hit("privatefile.published")
	if removeErr := os.Remove(f.Name()); !errors.Is(removeErr, fs.ErrNotExist) { // after a rename, the temporary file is already gone
		err = errors.Join(err, removeErr)
	}
	return errors.Join(err, files.OS{}.SyncDir(dir))
}

// Read returns the contents of a regular file. It rejects the file if anyone other than the owner can read or
// write it.
func Read(path string) ([]byte, error) { return read(path, 0o077, "0600") }

// ReadFromGroup is like Read, but also accepts a file that its group can read. Programs that run as another
// user, such as Vault Agent and the kubelet, deliver secrets in such files.
func ReadFromGroup(path string) ([]byte, error) { return read(path, 0o037, "0600 or 0640") }

func read(path string, forbidden fs.FileMode, modes string) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return nil, err
	}
	if !info.Mode().IsRegular() || Shared(info) && info.Mode()&forbidden != 0 {
		return nil, fmt.Errorf("%s has mode %v but must be a regular file with mode %s", path, info.Mode(), modes)
	}
	return io.ReadAll(f)
}

// Shared reports whether a file's mode gives access to anyone other than its owner. It is always false on Windows,
// where a file has no such mode and inherits the access control list of its directory.
func Shared(info fs.FileInfo) bool { return runtime.GOOS != "windows" && info.Mode().Perm()&0o077 != 0 }

// MakeDir creates a directory that only the current user can access. If the directory already exists and is
// world-writable, the result depends on its contents:
//   - If the directory is empty, MakeDir restricts its permissions. Kubernetes creates volumes as empty,
//     world-writable directories.
//   - Otherwise, MakeDir returns an error, because any user could replace the keys in the directory.
func MakeDir(path string) error {
	if err := os.MkdirAll(path, 0o700); err != nil {
		return err
	}
	info, err := os.Stat(path)
	if err != nil || !Shared(info) || info.Mode()&0o002 == 0 {
		return err
	}
	shared := info.Mode()&os.ModeSticky != 0 // intentionally shared, like /tmp
	entries, err := os.ReadDir(path)
	if err == nil && len(entries) == 0 && !shared && os.Chmod(path, 0o700) == nil {
		return nil
	}
	fix := "use a new subdirectory of that directory"
	if !shared {
		fix = "run chmod o-w " + path + ", or " + fix
	}
	return fmt.Errorf("data directory %s has mode %04o, so any user on this host could replace the keys in it; %s",
		path, info.Mode().Perm(), fix)
}

// Within reports whether path is inside the directory dir after resolving symbolic links.
func Within(dir, path string) (bool, error) {
	d, err := resolve(dir)
	if err != nil {
		return false, err
	}
	p, err := resolve(path)
	if err != nil {
		return false, err
	}
	rel, err := filepath.Rel(d, p)
	return err == nil && rel != ".." && !strings.HasPrefix(rel, ".."+string(filepath.Separator)), nil
}

// resolve returns path as an absolute path without symbolic links. The last components of path do not have to
// exist.
func resolve(path string) (string, error) {
	path, err := filepath.Abs(path)
	if err != nil {
		return "", err
	}
	missing := ""
	for p := path; ; p = filepath.Dir(p) {
		real, err := filepath.EvalSymlinks(p)
		if err == nil {
			return filepath.Join(real, missing), nil
		}
		if !errors.Is(err, fs.ErrNotExist) || p == filepath.Dir(p) {
			return "", err
		}
		missing = filepath.Join(filepath.Base(p), missing)
	}
}
