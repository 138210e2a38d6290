package store

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/ztmesh/ztmesh/internal/zttest/faultydisk"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// faultyCluster returns a cluster of one server, its faulty disk, and a function that starts the server.
func faultyCluster(t *testing.T, set func(*Config)) (*testCluster, *faultydisk.Disk, func() (*Store, error)) {
	c := newTestCluster(t, loopback())
	c.timing.Heartbeat, c.timing.Election, c.timing.Lease = 20*time.Millisecond, 20*time.Millisecond, 20*time.Millisecond
	files := faultydisk.New(rand.New(rand.NewPCG(1, 2)))
	return c, files, func() (*Store, error) {
		cfg := c.config("a")
		cfg.Files, cfg.Dir, cfg.Cipher, cfg.segmentBytes = files, "/a", faultydisk.PlainCipher{}, 64<<10
		set(&cfg)
		s, err := Open(cfg)
		if err != nil {
			return nil, err
		}
		t.Cleanup(func() { _ = s.stop() })
		waitLeads(t, s)
		if !s.State().Initialized() {
			if _, err := s.Propose(c.ctx(), initEntry()); err != nil {
				t.Fatal(err)
			}
		}
		return s, nil
	}
}

// TestDiskFull checks that a server that is low on disk space rejects entries that grow the state, but still
// accepts other entries. Once space is freed, it accepts all entries again.
func TestDiskFull(t *testing.T) {
	t.Parallel()
	c, files, start := faultyCluster(t, func(cfg *Config) { cfg.Reserve = 256 << 10 })
	s, err := start()
	if err != nil {
		t.Fatal(err)
	}
	mustPut(t, s, "g", "x")
	hasReserve := func() bool { return len(files.Names("/reserve")) == 1 }
	if s.Full() || !hasReserve() {
		t.Fatalf("before the disk is full: Full is %v, and there is a reserve: %v", s.Full(), hasReserve())
	}
	until := func(what string, ok func() bool) {
		t.Helper()
		poll.Wait(t, patience, what, poll.Equal(true, ok))
	}
	files.Arrange(func(f *faultydisk.Disk) { f.Room = 200 << 10 })
	until("the disk is full", s.Full)
	if _, err := put(c.ctx(), s, "h", "x"); !errors.Is(err, ErrFull) {
		t.Errorf("put on a full disk: got %v, want ErrFull", err)
	}
	if !hasReserve() {
		t.Error("the reserve was released while there was space")
	}
	// When no space is left, the server releases the reserve for entries that remove something.
	files.Arrange(func(f *faultydisk.Disk) { f.Room = 0 })
	until("the reserve is released", func() bool { return !hasReserve() })
	for i := range 200 { // more than a segment
		e := putEntry(s.State().Revision(), fmt.Sprint("b", i), strings.Repeat("x", 500))
		e.GetApply().GetPuts()[0].Key.Kind = "Block"
		if r, err := s.Propose(c.ctx(), e); err != nil || r.Err != nil {
			t.Fatalf("block %d: %v, %v", i, err, r.Err)
		}
	}
	del := &logv1.Entry{Op: &logv1.Entry_Apply{Apply: &logv1.Apply{
		ValidatedAt: s.State().Revision(), Deletes: []*logv1.Key{{Kind: "Grant", Namespace: "shop", Name: "g"}},
	}}}
	if r, err := s.Propose(c.ctx(), del); err != nil || r.Err != nil {
		t.Errorf("delete: %v, %v", err, r.Err)
	}
	if err := s.Barrier(c.ctx()); err != nil {
		t.Errorf("read: %v", err)
	}
	files.Arrange(func(f *faultydisk.Disk) { f.Room = 1 << 20 })
	until("the disk has space again", func() bool { return !s.Full() })
	if !hasReserve() {
		t.Error("there is no new reserve")
	}
	mustPut(t, s, "h", "x")
}

// TestFullWithoutReserve checks that a server without a reserve rejects entries when the disk is full, and
// loses none that it has accepted.
func TestFullWithoutReserve(t *testing.T) {
	t.Parallel()
	c, files, start := faultyCluster(t, func(*Config) {})
	s, err := start()
	if err != nil {
		t.Fatal(err)
	}
	files.Arrange(func(f *faultydisk.Disk) { f.Room = 0 })
	var accepted []string
	for i := 0; ; i++ {
		name := fmt.Sprint("g", i)
		r, err := put(c.ctx(), s, name, strings.Repeat("x", 1000))
		if err != nil {
			if !errors.Is(err, ErrFull) {
				t.Fatalf("put: got %v, want ErrFull", err)
			}
			break
		}
		if r.Err != nil {
			t.Fatal(r.Err)
		}
		accepted = append(accepted, name)
	}
	if len(accepted) < 10 {
		t.Fatalf("only %d entries fit", len(accepted))
	}
	// A snapshot must fail. The server can still restart from the old one and the log.
	if err := s.raft.Snapshot().Error(); err == nil {
		t.Error("a snapshot on a full disk succeeded")
	}
	files.Arrange(func(f *faultydisk.Disk) { f.Room = -1 })
	waitLeads(t, s)
	mustPut(t, s, "after", "x")
	if err := s.stop(); err != nil {
		t.Fatal(err)
	}
	if s, err = start(); err != nil {
		t.Fatal(err)
	}
	for _, name := range append(accepted, "after") {
		if _, ok := documentAt(s.State(), name); !ok {
			t.Errorf("%s is lost", name)
		}
	}
}

// TestSyncErrorStops checks that a server stops after a single failed fsync of any file, and that the error
// identifies the failed write. It verifies property P10 in docs/development/testing.md.
func TestSyncErrorStops(t *testing.T) {
	t.Parallel()
	for name, do := range map[string]func(*testCluster, *Store){
		"write log": func(c *testCluster, s *Store) {
			if _, err := s.Propose(c.ctx(), putEntry(0, "g", "x")); !errors.Is(err, ErrUnknown) {
				t.Errorf("propose: got %v, want ErrUnknown", err)
			}
		},
		// Raft panics if it cannot write its vote, so the store terminates the goroutine instead.
		"write terms": func(_ *testCluster, s *Store) {
			done := make(chan bool)
			go func() {
				defer close(done)
				_ = s.disk.Log.SetUint64([]byte("CurrentTerm"), 99)
				t.Error("SetUint64 returned to Raft after the error")
			}()
			<-done
		},
		"write snapshot": func(_ *testCluster, s *Store) { _ = s.raft.Snapshot().Error() },
	} {
		t.Run(name, func(t *testing.T) {
			c, files, start := faultyCluster(t, func(*Config) {})
			s, err := start()
			if err != nil {
				t.Fatal(err)
			}
			waitAcked(t, s, files)
			files.Arrange(func(f *faultydisk.Disk) { f.FailSync = 1 })
			do(c, s)
			if err := s.Wait(c.ctx()); !errors.Is(err, unix.EIO) || !strings.Contains(err.Error(), name) {
				t.Errorf("the server ended with: %v", err)
			}
		})
	}
}

// TestWriteErrorStops checks that a server stops after a failed write to its log.
func TestWriteErrorStops(t *testing.T) {
	t.Parallel()
	c, files, start := faultyCluster(t, func(*Config) {})
	s, err := start()
	if err != nil {
		t.Fatal(err)
	}
	waitAcked(t, s, files)
	files.Arrange(func(f *faultydisk.Disk) { f.ShortWrite = 1 })
	if _, err := s.Propose(c.ctx(), putEntry(0, "g", "x")); !errors.Is(err, ErrUnknown) {
		t.Errorf("propose: got %v, want ErrUnknown", err)
	}
	if err := s.Wait(c.ctx()); !errors.Is(err, unix.EIO) || !strings.Contains(err.Error(), "write log") {
		t.Errorf("the server ended with: %v", err)
	}
}

// waitAcked waits until the acked file is up to date, so that the next fsync belongs to the operation under
// test.
func waitAcked(t *testing.T, s *Store, files *faultydisk.Disk) {
	t.Helper()
	poll.Wait(t, patience, "the acked file to be up to date", func() error {
		b, newest := files.Content("/a/acked"), uint64(0)
		for _, slot := range []int{0, 4096} { // the two slots of the file
			newest = max(newest, binary.LittleEndian.Uint64(b[slot+16:]))
		}
		if last := s.raft.LastIndex(); newest != last {
			return fmt.Errorf("got index %d, want %d", newest, last)
		}
		return nil
	})
}

// TestScrub checks that a running server detects a damaged file, and stops with an error that includes the
// file name.
func TestScrub(t *testing.T) {
	t.Parallel()
	for _, suffix := range []string{".log", ".snap"} {
		t.Run(suffix, func(t *testing.T) {
			c, files, start := faultyCluster(t, func(cfg *Config) { cfg.Timing.Scrub = 10 * time.Millisecond })
			s, err := start()
			if err != nil {
				t.Fatal(err)
			}
			mustPut(t, s, "g", "a document to be damaged")
			if err := s.raft.Snapshot().Error(); err != nil {
				t.Fatal(err)
			}
			name := files.Names(suffix)[0]
			files.Change(name, func(b []byte) []byte { b[bytes.Index(b, []byte("a document to be"))] ^= 4; return b })
			if err := s.Wait(c.ctx()); !errors.Is(err, ErrUnreadable) || !strings.Contains(err.Error(), name) {
				t.Errorf("the server ended with: %v", err)
			}
			if s.Wait(c.ctx()); s.IsLeader() {
				if err := s.stop(); err != nil {
					t.Error(err)
				}
				if s.IsLeader() {
					t.Error("the stopped server still leads")
				}
			}
		})
	}
}

// TestDamagedSnapshot checks that a server falls back to the previous snapshot if the newest one is damaged
// and the log contains all entries since the previous one. Otherwise, the server must not start. The damaged
// file is preserved.
func TestDamagedSnapshot(t *testing.T) {
	t.Parallel()
	for _, trimmed := range []bool{false, true} {
		t.Run(fmt.Sprintf("trimmed=%v", trimmed), func(t *testing.T) {
			c, files, start := faultyCluster(t, func(cfg *Config) {
				if cfg.segmentBytes = 4 << 10; trimmed {
					cfg.Timing.TrailingEntries = 1
				} else {
					cfg.Timing.TrailingEntries = 1000
				}
			})
			s, err := start()
			if err != nil {
				t.Fatal(err)
			}
			for i := range 20 {
				mustPut(t, s, fmt.Sprint("g", i), strings.Repeat("x", 500))
				if !trimmed && (i == 4 || i == 6) || trimmed && i == 19 {
					if err := s.raft.Snapshot().Error(); err != nil {
						t.Fatal(err)
					}
				}
			}
			before := s.State()
			if err := s.stop(); err != nil {
				t.Fatal(err)
			}
			snaps := files.Names(".snap")
			newest := snaps[len(snaps)-1]
			files.Change(newest, func(b []byte) []byte { b[len(b)/2] ^= 1; return b })
			s, err = start()
			if trimmed {
				if !errors.Is(err, ErrUnreadable) || !strings.Contains(err.Error(), newest) {
					t.Errorf("Open returned %v, want ErrUnreadable with the file's name", err)
				}
				return
			}
			if err != nil {
				t.Fatal(err)
			}
			if err := s.Barrier(c.ctx()); err != nil {
				t.Fatal(err)
			}
			if !state.Diff(before, s.State()).Empty() {
				t.Error("the state has changed")
			}
			if kept := files.Names(".damaged"); len(kept) != 1 || kept[0] != newest+".damaged" {
				t.Errorf("got the damaged files %v, want one", kept)
			}
		})
	}
}

// TestLostFiles checks that a server does not start with an empty state if its log is missing or lacks
// acknowledged entries.
func TestLostFiles(t *testing.T) {
	t.Parallel()
	for _, lost := range []string{"log", "log/*", "terms", "acked"} {
		t.Run(lost, func(t *testing.T) {
			_, files, start := faultyCluster(t, func(*Config) {})
			s, err := start()
			if err != nil {
				t.Fatal(err)
			}
			mustPut(t, s, "g", "x")
			if err := s.stop(); err != nil {
				t.Fatal(err)
			}
			for _, name := range files.Names("") {
				rel, _ := filepath.Rel("/a", name)
				if ok, _ := filepath.Match(lost, rel); ok || strings.HasPrefix(rel, lost+"/") {
					files.Lose(name)
				}
			}
			if s, err := start(); !errors.Is(err, ErrUnreadable) {
				t.Errorf("Open returned %v, %v; want ErrUnreadable", s, err)
			}
		})
	}
}
