package store

import (
	"cmp"
	"slices"
	"sync"

	"github.com/ztmesh/ztmesh/store/state"
)

// StateHash is the hash of the state at a log index. Servers compare their hashes to detect divergence.
type StateHash struct {
	Index uint64
	Hash  state.Hash
}

const (
	// checkpointEvery is the number of log entries between checkpoints. At each checkpoint, a server records
	// the hash of its state. A checkpoint occurs at the first command whose index reaches the next multiple
	// of this number. All servers therefore record hashes at the same indexes and can compare them.
	checkpointEvery = 32
	// maxCheckpoints is the number of checkpoints that a server retains. sentCheckpoints is the number of
	// recent checkpoints that a server sends to its peers. Sending several lets a peer that lags slightly
	// find a checkpoint to compare.
	maxCheckpoints, sentCheckpoints = 1024, 8
)

// hashes stores the state hashes of past checkpoints.
type hashes struct {
	mu   sync.Mutex // guards the kept field
	kept []StateHash
}

// The note method records the hash of the state after an entry, if that entry is a checkpoint.
func (h *hashes) note(before, after *state.State) {
	if after.Index()/checkpointEvery == before.Index()/checkpointEvery {
		return
	}
	at := StateHash{after.Index(), after.Hash()}
	h.mu.Lock()
	defer h.mu.Unlock()
	if len(h.kept) >= maxCheckpoints {
		h.kept = slices.Delete(h.kept, 0, maxCheckpoints/2)
	}
	h.kept = append(h.kept, at)
}

// forget discards all checkpoints. It is called when a snapshot replaces the state.
func (h *hashes) forget() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.kept = nil
}

// StateHashes returns the hashes of the current state and of the most recent checkpoints. A checkpoint is a
// log index at which every server records its state hash. See HashAt.
func (s *Store) StateHashes() []StateHash {
	newest := s.State()
	out := []StateHash{{newest.Index(), newest.Hash()}}
	h := &s.fsm.hashes
	h.mu.Lock()
	defer h.mu.Unlock()
	return append(out, h.kept[max(0, len(h.kept)-sentCheckpoints):]...)
}

// HashAt returns the hash of the state at a log index. The hash is available only for the current index and
// for retained checkpoints. Two servers have diverged if their hashes differ at the same index.
func (s *Store) HashAt(index uint64) (state.Hash, bool) {
	h := &s.fsm.hashes
	h.mu.Lock()
	i, ok := slices.BinarySearchFunc(h.kept, index, func(a StateHash, index uint64) int { return cmp.Compare(a.Index, index) })
	var at StateHash
	if ok {
		at = h.kept[i]
	}
	h.mu.Unlock()
	if ok {
		return at.Hash, true
	}
	if newest := s.State(); newest.Index() == index {
		return newest.Hash(), true
	}
	return state.Hash{}, false
}
