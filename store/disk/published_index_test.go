package disk

import (
	"bytes"
	"encoding/binary"
	"errors"
	"math/rand/v2"
	"path/filepath"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/ztmesh/ztmesh/internal/disk/files"
	"github.com/ztmesh/ztmesh/internal/zttest/faultydisk"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
)

// TestLogEndsBeforePublished checks that a log is reported as damaged if it ends before the published state.
func TestLogEndsBeforePublished(t *testing.T) {
	system := faultydisk.New(rand.New(rand.NewPCG(1, 1)))
	if err := system.MakeDir(dataDir); err != nil {
		t.Fatal(err)
	}
	l, err := OpenLog(system, dataDir, 0, 0, func(err error) { t.Error(err) })
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(l.StoreLog(&raft.Log{Index: 1, Term: 1}), l.published.raise(2), l.Close()); err != nil {
		t.Fatal(err)
	}
	if _, err := OpenLog(system, dataDir, 0, 0, func(error) {}); !IsDamage(err) {
		t.Errorf("the error does not report damage: %v", err)
	}
}

// TestPublishedPower simulates many power failures at every write and fsync of the served file. After the
// restart, the index must be the last value written, the value that was being written, or unknown.
func TestPublishedPower(t *testing.T) {
	seed := trial.Seed(t)
	unknown := 0
	for at := range 40 {
		for try := range uint64(40) {
			r := rand.New(rand.NewPCG(seed, uint64(at)<<32|try))
			system := faultydisk.New(r)
			check := func(err error) {
				t.Helper()
				if err != nil {
					t.Fatalf("ZT_SEED=%d, cut at %d, try %d: %v", seed, at, try, err)
				}
			}
			check(system.MakeDir(dataDir))
			check(system.SyncDir(dataDir))
			check(createPublished(system, filepath.Join(dataDir, publishedName)))
			m, err := openPublished(system, dataDir)
			check(err)
			ops := system.Ops()
			system.Arrange(func(f *faultydisk.Disk) { f.PowerCutAt = ops + 1 + at })
			raised, raising := uint64(0), uint64(0)
			for i := uint64(1); ; i++ {
				raising = raised + 1 + r.Uint64N(1<<r.UintN(40))
				if m.raise(raising) != nil {
					break
				}
				raised = raising
			}
			m, err = openPublished(system.Cut(), dataDir)
			check(err)
			got := m.index.Load()
			switch {
			case !m.known:
				unknown++
			case got != raised && got != raising:
				t.Fatalf("ZT_SEED=%d, cut at %d, try %d: %d was written, then %d, but the index is %d",
					seed, at, try, raised, raising, got)
			}
			check(m.rewrite())
			check(m.raise(raising + 1))
			again, err := openPublished(m.system, dataDir)
			check(err)
			if again.known && again.index.Load() != raising+1 {
				t.Fatalf("ZT_SEED=%d, cut at %d, try %d: the index cannot be written any more", seed, at, try)
			}
		}
	}
	t.Logf("the index was unknown after %d of 1600 power cuts", unknown)
}

// TestMutatedPublished checks that writing a number anywhere in the served file either leaves the index
// unchanged or makes it unknown.
func TestMutatedPublished(t *testing.T) {
	whole := make([]byte, 2*slotStride)
	copy(whole, encodeSlot(publishedMagic, 3, []uint64{70}))
	copy(whole[slotStride:], encodeSlot(publishedMagic, 2, []uint64{60}))
	for _, slot := range []int{0, slotStride} {
		for at := range len(publishedMagic) + 2*8 + 4 {
			for _, number := range []uint64{0, 1, 1<<31 - 1, 1<<63 - 1, 1<<64 - 1} {
				b := bytes.Clone(whole)
				binary.LittleEndian.PutUint64(b[slot+at:], number)
				system := faultydisk.New(rand.New(rand.NewPCG(1, 1)))
				if err := system.MakeDir(dataDir); err != nil {
					t.Fatal(err)
				}
				if err := files.Replace(system, filepath.Join(dataDir, publishedName), b); err != nil {
					t.Fatal(err)
				}
				m, err := openPublished(system, dataDir)
				if err != nil {
					t.Fatal(err)
				}
				if m.known && m.index.Load() != 70 {
					t.Errorf("with %d at %d the index is %d, want 70", number, slot+at, m.index.Load())
				}
			}
		}
	}
}

// BenchmarkPublish measures the cost of publishing a state, which is one fsync of a small file.
func BenchmarkPublish(b *testing.B) {
	dir := b.TempDir()
	if err := createPublished(files.OS{}, filepath.Join(dir, publishedName)); err != nil {
		b.Fatal(err)
	}
	m, err := openPublished(files.OS{}, dir)
	if err != nil {
		b.Fatal(err)
	}
	for i := uint64(1); b.Loop(); i++ {
		if err := m.raise(i); err != nil {
			b.Fatal(err)
		}
	}
	if err := m.close(); err != nil {
		b.Fatal(err)
	}
}
