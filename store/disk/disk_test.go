package disk

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"math/rand/v2"
	"path/filepath"
	"strings"
	"testing"

	"github.com/hashicorp/raft"
	"golang.org/x/sys/unix"

	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/internal/zttest/faultydisk"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// cycles returns the number of faults that a test injects, and the random seed. ZT_DISK_CYCLES and ZT_SEED
// override them:
//
//	make disk N=2000 SEED=7
func cycles(t *testing.T) (n int, seed uint64) {
	t.Helper()
	return trial.Length(t, "ZT_DISK_CYCLES", 75, 300), trial.Seed(t)
}

// history tracks a data directory and its expected content across many restarts.
type history struct {
	t     *testing.T
	r     *rand.Rand
	files *faultydisk.Disk
	log   *Log
	snaps *EncryptedSnapshots
	state *state.State

	term        uint64
	entries     map[uint64]raft.Log // the last entry written at each index
	last        uint64              // the last entry of the log; 0 if it is empty
	covered     uint64              // the last entry of the newest snapshot
	older       uint64              // the last entry of the snapshot before it
	terms       map[string]string
	pending     func(reach uint64) bool // reports whether a failed operation could have left the log at this index
	pendingTerm [2]string               // the key and value that are being written
}

const dataDir = "/data"

func newHistory(t *testing.T, r *rand.Rand) *history {
	return &history{t: t, r: r, files: faultydisk.New(r), entries: map[uint64]raft.Log{}, terms: map[string]string{}}
}

// open opens the directory like a server that starts.
func (d *history) open(system *faultydisk.Disk) error {
	if err := system.MakeDir(dataDir); err != nil {
		return err
	}
	st := state.New()
	opened, err := Open(Config{
		Files: system, Dir: dataDir, Logger: slog.New(slog.DiscardHandler), Cipher: faultydisk.PlainCipher{}, SegmentBytes: 8 << 10, Fail: func(error) {},
	}, func(r io.Reader) (err error) {
		st, err = state.Read(r)
		return err
	})
	if err != nil {
		return err
	}
	d.files, d.log, d.snaps, d.state = system, opened.log, opened.Snapshots, st
	return nil
}

// reach returns the last entry of the log or of the newest snapshot.
func (d *history) reach() uint64 { return max(d.last, d.covered) }

// check verifies that the directory contains exactly the expected content.
func (d *history) check() error {
	covered, last := d.state.Index(), d.log.last
	if covered != d.covered && covered != d.older {
		return fmt.Errorf("the state is at %d, but the snapshots are at %d and %d", covered, d.older, d.covered)
	}
	if last > 0 && d.log.first > covered+1 {
		return fmt.Errorf("the log begins at %d, but the snapshot ends at %d", d.log.first, covered)
	}
	reach := max(covered, last)
	if reach != d.reach() && (d.pending == nil || !d.pending(reach)) {
		return fmt.Errorf("the snapshot ends at %d and the log at %d, but entries up to %d were acknowledged", covered, last, d.reach())
	}
	return d.checkLog(covered)
}

// checkLog checks the log after an index, and the terms.
func (d *history) checkLog(covered uint64) error {
	for i := max(covered+1, d.log.first); i <= d.log.last; i++ {
		var got raft.Log
		if err := d.log.read(i, &got); err != nil {
			return fmt.Errorf("entry %d of %d to %d: %w", i, d.log.first, d.log.last, err)
		}
		if want, ok := d.entries[i]; !ok || got.Term != want.Term || !bytes.Equal(got.Data, want.Data) || got.Type != want.Type {
			return fmt.Errorf("entry %d has changed: its term is %d, want %d", i, got.Term, want.Term)
		}
	}
	for k, want := range d.terms {
		got, err := d.log.Get([]byte(k))
		if err != nil || string(got) != want && !(d.pendingTerm[0] == k && d.pendingTerm[1] == string(got)) {
			return fmt.Errorf("%s is %q, want %q: %v", k, got, want, err)
		}
	}
	return nil
}

// settle adopts the directory's current content as the expected content.
func (d *history) settle() {
	d.last, d.covered, d.pending = d.log.last, max(d.state.Index(), d.covered), nil
	if k := d.pendingTerm[0]; k != "" {
		v, _ := d.log.Get([]byte(k))
		d.terms[k], d.pendingTerm = string(v), [2]string{}
	}
	d.covered = d.state.Index()
}

// step performs one random operation that Raft might perform. It returns only errors that would stop a store.
func (d *history) step() error {
	switch p := d.r.IntN(100); {
	case p < 62:
		return d.append()
	case p < 70:
		return d.dropLast()
	case p < 78:
		return d.snapshot()
	case p < 80:
		return d.install()
	case p < 90:
		k, v := []string{"CurrentTerm", "LastVoteTerm", "LastVoteCand"}[d.r.IntN(3)], fmt.Sprint(d.r.IntN(1000))
		d.pendingTerm = [2]string{k, v}
		if err := d.log.set([]byte(k), []byte(v)); err != nil {
			return err
		}
		d.terms[k], d.pendingTerm = v, [2]string{}
		return nil
	default:
		return d.log.acked.write()
	}
}

// append appends a few random entries.
func (d *history) append() error {
	if d.r.IntN(4) == 0 {
		d.term++
	}
	logs := make([]*raft.Log, 1+d.r.IntN(5))
	from := d.reach() + 1
	for i := range logs {
		data := make([]byte, d.r.IntN(900))
		if d.r.IntN(20) == 0 {
			data = make([]byte, 9<<10) // larger than a segment
		}
		for j := range data {
			data[j] = byte(d.r.Uint32())
		}
		logs[i] = &raft.Log{Index: from + uint64(i), Term: d.term, Type: raft.LogCommand, Data: data}
		d.entries[logs[i].Index] = *logs[i]
	}
	before, after := from-1, from+uint64(len(logs))-1
	d.pending = func(reach uint64) bool { return reach >= before && reach <= after }
	if err := d.log.StoreLogs(logs); err != nil {
		return err
	}
	d.last, d.pending = after, nil
	return nil
}

// dropLast deletes the last entries, like a follower with a new leader.
func (d *history) dropLast() error {
	keep := max(d.log.first, d.covered)
	if d.last == 0 || d.last <= keep {
		return nil
	}
	from := keep + 1 + d.r.Uint64N(d.last-keep)
	before := d.last
	d.pending = func(reach uint64) bool { return reach >= from-1 && reach <= before }
	if err := d.log.DeleteRange(from, d.last); err != nil {
		return err
	}
	d.last, d.pending = from-1, nil
	return nil
}

// snapshot writes a snapshot, and deletes some of the entries that it covers.
func (d *history) snapshot() error {
	if d.last <= d.covered {
		return nil
	}
	to := d.covered + 1 + d.r.Uint64N(d.last-d.covered)
	if full, err := d.write(to); full || err != nil {
		return err
	}
	if first := d.log.first; d.r.IntN(2) == 0 && first <= to {
		upTo := first + d.r.Uint64N(to-first+1)
		if err := d.log.DeleteRange(first, upTo); err != nil {
			return err
		}
		if upTo == d.last {
			d.last = 0
		}
	}
	return nil
}

// install installs the snapshot of a leader that is far ahead.
func (d *history) install() error {
	to := d.reach() + 1 + d.r.Uint64N(50)
	if full, err := d.write(to); full || err != nil {
		return err
	}
	if d.last > 0 {
		if err := d.log.DeleteRange(d.log.first, d.last); err != nil {
			return err
		}
	}
	d.last = 0
	return nil
}

// write writes a snapshot. It reports whether the disk was too full for that.
func (d *history) write(index uint64) (full bool, err error) {
	before := d.reach()
	d.pending = func(reach uint64) bool { return reach == before || reach == max(before, index) }
	was, older := d.covered, d.older
	d.covered, d.older = index, was // the next start may find either snapshot
	init := &logv1.Entry{Op: &logv1.Entry_Init{Init: &logv1.Init{
		TrustDomain: "shop.example", ClusterId: "c1", Admin: &logv1.Admin{Name: "root", Role: "admin"},
	}}}
	init.Format = state.FormatOf(init)
	s, result := state.Apply(state.New(), index, init)
	if result.Err != nil {
		d.t.Fatal(result.Err)
	}
	sink, err := d.snaps.Create(1, index, d.term, raft.Configuration{}, 1, nil)
	if err == nil {
		if _, err = s.WriteTo(sink); err == nil {
			err = sink.Close()
		} else {
			err = errors.Join(err, sink.Cancel())
		}
	}
	if files.IsFull(err) && !errors.Is(err, faultydisk.ErrPower) {
		d.covered, d.older, d.pending = was, older, nil
		return true, nil
	}
	if err == nil {
		d.pending = nil
	}
	return false, err
}

// TestDiskPower simulates power failures, process kills, disk errors and a full disk at random moments. After
// each restart, the log must contain exactly the acknowledged entries.
func TestDiskPower(t *testing.T) {
	n, seed := cycles(t)
	did := map[string]int{}
	for history := uint64(0); n > 0; history++ {
		d := newHistory(t, rand.New(rand.NewPCG(seed, history)))
		if err := d.open(d.files); err != nil {
			t.Fatal(err)
		}
		for start := 0; start < 12 && n > 0; start++ {
			n--
			kind := d.runUntilFault()
			did[kind]++
			if err := d.reopen(kind); err != nil {
				t.Fatalf("ZT_SEED=%d, history %d, start %d, after %s: %v", seed, history, start, kind, err)
			}
		}
		if err := d.log.Close(); err != nil {
			t.Fatal(err)
		}
	}
	t.Logf("%v", did)
}

// runUntilFault performs steps until a random fault interrupts them, and returns the kind of fault.
func (d *history) runUntilFault() string {
	kind, most, ops := "kill", d.r.IntN(40), d.files.Ops()
	d.files.Arrange(func(f *faultydisk.Disk) {
		switch d.r.IntN(10) {
		case 0, 1, 2, 3:
			kind, most, f.PowerCutAt = "power cut", 1<<20, ops+1+d.r.IntN(80)
		case 4:
			kind = "power cut while idle"
		case 5:
			kind, most, f.FailSync = "sync error, then a restart", 1<<20, 1+d.r.IntN(30)
		case 6:
			kind, most, f.FailSync = "sync error, then a power cut", 1<<20, 1+d.r.IntN(30)
		case 7:
			kind, most, f.ShortWrite = "short write", 1<<20, 1+d.r.IntN(30)
		case 8:
			kind, most, f.Room = "full disk", 20+d.r.IntN(40), int64(d.r.IntN(64<<10))
		}
	})
	for range most {
		err := d.step()
		if err == nil {
			continue
		}
		if kind == "full disk" && files.IsFull(err) && d.log.broken == nil && !d.log.terms.failed() {
			d.pending = nil // the entry was rejected, so the log must be unchanged and usable
			if err := d.checkLog(0); err != nil || d.log.last != d.last {
				d.t.Fatalf("the log ends at %d, want %d: %v", d.log.last, d.last, err)
			}
			if d.r.IntN(3) == 0 {
				d.files.Arrange(func(f *faultydisk.Disk) { f.Room = -1 })
			}
			continue
		}
		if kind != "power cut" && !errors.Is(err, faultydisk.ErrPower) { // the log must not write again
			if d.log.broken != nil {
				before := d.files.Ops()
				if err := d.log.StoreLog(&raft.Log{Index: d.reach() + 1}); err == nil || d.files.Ops() != before {
					d.t.Errorf("the log was still used after the error %v", d.log.broken)
				}
			}
		}
		break
	}
	return kind
}

// reopen opens the directory again after a fault.
func (d *history) reopen(kind string) error {
	next := d.files.Restart
	if strings.Contains(kind, "power cut") {
		next = d.files.Cut
	}
	if err := d.open(next()); err != nil {
		return err
	}
	if err := d.check(); err != nil {
		return err
	}
	d.settle()
	return nil
}

// TestDiskDamage flips bits, truncates files, clears sectors and removes files in a closed directory. The
// next start must either recover everything or reject the directory without modifying it. It verifies
// property P10 in docs/development/testing.md.
func TestDiskDamage(t *testing.T) {
	n, seed := cycles(t)
	did := map[string]int{}
	for history := uint64(0); n > 0; history++ {
		d := newHistory(t, rand.New(rand.NewPCG(seed, history)))
		if err := d.open(d.files); err != nil {
			t.Fatal(err)
		}
		for range d.r.IntN(120) {
			if err := d.step(); err != nil {
				t.Fatal(err)
			}
		}
		if err := d.log.Close(); err != nil {
			t.Fatal(err)
		}
		whole := d.files
		for range 10 {
			n--
			what, verdict, err := d.damaged(whole)
			if err != nil {
				t.Fatalf("ZT_SEED=%d, history %d, %s: %v", seed, history, what, err)
			}
			did[verdict]++
		}
	}
	t.Logf("%v", did)
	if did["refused"] == 0 || did["whole"] == 0 {
		t.Errorf("got the results %v, want some of each kind", did)
	}
}

// damaged corrupts a copy of a disk, and tries to open the data directory on that copy.
func (d *history) damaged(whole *faultydisk.Disk) (what, verdict string, err error) {
	system := whole.Copy()
	names := system.Names("")
	name := names[d.r.IntN(len(names))]
	before := system.Content(name)
	if len(before) == 0 {
		return name, "whole", nil
	}
	// Damage only the part in use, because most of a segment is empty.
	used := max(1, len(bytes.TrimRight(before, "\x00")))
	at := d.r.IntN(min(len(before), used+16))
	switch d.r.IntN(5) {
	case 0, 1:
		what = fmt.Sprintf("flipped a bit of byte %d of %d of %s", at, len(before), name)
		system.Change(name, func(b []byte) []byte { b[at] ^= 1 << d.r.IntN(8); return b })
	case 2:
		what = fmt.Sprintf("cut %s off at %d of %d", name, at, len(before))
		system.Change(name, func(b []byte) []byte { return b[:at] })
	case 3:
		what = fmt.Sprintf("cleared a sector of %s at %d", name, at)
		system.Change(name, func(b []byte) []byte { clear(b[at:min(at+faultydisk.SectorBytes, len(b))]); return b })
	case 4:
		what = "removed " + name
		system.Lose(name)
	}
	damaged := system.Copy()
	err = d.open(system)
	if err == nil {
		return what, "whole", errors.Join(d.check(), d.log.Close())
	}
	if !IsDamage(err) && !errors.Is(err, fs.ErrNotExist) {
		return what, "", fmt.Errorf("the error does not report damage: %w", err)
	}
	if !strings.Contains(err.Error(), dataDir+"/") {
		return what, "", fmt.Errorf("the error does not name a file: %w", err)
	}
	// The failed start must not have modified anything.
	for _, name := range damaged.Names("") {
		if !bytes.Equal(system.Content(name), damaged.Content(name)) {
			return what, "", fmt.Errorf("the refused start has changed %s", name)
		}
	}
	return what, "refused", nil
}

// TestLogRefusesWhenFull checks that the log rejects entries that need a new segment while the disk is full,
// and accepts them later.
func TestLogRefusesWhenFull(t *testing.T) {
	d := newHistory(t, rand.New(rand.NewPCG(1, 1)))
	if err := d.open(d.files); err != nil {
		t.Fatal(err)
	}
	d.files.Arrange(func(f *faultydisk.Disk) { f.Room = 9 << 10 })
	var err error
	index := uint64(1)
	for ; err == nil; index++ {
		err = d.log.StoreLog(&raft.Log{Index: index, Data: make([]byte, 1000)})
	}
	index--
	if !errors.Is(err, unix.ENOSPC) || index < 8 || d.log.broken != nil {
		t.Fatalf("entry %d: %v", index, err)
	}
	if names, _ := d.files.List(filepath.Join(dataDir, "log")); len(names) != 1 {
		t.Errorf("an empty segment was left behind: %v", names)
	}
	d.files.Arrange(func(f *faultydisk.Disk) { f.Room = -1 })
	if err := d.log.StoreLog(&raft.Log{Index: index}); err != nil {
		t.Error(err)
	}
	if err := d.log.Close(); err != nil {
		t.Error(err)
	}
}
