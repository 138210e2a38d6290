package cni

import (
	"fmt"
	"os"
	"path/filepath"

	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
)

// InstallProgram copies the running executable into the container runtime's plugin directory.
func InstallProgram(dir string) error {
	self, err := os.Executable()
	if err != nil {
		return err
	}
	program, err := os.ReadFile(self)
	if err != nil {
		return err
	}
	// Write the plugin under a temporary name until it is executable, because a starting pod may run the
	// plugin at any time.
	next := filepath.Join(dir, "."+Name)
	if err := privatefile.Write(next, program); err != nil {
		return err
	}
	if err := os.Chmod(next, 0o755); err != nil {
		return err
	}
	return os.Rename(next, filepath.Join(dir, Name))
}

// CheckProgram returns an error unless the plugin's executable is in the container runtime's plugin directory.
func CheckProgram(dir string) error {
	if _, err := os.Stat(filepath.Join(dir, Name)); err != nil {
		return fmt.Errorf("the plugin is not installed: %w; see the log of the ztmesh-cni pod on this node", err)
	}
	return nil
}
