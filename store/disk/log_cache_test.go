package disk

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/ztmesh/ztmesh/internal/zttest/faultydisk"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
)

// TestRecentMatchesLog checks that the cache never differs from the disk when entries are stored, rejected or
// deleted at random.
func TestRecentMatchesLog(t *testing.T) {
	seed := trial.Seed(t)
	r := rand.New(rand.NewPCG(seed, 0))
	disk := &refusingLog{InmemStore: raft.NewInmemStore()}
	log := &EncryptedLog{logStore: disk, cipher: faultydisk.PlainCipher{}, snapshots: &snapshots{}, halt: func(err error) { t.Error(err) }}
	first, last := uint64(1), uint64(0)
	hits := 0
	for step := range 2000 {
		switch n := r.Uint64N(10); {
		case n < 6:
			var batch []*raft.Log
			for i := range 1 + r.Uint64N(40) {
				batch = append(batch, &raft.Log{Index: last + 1 + i, Term: uint64(step), Data: fmt.Append(nil, step, " ", i)})
			}
			disk.refuse = r.Uint64N(10) == 0
			if err := log.StoreLogs(batch); (err != nil) != disk.refuse {
				t.Fatal(err)
			} else if err == nil {
				last = batch[len(batch)-1].Index
			}
		case n == 6 && last > first: // Raft deletes the last entries if the leader does not have them
			from := first + r.Uint64N(last-first)
			if err := log.DeleteRange(from, last); err != nil {
				t.Fatal(err)
			}
			last = from - 1
		case n == 7 && last > first: // Raft deletes the first entries if a snapshot covers them
			to := first + r.Uint64N(last-first)
			if err := log.DeleteRange(first, to); err != nil {
				t.Fatal(err)
			}
			first = to + 1
		}
		for range 20 {
			index := r.Uint64N(last + 3)
			var got, want raft.Log
			err := log.GetLog(index, &got)
			if index < first || index > last {
				if !errors.Is(err, raft.ErrLogNotFound) {
					t.Fatalf("step %d: entry %d is not in [%d, %d], but GetLog returned %v",
						step, index, first, last, err)
				}
				continue
			}
			if err != nil {
				t.Fatal(err)
			}
			if log.recent.get(index, &want) {
				hits++
			}
			if err := disk.GetLog(index, &want); err != nil {
				t.Fatal(err)
			}
			if err := decryptEntry(log.cipher, &want); err != nil {
				t.Fatal(err)
			}
			if got.Index != want.Index || got.Term != want.Term || string(got.Data) != string(want.Data) {
				t.Fatalf("step %d: entry %d is %v, but on disk %v", step, index, got, want)
			}
		}
	}
	if hits < 200 {
		t.Errorf("only %d entries came from the cache, want 200 or more", hits)
	}
}

// TestRecentIsBounded checks that the cache always contains the newest entry, and contains other entries only
// within its limits.
func TestRecentIsBounded(t *testing.T) {
	r := recentEntries{}
	var index uint64
	add := func(size int) {
		index++
		r.add([]*raft.Log{{Index: index, Data: make([]byte, size)}})
	}
	for range 3 * maxRecent {
		add(10)
	}
	if n := len(r.entries); n != maxRecent || r.bytes != 10*maxRecent {
		t.Errorf("the cache has %d entries of %d bytes", n, r.bytes)
	}
	add(maxRecentBytes + 1)
	if n := len(r.entries); n != 1 || !r.get(index, &raft.Log{}) {
		t.Errorf("after a large entry the cache has %d entries, want only that one", n)
	}
	add(10)
	if n := len(r.entries); n != 1 || r.bytes != 10 {
		t.Errorf("after another entry the cache has %d entries of %d bytes, want only that one", n, r.bytes)
	}
}

// refusingLog is a log that rejects entries while refuse is set.
type refusingLog struct {
	*raft.InmemStore
	refuse bool
}

func (r *refusingLog) IsMonotonic() bool { return true }

func (r *refusingLog) StoreLogs(logs []*raft.Log) error {
	if r.refuse {
		return errors.New("refused")
	}
	var kept []*raft.Log // copies, because the caller reuses the memory
	for _, l := range logs {
		c := *l
		c.Data = bytes.Clone(l.Data)
		kept = append(kept, &c)
	}
	return r.InmemStore.StoreLogs(kept)
}
