package main

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"os"

	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
)

// mustNotExist returns an error if path exists. Call it before asking a server to issue a credential that
// will be written to path, so that the server does not issue a credential that cannot be saved.
func mustNotExist(path string) error {
	if _, err := os.Lstat(path); err == nil {
		return withHint(fmt.Errorf("%s already exists", path), "choose another file name, or remove the existing file first")
	} else if !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// replaceChanged writes content to path unless the file already has that content. Skipping the write avoids
// needless notifications to programs that watch the file.
func replaceChanged(path string, content []byte) error {
	if old, err := os.ReadFile(path); err == nil && bytes.Equal(old, content) {
		return nil
	}
	return privatefile.Write(path, content)
}
