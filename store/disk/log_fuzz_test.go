package disk

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"runtime"
	"slices"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/internal/zttest/faultydisk"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
)

// loggedEntries returns the entries in the log of writtenLog.
func loggedEntries() (all []*raft.Log) {
	for i := range uint64(40) {
		all = append(all, &raft.Log{
			Index: i + 1, Term: 1 + i/10, Type: raft.LogCommand, Data: bytes.Repeat([]byte{byte(i)}, int(i*17)), Extensions: []byte{},
		})
	}
	return all
}

// writtenLog returns a disk with a log of two segments.
func writtenLog(t testing.TB) *faultydisk.Disk {
	d := faultydisk.New(rand.New(rand.NewPCG(1, 3)))
	if err := d.MakeDir("/data"); err != nil {
		t.Fatal(err)
	}
	l, err := OpenLog(d, "/data", 8<<10, 0, func(err error) { t.Error(err) })
	if err != nil {
		t.Fatal(err)
	}
	for _, e := range loggedEntries() {
		if err := l.StoreLog(e); err != nil {
			t.Fatal(err)
		}
	}
	if err := l.Close(); err != nil {
		t.Fatal(err)
	}
	return d
}

// reopen reports whether a log whose files were modified can be opened. If it can, the log must contain all
// acknowledged entries and no entries that were never written.
func reopen(t testing.TB, d *faultydisk.Disk) (opened bool) {
	l, err := OpenLog(d, "/data", 8<<10, 0, func(error) {})
	if err != nil {
		return false
	}
	first, last := must(l.FirstIndex()), must(l.LastIndex())
	want := loggedEntries()
	if acked := l.acked.get().index; last < acked || last > uint64(len(want)) {
		t.Fatalf("the log ends at %d, but entries up to %d were acknowledged, and up to %d written",
			last, acked, len(want))
	}
	for i := first; i <= last && last > 0; i++ {
		var e raft.Log
		if err := l.GetLog(i, &e); err != nil {
			t.Fatalf("cannot read entry %d of the log: %v", i, err)
		}
		if w := want[i-1]; e.Index != w.Index || e.Term != w.Term || !bytes.Equal(e.Data, w.Data) {
			t.Fatalf("entry %d has changed", i)
		}
	}
	if err := l.Close(); err != nil {
		t.Fatal(err)
	}
	return true
}

// TestMutatedLog writes numbers at arbitrary positions in a log's files. The log must either fail to open or
// lose only entries at its end. etcd had bugs of this kind, in which a corrupt length (CVE-2020-15106) or an
// out-of-range index (CVE-2020-15112) caused a panic.
func TestMutatedLog(t *testing.T) {
	whole := writtenLog(t)
	refused := 0
	for _, name := range whole.Names("") {
		b := whole.Content(name)
		used := len(bytes.TrimRight(b, "\x00"))
		step := 1 + used/60
		for at := 0; at < used; at += step {
			for _, number := range []uint64{0, 1, 1<<31 - 1, 1<<63 - 1, 1<<64 - 1} {
				bad := append(slices.Clone(b), make([]byte, 8)...)
				binary.LittleEndian.PutUint64(bad[at:], number)
				d := writtenLog(t)
				d.Change(name, func([]byte) []byte { return bad[:len(b)] })
				var before, after runtime.MemStats
				runtime.ReadMemStats(&before)
				if !reopen(t, d) {
					refused++
				}
				runtime.ReadMemStats(&after)
				if took := after.TotalAlloc - before.TotalAlloc; took > 8<<20 {
					t.Fatalf("%s with %d at %d: opening allocated %d bytes", name, number, at, took)
				}
			}
		}
	}
	if refused < 100 {
		t.Errorf("only %d mutations were refused", refused)
	}
	if !reopen(t, writtenLog(t)) {
		t.Error("the unchanged log is refused")
	}
}

// FuzzLogFiles changes, truncates, extends and mixes the files of a log.
func FuzzLogFiles(f *testing.F) {
	for op := range uint8(4) {
		for file := range uint8(4) {
			f.Add([]byte{op, file, 0, 40, 3}, uint64(1)<<31)
		}
	}
	f.Fuzz(func(t *testing.T, script []byte, number uint64) {
		d := writtenLog(t)
		names := d.Names("")
		for ; len(script) >= 5; script = script[5:] {
			name := names[int(script[1])%len(names)]
			b := d.Content(name)
			at := int(binary.BigEndian.Uint16(script[2:]))
			if len(b) == 0 {
				continue
			}
			at %= len(b)
			switch script[0] % 4 {
			case 0:
				b[at] ^= script[4]
			case 1:
				b = b[:at]
			case 2:
				b = append(binary.LittleEndian.AppendUint64(b[:at:at], number), b[at:]...)
			case 3:
				b = append(b[:at:at], d.Content(names[int(script[4])%len(names)])...)
			}
			d.Change(name, func([]byte) []byte { return b })
		}
		reopen(t, d)
	})
}

// TestTornLog checks that a power failure during a write loses no acknowledged entries.
func TestTornLog(t *testing.T) {
	want := loggedEntries()
	for _, seed := range trial.Seeds(t, 200, 200) {
		d := faultydisk.New(rand.New(rand.NewPCG(seed, 3)))
		if err := d.MakeDir("/data"); err != nil {
			t.Fatal(err)
		}
		l, err := OpenLog(d, "/data", 8<<10, 0, func(error) {})
		if err != nil {
			t.Fatal(err)
		}
		n := int(seed) % len(want)
		if err := l.StoreLogs(want[:n]); n > 0 && err != nil {
			t.Fatal(err)
		}
		torn := &tornFiles{Disk: d}
		l.system = torn
		for _, s := range l.segments {
			s.file = tornFile{s.file, torn}
		}
		if err := l.StoreLogs(want[n:]); err == nil {
			t.Fatal("an entry was acknowledged after the power cut")
		}
		_ = l.Close() // fails because the disk has no power
		d = torn.next
		again, err := OpenLog(d, "/data", 8<<10, 0, func(error) {})
		if err != nil {
			t.Fatalf("seed %d: %v", seed, err)
		}
		if last := must(again.LastIndex()); last < uint64(n) {
			t.Errorf("seed %d: the log ends at %d, but entries up to %d were acknowledged", seed, last, n)
		}
		if err := again.Close(); err != nil {
			t.Error(err)
		}
		if !reopen(t, d) {
			t.Errorf("seed %d: the log does not open a second time", seed)
		}
	}
}

// tornFiles cuts the power before the next sync.
type tornFiles struct {
	*faultydisk.Disk
	next *faultydisk.Disk // the disk after the power failure
}

func (f *tornFiles) Create(name string) (files.File, error) {
	file, err := f.Disk.Create(name)
	if err != nil {
		return nil, fmt.Errorf("create: %w", err)
	}
	return tornFile{file, f}, nil
}

type tornFile struct {
	files.File
	of *tornFiles
}

func (f tornFile) Sync() error {
	f.of.next = f.of.Cut()
	return faultydisk.ErrPower
}

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}
