package audit

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"testing"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/internal/disk/files"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

var start = time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)

// newRecords returns a chain of records like those that package state produces. Different words produce
// different chains.
func newRecords(t testing.TB, n int, word string) []*state.Audit {
	t.Helper()
	var out []*state.Audit
	var previous []byte
	for i := range n {
		rec := &logv1.AuditRecord{
			Sequence: uint64(i + 1), Index: uint64(2*i + 3), When: timestamppb.New(start.Add(time.Duration(i) * time.Minute)),
			Who: "spiffe://control.shop.example/admin/root", Operation: "apply", Detail: word, Outcome: "ok", Previous: previous,
		}
		b, err := state.EncodeAudit(rec)
		if err != nil {
			t.Fatal(err)
		}
		sum := sha256.Sum256(b)
		previous = sum[:]
		out = append(out, &state.Audit{Record: rec, Bytes: b, Hash: sum[:]})
	}
	return out
}

// headAt returns the head of the chain after n records.
func headAt(records []*state.Audit, n int) Head {
	if n == 0 {
		return Head{}
	}
	return Head{uint64(n), records[n-1].Hash}
}

// smallSegments returns a configuration in which a segment has few records.
func smallSegments(dir string) Config { return Config{Dir: dir, SegmentBytes: 1000, Files: disk{}} }

// disk is the operating system's file system with a space limit. If room is nil, there is no limit.
type disk struct {
	files.OS
	room *int  // how many more bytes can be written
	err  error // returned by writes when no space is left
}

type diskFile struct {
	files.File
	disk
}

func (d disk) Open(name string) (files.File, error) {
	f, err := d.OS.Open(name)
	return diskFile{f, d}, err
}

func (d disk) Create(name string) (files.File, error) {
	f, err := d.OS.Create(name)
	return diskFile{f, d}, err
}

func (disk) SyncDir(string) error { return nil }

func (f diskFile) WriteAt(b []byte, at int64) (int, error) {
	if f.room == nil {
		return f.File.WriteAt(b, at)
	}
	if len(b) <= *f.room {
		*f.room -= len(b)
		return f.File.WriteAt(b, at)
	}
	n, err := f.File.WriteAt(b[:*f.room], at)
	*f.room = 0
	if err == nil {
		err = &os.PathError{Op: "write", Path: "disk", Err: f.err}
	}
	return n, err
}

func (f diskFile) Sync() error {
	if f.room != nil && *f.room == 0 && f.err == unix.EIO {
		return f.err
	}
	return f.File.Sync()
}

func open(t testing.TB, cfg Config, head Head) *Log {
	t.Helper()
	l, err := Open(cfg, head)
	if err != nil {
		t.Fatal(err)
	}
	return l
}

func appendAll(t testing.TB, l *Log, records []*state.Audit) {
	t.Helper()
	for _, a := range records {
		if err := l.Append(a); err != nil {
			t.Fatal(err)
		}
	}
}

func sequences(t testing.TB, l *Log, from uint64) (out []uint64) {
	t.Helper()
	if err := l.Read(from, func(a *state.Audit) error {
		out = append(out, a.Record.GetSequence())
		return nil
	}); err != nil {
		t.Fatal(err)
	}
	return out
}

// wantRange checks that Read returns exactly the records from one number to another.
func wantRange(t testing.TB, l *Log, from, to uint64) {
	t.Helper()
	got := sequences(t, l, from)
	if uint64(len(got)) != to-from+1 || got[0] != from || got[len(got)-1] != to {
		t.Errorf("got the records %v, want %d to %d", got, from, to)
	}
}

// filled returns a directory in which all records are written and synced, in several segments.
func filled(t testing.TB, records []*state.Audit) string {
	t.Helper()
	dir := t.TempDir()
	l := open(t, smallSegments(dir), Head{})
	appendAll(t, l, records)
	if err := l.Close(); err != nil {
		t.Fatal(err)
	}
	return dir
}

func segmentFiles(t testing.TB, dir string) []string {
	t.Helper()
	names, err := filepath.Glob(filepath.Join(dir, "*"+suffix))
	if err != nil || len(names) < 3 {
		t.Fatalf("got the segments %v, %v, want at least 3", names, err)
	}
	return names
}

// TestRead checks that Read returns records forwards, and ReadBack backwards.
func TestRead(t *testing.T) {
	records := newRecords(t, 40, "a")
	dir := filled(t, records)
	l := open(t, smallSegments(dir), headAt(records, 40))
	defer l.Close()
	wantRange(t, l, 1, 40)
	wantRange(t, l, 17, 40)
	var back []uint64
	if err := l.ReadBack(30, func(a *state.Audit) bool {
		back = append(back, a.Record.GetSequence())
		return len(back) < 25
	}); err != nil || len(back) != 25 || back[0] != 29 || back[24] != 5 {
		t.Errorf("25 records back from 30: got %v, %v", back, err)
	}
	if len(l.Gaps()) != 0 {
		t.Errorf("gaps %v, want none", l.Gaps())
	}
}

// TestReplay checks what happens when the Raft log is replayed. Records that are on the disk already must be
// equal to the replayed ones. Missing records must be written.
func TestReplay(t *testing.T) {
	records := newRecords(t, 40, "a")
	dir := filled(t, records[:30])
	l := open(t, smallSegments(dir), headAt(records, 20))
	appendAll(t, l, records[20:])
	wantRange(t, l, 1, 40)
	if err := l.Close(); err != nil {
		t.Fatal(err)
	}
	other := newRecords(t, 40, "b")
	l = open(t, smallSegments(dir), headAt(records, 20))
	var damage *DamageError
	if err := l.Append(other[20]); !errors.As(err, &damage) || damage.Record != 21 {
		t.Errorf("a replayed record 21 that differs: got %v", err)
	}
	if err := l.Append(records[20]); err == nil {
		t.Error("Append still works after the error")
	}
	_ = l.Close()
}

// TestDamage checks that Open finds any change to synced records, and names the first damaged one.
func TestDamage(t *testing.T) {
	records := newRecords(t, 40, "a")
	forged := newRecords(t, 40, "b")
	framed := func(records []*state.Audit) (b []byte) {
		for _, a := range records {
			b = frames{}.AppendRecord(b, a.Bytes)
		}
		return b
	}
	for _, tt := range []struct {
		name   string
		damage func(names []string) error
		first  uint64
	}{
		{"a byte of a record", func(n []string) error { return flip(n[1], frameHead+20) }, 0},
		{"a byte of a length", func(n []string) error { return flip(n[1], 0) }, 0},
		{"a byte of a checksum", func(n []string) error { return flip(n[1], 5) }, 0},
		{"a byte of the last record", func(n []string) error { return flip(n[len(n)-1], -1) }, 40},
		{"the end of a segment", func(n []string) error { return cut(n[0], 10) }, 0},
		{"the end of the last segment", func(n []string) error { return cut(n[len(n)-1], 10) }, 40},
		{"the last segment", func(n []string) error { return os.Remove(n[len(n)-1]) }, 0},
		{"an edited record with a valid checksum", func(n []string) error {
			b, err := os.ReadFile(n[0])
			if err != nil {
				return err
			}
			edited := bytes.Replace(b, []byte("admin/root"), []byte("admin/r00t"), 1)
			copy(edited[4:], binary.LittleEndian.AppendUint32(nil, frameSum(edited[:4], edited[frameHead:frameHead+int(binary.LittleEndian.Uint32(edited))])))
			return os.WriteFile(n[0], edited, 0o600)
		}, 2}, // the first record that does not follow the one before it
		{"two records in another order", func(n []string) error {
			s := segmentOf(n[0], records)
			s[1], s[2] = s[2], s[1]
			return os.WriteFile(n[0], framed(s), 0o600)
		}, 2},
		{"a record left out", func(n []string) error {
			s := segmentOf(n[0], records)
			return os.WriteFile(n[0], framed(append(s[:1:1], s[2:]...)), 0o600)
		}, 2},
		{"a segment renamed", func(n []string) error {
			return os.Rename(n[1], filepath.Join(filepath.Dir(n[1]), frames{}.SegmentName(1, 0)))
		}, 0},
		{"everything forged", func(n []string) error {
			for i := range n {
				if err := os.Remove(n[i]); err != nil {
					return err
				}
			}
			return os.WriteFile(n[0], framed(forged), 0o600)
		}, 40},
	} {
		t.Run(tt.name, func(t *testing.T) {
			dir := filled(t, records)
			if err := tt.damage(segmentFiles(t, dir)); err != nil {
				t.Fatal(err)
			}
			l, err := Open(smallSegments(dir), headAt(records, 40))
			var found *DamageError
			if !errors.As(err, &found) || tt.first != 0 && found.Record != tt.first {
				t.Fatalf("got %v, want damage at record %d (0: any)", err, tt.first)
			}
			if err == nil {
				_ = l.Close()
			}
		})
	}
}

// segmentOf returns the records in a file.
func segmentOf(name string, records []*state.Audit) (out []*state.Audit) {
	f, err := os.Open(name)
	if err != nil {
		panic(err)
	}
	defer f.Close()
	for r := bufio.NewReader(f); ; {
		b, _, err := frames{}.ReadRecord(r)
		if err != nil {
			return out
		}
		a, err := state.ReadAudit(b)
		if err != nil {
			panic(err)
		}
		out = append(out, records[a.Record.GetSequence()-1])
	}
}

// flip flips a bit of a file. A negative position counts from the end.
func flip(name string, at int) error {
	b, err := os.ReadFile(name)
	if err != nil {
		return err
	}
	if at < 0 {
		at += len(b)
	}
	b[at] ^= 0x40
	return os.WriteFile(name, b, 0o600)
}

// cut removes the last n bytes of a file.
func cut(name string, n int64) error {
	info, err := os.Stat(name)
	if err != nil {
		return err
	}
	return os.Truncate(name, info.Size()-n)
}

// TestReadFindsDamage checks that Read finds a record that was edited while the server runs.
func TestReadFindsDamage(t *testing.T) {
	records := newRecords(t, 40, "a")
	dir := filled(t, records)
	l := open(t, smallSegments(dir), headAt(records, 40))
	defer l.Close()
	names := segmentFiles(t, dir)
	if err := flip(names[1], frameHead+20); err != nil {
		t.Fatal(err)
	}
	first := segmentOf(names[0], records)
	var damage *DamageError
	if err := l.Read(1, func(*state.Audit) error { return nil }); !errors.As(err, &damage) || damage.Record != uint64(len(first)+1) {
		t.Errorf("got %v, want damage in the second segment", err)
	}
}

// TestTornTail checks that a crash may lose any part of the records that were not synced, because the Raft
// log is replayed.
func TestTornTail(t *testing.T) {
	records := newRecords(t, 12, "a")
	for lost := int64(0); lost < 400; lost += 7 {
		dir := t.TempDir()
		l := open(t, Config{Dir: dir, Files: disk{}}, Head{})
		appendAll(t, l, records[:6])
		if err := l.Sync(); err != nil {
			t.Fatal(err)
		}
		appendAll(t, l, records[6:])
		if lost%2 == 0 { // in every other case, the last records are still in memory
			if err := l.Read(1, func(*state.Audit) error { return nil }); err != nil { // Read writes them
				t.Fatal(err)
			}
		} else {
			l = open(t, Config{Dir: dir, Files: disk{}}, headAt(records, 4))
			appendAll(t, l, records[4:])
			wantRange(t, l, 1, 12)
		}
		if err := cut(filepath.Join(dir, frames{}.SegmentName(1, 0)), lost); err != nil {
			t.Fatal(err)
		}
		l = open(t, Config{Dir: dir, Files: disk{}}, headAt(records, 4))
		appendAll(t, l, records[4:])
		wantRange(t, l, 1, 12)
		if err := l.Close(); err != nil {
			t.Fatal(err)
		}
		l = open(t, Config{Dir: dir, Files: disk{}}, headAt(records, 12))
		wantRange(t, l, 1, 12)
		_ = l.Close()
	}
}

// source returns a function that returns one record after the other, as if another server sent them.
func source(records []*state.Audit) func() ([]byte, error) {
	return func() ([]byte, error) {
		if len(records) == 0 {
			return nil, io.EOF
		}
		b := records[0].Bytes
		records = records[1:]
		return b, nil
	}
}

// TestFill checks that a server that installed a leader's snapshot can fetch the missing records from other
// servers. It must accept only records that link to its own records.
func TestFill(t *testing.T) {
	records, forged := newRecords(t, 60, "a"), newRecords(t, 60, "b")
	for _, kept := range []int{0, 10} { // a new server, and one that was behind
		dir := t.TempDir()
		l := open(t, smallSegments(dir), Head{})
		appendAll(t, l, records[:kept])
		if err := l.Jump(headAt(records, 40)); err != nil {
			t.Fatal(err)
		}
		appendAll(t, l, records[40:50])
		if err := l.Close(); err != nil {
			t.Fatal(err)
		}
		l = open(t, smallSegments(dir), headAt(records, 45))
		gap := Range{First: uint64(kept + 1), Last: 40}
		if got := l.Gaps(); len(got) != 1 || got[0] != gap {
			t.Fatalf("gaps %v, want %v", got, gap)
		}
		for name, bad := range map[string]func() ([]byte, error){
			"forged":         source(forged[kept:40]),
			"too few":        source(records[kept:39]),
			"too many":       source(records[kept:41]),
			"one is missing": source(append(append([]*state.Audit{}, records[kept:20]...), records[21:40]...)),
			"none":           source(nil),
			"gibberish":      func() ([]byte, error) { return []byte("gibberish"), nil },
		} {
			if err := l.Fill(gap, 0, bad); !errors.Is(err, ErrNotFilled) {
				t.Errorf("%s: got %v, want ErrNotFilled", name, err)
			}
		}
		if err := l.Fill(gap, 0, func() ([]byte, error) { return nil, io.ErrUnexpectedEOF }); !errors.Is(err, io.ErrUnexpectedEOF) {
			t.Errorf("a server that disconnects: got %v", err)
		}
		if got := l.Gaps(); len(got) != 1 {
			t.Fatalf("gaps %v", got)
		}
		if err := l.Fill(gap, 0, source(records[kept:40])); err != nil {
			t.Fatal(err)
		}
		appendAll(t, l, records[50:])
		wantRange(t, l, 1, 60)
		if err := l.Close(); err != nil {
			t.Fatal(err)
		}
		l = open(t, smallSegments(dir), headAt(records, 60))
		wantRange(t, l, 1, 60)
		if left, _ := filepath.Glob(filepath.Join(dir, "*"+files.UnfinishedSuffix)); len(left) > 0 {
			t.Errorf("temporary files were left behind: %v", left)
		}
		_ = l.Close()
	}
}

// TestGapAtTheEnd checks that a server still detects missing records after a restart, even if it stopped
// right after installing a leader's snapshot.
func TestGapAtTheEnd(t *testing.T) {
	records := newRecords(t, 60, "a")
	for name, stop := range map[string]func(*Log) error{
		"stopped": (*Log).Close,
		"killed":  func(l *Log) error { return l.Sync() }, // killed after a snapshot
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			l := open(t, smallSegments(dir), Head{})
			appendAll(t, l, records[:10])
			if err := l.Jump(headAt(records, 40)); err != nil {
				t.Fatal(err)
			}
			if err := stop(l); err != nil {
				t.Fatal(err)
			}
			l = open(t, smallSegments(dir), headAt(records, 40))
			if got := l.Gaps(); len(got) != 1 || got[0] != (Range{First: 11, Last: 40}) {
				t.Fatalf("gaps %v", got)
			}
			if err := l.Fill(Range{First: 11, Last: 40}, 0, source(records[10:40])); err != nil {
				t.Fatal(err)
			}
			appendAll(t, l, records[40:])
			if err := l.Close(); err != nil {
				t.Fatal(err)
			}
			wantRange(t, open(t, smallSegments(dir), headAt(records, 60)), 1, 60)
		})
	}
}

// TestFillWithoutRemoved checks that records are not reported as missing if the other server has removed
// them.
func TestFillWithoutRemoved(t *testing.T) {
	records := newRecords(t, 60, "a")
	dir := t.TempDir()
	l := open(t, smallSegments(dir), headAt(records, 40))
	if err := l.Fill(Range{First: 1, Last: 40}, 15, source(records[15:40])); err != nil {
		t.Fatal(err)
	}
	if head, anchor := l.Head(); len(l.Gaps()) > 0 || anchor.Sequence != 15 || !bytes.Equal(anchor.Hash, records[14].Hash) || head.Sequence != 40 {
		t.Errorf("gaps %v, last removed record %v", l.Gaps(), anchor)
	}
	appendAll(t, l, records[40:])
	_ = l.Close()
	l = open(t, smallSegments(dir), headAt(records, 60))
	wantRange(t, l, 16, 60)
	_ = l.Close()
}

// TestRetention checks that old records are removed by size and by age, and that an externally deleted first
// segment is reported as missing.
func TestRetention(t *testing.T) {
	records := newRecords(t, 200, "a")
	for name, cfg := range map[string]Config{
		"size": {MaxBytes: 5000},
		"age":  {MaxAge: 30 * time.Minute, Now: func() time.Time { return start.Add(200 * time.Minute) }},
	} {
		cfg.Dir, cfg.SegmentBytes, cfg.Files = t.TempDir(), 1000, disk{}
		l := open(t, cfg, Head{})
		appendAll(t, l, records)
		if err := l.Sync(); err != nil {
			t.Fatal(err)
		}
		_, anchor := l.Head()
		if anchor.Sequence < 100 || !bytes.Equal(anchor.Hash, records[anchor.Sequence-1].Hash) {
			t.Errorf("%s: the last removed record is %d", name, anchor.Sequence)
		}
		wantRange(t, l, anchor.Sequence+1, 200)
		if len(l.Gaps()) > 0 {
			t.Errorf("%s: gaps %v, want none", name, l.Gaps())
		}
		_ = l.Close()
		// Delete the first segment behind the log's back.
		names := segmentFiles(t, cfg.Dir)
		if err := os.Remove(names[0]); err != nil {
			t.Fatal(err)
		}
		l = open(t, cfg, headAt(records, 200))
		if len(l.Gaps()) != 1 {
			t.Errorf("%s: gaps %v, want one", name, l.Gaps())
		}
		_ = l.Close()
	}
}

// TestFullDisk checks that records are buffered in memory while the disk is full, regardless of the byte at
// which space runs out. They must be written in order once space is available.
func TestFullDisk(t *testing.T) {
	records := newRecords(t, 40, "a")
	for room := 0; room < 3000; room += 97 {
		left := room
		cfg := smallSegments(t.TempDir())
		cfg.Files = disk{room: &left, err: unix.ENOSPC}
		l := open(t, cfg, Head{})
		appendAll(t, l, records)
		if !l.Full() {
			t.Fatalf("with space for %d bytes, Full is false", room)
		}
		if err := l.Sync(); !errors.Is(err, unix.ENOSPC) {
			t.Fatalf("sync: got %v", err)
		}
		if err := l.Read(1, func(*state.Audit) error { return nil }); err != nil {
			t.Fatalf("read: %v", err)
		}
		if err := l.Read(1, func(*state.Audit) error { left = 1 << 20; l.Full(); return nil }); err != nil {
			t.Fatalf("read while there is space again: %v", err)
		}
		left = 1 << 20
		if l.Full() {
			t.Fatal("Full is still true after there was space again")
		}
		wantRange(t, l, 1, 40)
		if err := l.Close(); err != nil {
			t.Fatal(err)
		}
		l = open(t, smallSegments(cfg.Dir), headAt(records, 40))
		wantRange(t, l, 1, 40)
		_ = l.Close()
	}
}

// TestFailingDisk checks that nothing is appended after a write or a sync has failed.
func TestFailingDisk(t *testing.T) {
	records := newRecords(t, 40, "a")
	for _, sync := range []bool{false, true} {
		left := 2000
		cfg := smallSegments(t.TempDir())
		cfg.Files = disk{room: &left, err: unix.EIO}
		l := open(t, cfg, Head{})
		var err error
		for _, a := range records {
			if sync && a.Record.GetSequence() == 3 {
				left = 0
				if err = l.Sync(); !errors.Is(err, unix.EIO) {
					t.Fatalf("sync: got %v", err)
				}
				left = 1 << 20 // the disk works again, but must not be used
			}
			if err = l.Append(a); err != nil {
				break
			}
		}
		if !errors.Is(err, unix.EIO) {
			t.Errorf("failed sync: %v; Append returned %v, want EIO", sync, err)
		}
		if err := l.Sync(); !errors.Is(err, unix.EIO) {
			t.Errorf("a later sync: got %v, want EIO", err)
		}
	}
}

func BenchmarkAppend(b *testing.B) {
	records := newRecords(b, b.N, "a")
	l := open(b, Config{Dir: b.TempDir(), Files: disk{}}, Head{})
	b.ResetTimer()
	appendAll(b, l, records)
	b.StopTimer()
	_ = l.Close()
}

func BenchmarkOpen(b *testing.B) {
	for _, n := range []int{100_000} {
		records := newRecords(b, n, "a")
		dir := b.TempDir()
		l := open(b, Config{Dir: dir, Files: disk{}}, Head{})
		appendAll(b, l, records)
		_ = l.Close()
		b.Run(fmt.Sprint(n), func(b *testing.B) {
			for b.Loop() {
				_ = open(b, Config{Dir: dir, Files: disk{}}, headAt(records, n)).Close()
			}
		})
	}
}
