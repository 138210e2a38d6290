package privatefile_test

import (
	"cmp"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/disk/privatefile"
)

// TestMakeDir checks that a new directory is private, that an existing directory keeps its mode, and that a
// world-writable directory is rejected.
func TestMakeDir(t *testing.T) {
	for name, tt := range map[string]struct {
		mode    os.FileMode // mode of the existing directory, or 0 if there is none
		file    bool        // whether the directory contains a file
		becomes os.FileMode // expected mode, or 0 if it must not change
		refusal string      // suffix of the error, or "" for no error
	}{
		"new":                   {},
		"private":               {mode: 0o700},
		"readable by all":       {mode: 0o755},
		"writable by its group": {mode: 0o775 | os.ModeSetgid},
		"a new volume":          {mode: 0o777, becomes: 0o700},
		"writable by all":       {mode: 0o777, file: true, refusal: "run chmod o-w PATH, or use a new subdirectory of that directory"},
		"shared, as /tmp is":    {mode: 0o777 | os.ModeSticky, refusal: "in it; use a new subdirectory of that directory"},
	} {
		t.Run(name, func(t *testing.T) {
			path, want := filepath.Join(t.TempDir(), "data"), os.FileMode(0o700)
			if tt.mode != 0 {
				want = cmp.Or(tt.becomes, tt.mode)
				if err := os.Mkdir(path, 0o700); err != nil {
					t.Fatal(err)
				}
				if tt.file {
					if err := os.WriteFile(filepath.Join(path, "else"), nil, 0o600); err != nil {
						t.Fatal(err)
					}
				}
				if err := os.Chmod(path, tt.mode); err != nil {
					t.Fatal(err)
				}
			}
			err := privatefile.MakeDir(path)
			switch {
			case tt.refusal == "" && err != nil:
				t.Error(err)
			case tt.refusal != "" && (err == nil || !strings.HasSuffix(err.Error(), strings.ReplaceAll(tt.refusal, "PATH", path))):
				t.Errorf("got %v, want an error that ends with %q", err, tt.refusal)
			}
			if info, err := os.Stat(path); err != nil || info.Mode()&^os.ModeDir != want {
				t.Errorf("mode is %v, want %v (%v)", info.Mode(), want, err)
			}
		})
	}
}

func TestWithin(t *testing.T) {
	dir := t.TempDir()
	if err := errors.Join(os.Mkdir(filepath.Join(dir, "data"), 0o700), os.Symlink(filepath.Join(dir, "data"), filepath.Join(dir, "link"))); err != nil {
		t.Fatal(err)
	}
	for path, want := range map[string]bool{
		"data/kek": true, "data": true, "data/a/b/kek": true, "link/kek": true, "data/../data/kek": true,
		"data.kek": false, "kek": false, "data/../kek": false, "..data": false, "data/..kek": true,
	} {
		got, err := privatefile.Within(filepath.Join(dir, "data"), filepath.Join(dir, path))
		if err != nil || got != want {
			t.Errorf("%s: %v, %v", path, got, err)
		}
		if got, err = privatefile.Within(filepath.Join(dir, "link"), filepath.Join(dir, path)); err != nil || got != want {
			t.Errorf("%s from a link: %v, %v", path, got, err)
		}
	}
}

// TestReadFromGroup checks the modes of a Vault token file, which Vault Agent and OpenBao's agent write with mode 0640.
func TestReadFromGroup(t *testing.T) {
	for mode, accepted := range map[os.FileMode]bool{0o600: true, 0o640: true, 0o660: false, 0o644: false} {
		path := filepath.Join(t.TempDir(), "token")
		if err := errors.Join(os.WriteFile(path, []byte("token"), 0o600), os.Chmod(path, mode)); err != nil {
			t.Fatal(err)
		}
		if got, err := privatefile.ReadFromGroup(path); (string(got) == "token") != accepted || (err == nil) != accepted {
			t.Errorf("mode %v: got %q, %v", mode, got, err)
		}
	}
}
