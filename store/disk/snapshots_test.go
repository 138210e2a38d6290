package disk

import (
	"errors"
	"io"
	"path/filepath"
	"slices"
	"sync"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/internal/zttest/faultydisk"
)

// TestSameSnapshotTwice simulates a follower that writes a snapshot while it receives the same snapshot from
// the leader. The snapshot must be complete, regardless of which write finishes first or is canceled.
func TestSameSnapshotTwice(t *testing.T) {
	for name, end := range map[string]func(raft.SnapshotSink) error{
		"both are kept": raft.SnapshotSink.Close, "one is cancelled": raft.SnapshotSink.Cancel,
	} {
		failed := func(err error) { t.Errorf("%s: the store failed: %v", name, err) }
		s, _, err := openSnapshots(files.OS{}, t.TempDir(), failed)
		if err != nil {
			t.Fatal(err)
		}
		s.durable = func(uint64) error { return nil }
		var sinks [2]raft.SnapshotSink
		for i := range sinks {
			if sinks[i], err = s.Create(raft.SnapshotVersionMax, 7, 2, raft.Configuration{}, 1, nil); err != nil {
				t.Fatal(err)
			}
		}
		for _, half := range []string{"one ", "state"} {
			for _, sink := range sinks {
				if _, err := io.WriteString(sink, half); err != nil {
					t.Fatal(err)
				}
			}
		}
		if err := end(sinks[0]); err != nil {
			t.Errorf("%s: ending the first: %v", name, err)
		}
		if err := sinks[1].Close(); err != nil {
			t.Errorf("%s: closing the second: %v", name, err)
		}
		known, err := s.List()
		if err != nil || len(known) != 1 {
			t.Fatalf("%s: the list has %d snapshots, want 1; %v", name, len(known), err)
		}
		_, r, err := s.Open(known[0].ID)
		if err != nil {
			t.Fatal(err)
		}
		if b, err := io.ReadAll(r); string(b) != "one state" || err != nil {
			t.Errorf("%s: the snapshot contains %q, %v", name, b, err)
		}
		if err := r.Close(); err != nil {
			t.Error(err)
		}
	}
}

// TestConcurrentSnapshots finishes many snapshots at the same time. The newest ones must be kept, and the
// list must match the directory.
func TestConcurrentSnapshots(t *testing.T) {
	s, _, err := openSnapshots(files.OS{}, t.TempDir(), func(err error) { t.Errorf("the store failed: %v", err) })
	if err != nil {
		t.Fatal(err)
	}
	s.durable = func(uint64) error { return nil }
	for round := range uint64(50) {
		var wg sync.WaitGroup
		for i := range uint64(9) {
			sink, err := s.Create(raft.SnapshotVersionMax, 3*round+i%3+1, 2, raft.Configuration{}, 1, nil)
			if err != nil {
				t.Fatal(err)
			}
			wg.Go(func() {
				if err := sink.Close(); err != nil {
					t.Error(err)
				}
			})
		}
		wg.Wait()
		names, err := filepath.Glob(filepath.Join(s.dir, "*"))
		if err != nil {
			t.Fatal(err)
		}
		want := []string{s.path(snapshotID(3*round+2, 2)), s.path(snapshotID(3*round+3, 2))}
		if !slices.Equal(names, want) || s.LastIndex() != 3*round+3 {
			t.Fatalf("round %d: got the files %q, want %q", round, names, want)
		}
	}
}

// TestEndOfSnapshot checks that the log returns the term of the newest snapshot's last entry, even if the log
// does not contain that entry.
func TestEndOfSnapshot(t *testing.T) {
	failed := func(err error) { t.Errorf("the store failed: %v", err) }
	dir := t.TempDir()
	s, _, err := openSnapshots(files.OS{}, dir, failed)
	if err != nil {
		t.Fatal(err)
	}
	s.durable = func(uint64) error { return nil }
	l, err := OpenLog(files.OS{}, dir, 0, 0, failed)
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	log := &EncryptedLog{logStore: l, cipher: faultydisk.PlainCipher{}, snapshots: s, halt: failed}
	if err := log.GetLog(0, &raft.Log{}); !errors.Is(err, raft.ErrLogNotFound) {
		t.Errorf("without a snapshot: got %v, want ErrLogNotFound", err)
	}
	sink, err := s.Create(raft.SnapshotVersionMax, 47, 2, raft.Configuration{}, 1, nil)
	if err == nil {
		err = sink.Close()
	}
	if err != nil {
		t.Fatal(err)
	}
	if err := log.StoreLog(&raft.Log{Index: 48, Term: 3}); err != nil {
		t.Fatal(err)
	}
	for index, term := range map[uint64]uint64{46: 0, 47: 2, 48: 3, 49: 0} {
		var e raft.Log
		err := log.GetLog(index, &e)
		if found := err == nil; found != (term > 0) || e.Term != term {
			t.Errorf("entry %d has term %d, want %d; %v", index, e.Term, term, err)
		}
		if index == 47 && e.Type != EntryOfSnapshot {
			t.Errorf("the entry that only the snapshot has is of type %v, which Raft might apply", e.Type)
		}
	}
}
