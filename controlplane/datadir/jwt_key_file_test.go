package datadir_test

import (
	"bytes"
	"errors"
	"flag"
	"io/fs"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/datadir"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/identity/atrest"
)

var update = flag.Bool("update", false, "write missing golden files")

// TestJWTKeysFormat reads JWT-SVID signing keys in their original format. Never regenerate the golden files,
// because a server that cannot read its old keys fails to start.
func TestJWTKeysFormat(t *testing.T) {
	t.Parallel()
	const golden = "testdata/jwt-keys-1"
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	kek, err := atrest.KEKFromBytes(bytes.Repeat([]byte("k"), 32))
	check(err)
	made := time.Date(2026, 12, 23, 10, 0, 0, 0, time.UTC)
	if _, err := os.Stat(golden); *update && errors.Is(err, fs.ErrNotExist) {
		check(os.MkdirAll(golden, 0o755))
		m := &datadir.Member{Config: datadir.Config{Dir: golden}}
		m.DataKeys, err = atrest.NewDataKeys(m.Dir.DataKeys(), "shop.example", "s1", kek)
		check(err)
		key, err := identity.NewKey()
		check(err)
		check(m.SaveJWTKeys([]datadir.JWTKey{{ID: "first", Made: made, Key: key}}))
	}

	m := &datadir.Member{Config: datadir.Config{Dir: datadir.Dir(t.TempDir())}}
	for _, path := range []string{m.Dir.DataKeys(), m.Dir.JWTKeys()} { // Git does not preserve the files' mode
		b, err := os.ReadFile(filepath.Join(golden, filepath.Base(path)))
		check(err)
		check(os.WriteFile(path, b, 0o600))
	}
	keks, err := atrest.NewKEKs(kek)
	check(err)
	m.DataKeys, err = atrest.OpenDataKeys(m.Dir.DataKeys(), "shop.example", "s1", keks)
	check(err)
	keys, err := m.LoadJWTKeys()
	check(err)
	if len(keys) != 1 || keys[0].ID != "first" || !keys[0].Made.Equal(made) || keys[0].Key.IsZero() {
		t.Errorf("got %d keys, want the one of the golden file", len(keys))
	}
}
