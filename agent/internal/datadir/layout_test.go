package datadir

import (
	"os"
	"path/filepath"
	"testing"
)

// TestFolderMode checks that a data directory created by the agent is private. An existing directory keeps
// its mode because it may have other uses, but a world-writable directory is rejected.
func TestFolderMode(t *testing.T) {
	t.Parallel()
	shared := filepath.Join(t.TempDir(), "lib")
	if err := os.Mkdir(shared, 0o755); err != nil {
		t.Fatal(err)
	}
	for path, want := range map[string]os.FileMode{shared: 0o755, filepath.Join(shared, "ztagent"): 0o700} {
		if err := Dir(path).Create(); err != nil {
			t.Fatal(err)
		}
		if info, err := os.Stat(path); err != nil || info.Mode().Perm() != want {
			t.Errorf("%s: %v, %v", path, info.Mode(), err)
		}
	}
	if err := os.Chmod(shared, 0o777); err != nil {
		t.Fatal(err)
	}
	if err := Dir(shared).Create(); err == nil {
		t.Error("a directory that everybody may write to was accepted")
	}
}
