package store

import (
	"bytes"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/ztmesh/ztmesh/store/disk"
)

// filesWith returns the files below dir that contain a text.
func filesWith(t *testing.T, dir, text string) (names []string) {
	t.Helper()
	err := filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		b, err := os.ReadFile(path)
		if bytes.Contains(b, []byte(text)) {
			names = append(names, path)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return names
}

// TestNoPlaintextOnDisk checks that documents never appear on disk in plaintext, whether in the log, in a
// local snapshot or in a snapshot received from a leader.
func TestNoPlaintextOnDisk(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, loopback())
	s := c.begin("a", "b", "c")
	const canary = "canary: must not be on a disk"
	c.kill("c")
	mustPut(t, s, "g", canary)
	if err := s.raft.Snapshot().Error(); err != nil {
		t.Fatal(err)
	}
	// Delete the entries that c needs, so that it has to get a snapshot.
	if err := s.disk.Log.DeleteRange(1, s.raft.AppliedIndex()); err != nil {
		t.Fatal(err)
	}
	if err := os.RemoveAll(filepath.Join(c.dir, "c")); err != nil {
		t.Fatal(err)
	}
	behind := c.start("c")
	wait(t, behind, func(uint64) bool {
		d, ok := documentAt(behind.State(), "g")
		return ok && string(d.Bytes) == canary
	})
	snapshots, err := filepath.Glob(filepath.Join(c.dir, "c", "snapshots", "*"))
	if err != nil || len(snapshots) == 0 {
		t.Fatalf("c got no snapshot: %v, %v", snapshots, err)
	}
	if names := filesWith(t, c.dir, canary); len(names) > 0 {
		t.Errorf("the document is in plain text in %v", names)
	}
	if names := filesWith(t, c.dir, canary[:8]); len(names) > 0 {
		t.Errorf("a part of the document is in plain text in %v", names)
	}
	c.kill("c")
	again := c.start("c")
	wait(t, again, func(uint64) bool {
		d, ok := documentAt(again.State(), "g")
		return ok && string(d.Bytes) == canary
	})
}

// TestDiskOfAnotherCipher checks that a server does not open a directory that was encrypted with other keys,
// and does not change it.
func TestDiskOfAnotherCipher(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"log only", "snapshot only"} {
		c := newTestCluster(t, loopback())
		s := c.begin("a")
		mustPut(t, s, "g", "x")
		if name == "snapshot only" {
			if err := s.raft.Snapshot().Error(); err != nil {
				t.Fatal(err)
			}
		}
		c.kill("a")
		cfg := c.config("a")
		cfg.Cipher = newCipher(t)
		if _, err := Open(cfg); !errors.Is(err, ErrUnreadable) {
			t.Errorf("%s: got %v, want ErrUnreadable", name, err)
		}
		waitLeads(t, c.start("a"))
	}
}

// lockableCipher is a Cipher that fails to decrypt once it is locked.
type lockableCipher struct {
	Cipher
	locked atomic.Bool
}

func (c *lockableCipher) Open(sealed, additional []byte) ([]byte, error) {
	if c.locked.Load() {
		return nil, errors.New("another key")
	}
	return c.Cipher.Open(sealed, additional)
}

// TestUndecryptableStops checks that a server stops with a helpful error if it cannot decrypt an entry that
// has a valid checksum. Raft itself would panic and crash the process.
func TestUndecryptableStops(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, loopback())
	cipher := &lockableCipher{Cipher: newCipher(t)}
	c.ciphers["b"] = cipher
	a := c.begin("a", "b", "c")
	mustPut(t, a, "old", "x")
	b := c.servers["b"]
	waitIndex(t, b, a.State().Index())
	cipher.locked.Store(true)
	if err := b.disk.Log.DeleteRange(1<<40, 1<<40); err != nil { // deletes nothing, but clears the cache
		t.Fatal(err)
	}
	go func() { // as Raft does to send an entry to a follower
		_ = b.disk.Log.GetLog(b.State().Index(), &raft.Log{})
		t.Error("GetLog returned to Raft after the error")
	}()
	if err := b.Wait(c.ctx()); !errors.Is(err, ErrUnreadable) || !errors.Is(err, disk.ErrUndecryptable) {
		t.Errorf("the server ended with: %v", err)
	}
	mustPut(t, a, "newer", "x") // the other servers continue
}
