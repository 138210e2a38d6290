package instanceca

import (
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"software.sslmate.com/src/go-pkcs12"

	"github.com/ztmesh/ztmesh/internal/wire/trustfiles"
	"github.com/ztmesh/ztmesh/internal/zttest/webca"
	"github.com/ztmesh/ztmesh/xds"
)

func TestTrustBundles(t *testing.T) {
	t.Parallel()
	base := t.TempDir()
	dir, system := filepath.Join(base, "trust"), filepath.Join(base, "system.pem")
	bundle, store := filepath.Join(dir, trustfiles.Bundle), filepath.Join(dir, trustfiles.JavaStore)
	m := New(Config{KeyFile: filepath.Join(base, "ca.pem"), Dir: dir, RootFiles: func() []string { return []string{system} }, Now: time.Now})
	wantStored := func(when string, want int) {
		t.Helper()
		text, err := os.ReadFile(bundle)
		check(t, err)
		encoded, err := os.ReadFile(store)
		check(t, err)
		roots, err := pkcs12.DecodeTrustStore(encoded, "")
		if got := strings.Count(string(text), "BEGIN"); got != want || len(roots) != want {
			t.Errorf("%s: got %d roots as PEM and %d for Java (%v), want %d", when, got, len(roots), err, want)
		}
	}
	wantRoots := func(when string, want int) {
		t.Helper()
		check(t, m.write())
		wantStored(when, want)
	}
	wantError := func(text string) {
		t.Helper()
		if err := m.write(); err == nil || !strings.Contains(err.Error(), text) {
			t.Errorf("got %v, want an error with %q", err, text)
		}
	}
	check(t, m.write())
	if _, err := os.Stat(dir); err == nil {
		t.Error("the directory exists although the instance has no CA")
	}

	m.settings = &xds.InstanceCA{}
	check(t, os.WriteFile(system, nil, 0o600))
	wantError("no system roots")
	public := webca.New(t).PEM()
	check(t, os.WriteFile(system, []byte(public), 0o600))
	wantRoots("with the CA", 2)
	m.settings.AdditionalRoots = public + webca.New(t).PEM()
	wantRoots("with a duplicate and an additional root", 3)

	check(t, os.WriteFile(store, nil, 0o600))
	check(t, os.Remove(bundle))
	check(t, syscall.Mkfifo(bundle, 0o600))
	wantRoots("after both files were replaced", 3)
	check(t, os.Chmod(dir, 0o777))
	wantError("other users can write")
	if _, err := RemoveFromBundles(dir); err == nil {
		t.Error("RemoveFromBundles wrote to a directory that other users control")
	}
	check(t, os.Chmod(dir, 0o755))
	_, err := RemoveFromBundles(dir)
	check(t, err)
	wantStored("after the CA was removed", 2)

	m.settings = nil
	wantRoots("without the CA", 1)
}
